//! An administrator who repeatedly changes the cluster settings with `admin config apply` (rule
//! 34).
//!
//! Each change replaces the previous client `generation-N` with the next. The metaserver's file is
//! never updated, so every metaserver starts with a stale file. `admin config show` must never
//! return a generation below one that was already acknowledged or shown.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use super::AppContext;
use crate::failures::FailureLog;
use crate::nodes::Node;
use crate::threads::{self, Thread};

const INTERVAL: Duration = Duration::from_millis(1_500);

const PREFIX: &str = "generation-";

#[derive(Default)]
pub struct SettingsAppReport {
    applied: u64,
    /// The highest generation that was acknowledged or shown.
    floor: u64,
    failures: Vec<String>,
}

/// If `state_is_lost`, the latest changes may be lost with the metaserver's state, but the
/// settings must not fall back to the file's.
pub fn start(context: &AppContext, state_is_lost: bool) -> Result<Thread<SettingsAppReport>> {
    let context = context.clone();
    threads::spawn("settings", move || administer(&context, state_is_lost))
}

fn administer(context: &AppContext, state_is_lost: bool) -> Result<SettingsAppReport> {
    let mut base =
        std::fs::read_to_string(context.cluster.config.path()).context("reading cluster.toml")?;
    base += &super::redis::cache_section();
    let file = context.directory.join("applied.toml");
    let mut report = SettingsAppReport::default();
    for generation in 1.. {
        let is_last = context.healed().is_some();
        if let Some(shown) = config(context, &["show"])? {
            report.check(&shown, state_is_lost);
            if is_last && report.applied > 0 {
                break;
            }
        }
        if context.is_past_deadline() {
            report.failures.push("the settings cannot be read after healing".to_owned());
            break;
        }
        // Every other generation adds a rule. Without users, that switches access control on.
        let access = match (generation % 2, context.has_users) {
            (0, true) => format!("[access.{PREFIX}{generation}]\nread = [\"\"]\n"),
            (0, false) => "[access]\n\"*\" = { write = [\"\"] }\n".to_owned(),
            _ => String::new(),
        };
        let text = format!("{base}\n[[client]]\nname = \"{PREFIX}{generation}\"\n{access}");
        std::fs::write(&file, text).with_context(|| format!("writing {}", file.display()))?;
        if config(context, &["apply", &file.to_string_lossy()])?.is_some() {
            (report.applied, report.floor) = (report.applied + 1, generation);
        }
        context.pace(INTERVAL);
    }
    Ok(report)
}

/// Runs `admin config`; none if it failed.
fn config(context: &AppContext, arguments: &[&str]) -> Result<Option<Value>> {
    let mut command = context.cluster.admin_command();
    command.args(["-o", "json", "admin", "config"]).args(arguments);
    let output = context.cluster.topology.on(Node::Observer, || command.output())?;
    let output = output.context("starting `admin config`")?;
    Ok(serde_json::from_slice(&output.stdout).ok().filter(|_| output.status.success()))
}

impl SettingsAppReport {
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

    pub fn record_failures(&self, failure_log: &FailureLog) {
        self.failures.iter().for_each(|it| failure_log.record(it.clone()));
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
    //! Goal: a rollback of the settings is detected.
    //! Method: synthetic outputs of `show`.

    use super::*;

    #[test]
    fn an_older_generation_is_a_failure() {
        for (clients, state_is_lost, failures) in [
            (json!(["app", "generation-5"]), false, 0),
            (json!(["generation-4"]), false, 1),
            (json!(["generation-4"]), true, 0),
            (json!(["app"]), true, 1),
        ] {
            let mut report = SettingsAppReport { floor: 5, ..SettingsAppReport::default() };
            report.check(&json!({ "clients": clients }), state_is_lost);
            assert_eq!(report.failures.len(), failures, "{clients}");
        }
    }
}
