//! An administrator who keeps changing the cluster settings with `admin config apply` (rule 34).
//!
//! Each change lists one client, `generation-N`, in place of the last. The metaserver's file is
//! never updated, so every metaserver that starts has a stale one. No `admin config show` may
//! return a generation below one that was acknowledged or shown before.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use serde_json::{Value, json};

use super::Site;
use crate::nodes::Node;
use crate::verdict::Verdict;

const PAUSE: Duration = Duration::from_millis(1_500);

const PREFIX: &str = "generation-";

pub struct Running(JoinHandle<Result<Report>>);

#[derive(Default)]
pub struct Report {
    applied: u64,
    /// The highest generation that was acknowledged or shown.
    floor: u64,
    failures: Vec<String>,
}

impl Running {
    /// If `state_is_lost`, the latest changes may be lost with the metaserver's state, but the
    /// settings must not fall back to the file's.
    pub fn start(site: &Site, state_is_lost: bool) -> Result<Running> {
        let site = site.clone();
        let thread = thread::Builder::new().name("settings".to_owned());
        Ok(Running(thread.spawn(move || administer(&site, state_is_lost))?))
    }

    pub fn finish(self) -> Result<Report> {
        self.0.join().map_err(|_| anyhow!("the settings thread panicked"))?
    }
}

fn administer(site: &Site, state_is_lost: bool) -> Result<Report> {
    let base = std::fs::read_to_string(site.stage.config.path()).context("reading cluster.toml")?;
    let file = site.folder.join("applied.toml");
    let mut report = Report::default();
    for generation in 1.. {
        let is_last = site.healed().is_some();
        if let Some(shown) = config(site, &["show"])? {
            report.check(&shown, state_is_lost);
            if is_last && report.applied > 0 {
                break;
            }
        }
        if site.gives_up() {
            report.failures.push("the settings cannot be read after healing".to_owned());
            break;
        }
        // Every other generation switches access control on, with a rule that allows everything.
        let access =
            if generation % 2 == 0 { "[access]\n\"*\" = { write = [\"\"] }\n" } else { "" };
        let text = format!("{base}\n[[client]]\nname = \"{PREFIX}{generation}\"\n{access}");
        std::fs::write(&file, text).with_context(|| format!("writing {}", file.display()))?;
        if config(site, &["apply", &file.to_string_lossy()])?.is_some() {
            (report.applied, report.floor) = (report.applied + 1, generation);
        }
        thread::sleep(PAUSE);
    }
    Ok(report)
}

/// Runs `admin config`; none if it failed.
fn config(site: &Site, arguments: &[&str]) -> Result<Option<Value>> {
    let mut command = site.stage.admin_command();
    command.args(["-o", "json", "admin", "config"]).args(arguments);
    let output = site.stage.topology.on(Node::Observer, || command.output())?;
    let output = output.context("starting `admin config`")?;
    Ok(serde_json::from_slice(&output.stdout).ok().filter(|_| output.status.success()))
}

impl Report {
    fn check(&mut self, shown: &Value, state_is_lost: bool) {
        let clients = shown["clients"].as_array().into_iter().flatten();
        let generation = clients.filter_map(|it| it.as_str()?.strip_prefix(PREFIX)?.parse().ok());
        let generation: u64 = generation.max().unwrap_or(0);
        let floor = if state_is_lost { self.floor.min(1) } else { self.floor };
        if generation < floor {
            let floor = self.floor;
            self.failures
                .push(format!("the settings went back from change {floor} to {generation}"));
        }
        self.floor = self.floor.max(generation);
    }

    pub fn judge(&self, verdict: &Verdict) {
        self.failures.iter().for_each(|it| verdict.note(it.clone()));
    }

    pub fn line(&self) -> String {
        format!("cluster settings: {} changes, {} failures", self.applied, self.failures.len())
    }

    pub fn value(&self) -> Value {
        json!({ "changes": self.applied, "failures": self.failures })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: settings that go back are found. Method: outputs of `show` by hand.

    use super::*;

    #[test]
    fn an_older_generation_is_a_failure() {
        for (clients, state_is_lost, failures) in [
            (json!(["app", "generation-5"]), false, 0),
            (json!(["generation-4"]), false, 1),
            (json!(["generation-4"]), true, 0),
            (json!(["app"]), true, 1),
        ] {
            let mut report = Report { floor: 5, ..Report::default() };
            report.check(&json!({ "clients": clients }), state_is_lost);
            assert_eq!(report.failures.len(), failures, "{clients}");
        }
    }
}
