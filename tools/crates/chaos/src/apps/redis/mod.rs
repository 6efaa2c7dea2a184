//! Redis clients behind two sidecars that stall for longer than their timeout.
//!
//! Each workload has one client at each sidecar. The two start their rounds at the same moments, so
//! that they conflict although the load is light. Outcomes are recorded during the run, and checked
//! at its end against final values that are read without a sidecar.

mod batches;
mod connection;
mod counters;
mod order;
mod sequence;
mod sidecars;
mod transfers;
mod workload;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use serde_json::{Map, Value, json};
use tandem_client::block_on;
use tandem_os::clock;
use tandem_protocol::time::Span;

use super::Site;
use crate::nodes::{Node, SIDECARS};
use crate::verdict::Verdict;
use sidecars::Sidecars;
use workload::{Caller, Tally, Workload};

/// The interval between the rounds of a client.
const PERIOD: Span = Span::from_millis(250);

/// The timeout of reading a final value.
const FINAL_READ: Duration = Duration::from_secs(20);

pub struct Running {
    stalls: JoinHandle<Result<(Sidecars, u64)>>,
    workloads: Vec<Started>,
}

struct Started {
    workload: Arc<dyn Workload>,
    clients: Vec<JoinHandle<Result<Progress>>>,
}

/// What one client achieved.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    tally: Tally,
    /// Whether a whole round succeeded after the last fault.
    has_recovered: bool,
}

pub struct Report {
    stalls: u64,
    workloads: Vec<Checked>,
    /// The failure of a sidecar process.
    exit: Option<String>,
}

struct Checked {
    name: &'static str,
    tally: Tally,
    failures: Vec<String>,
}

impl Running {
    /// # Errors
    /// A sidecar or a thread does not start.
    pub fn start(site: &Site) -> Result<Running> {
        let (sidecars, key_sets) = (Sidecars::start(site)?, site.stage.config.key_sets());
        let all: [Arc<dyn Workload>; 4] = [
            Arc::new(counters::Counters::new(key_sets)),
            Arc::new(order::Order::new(key_sets)),
            Arc::new(batches::Batches::new(key_sets)),
            Arc::new(transfers::Transfers::new(key_sets)),
        ];
        let (count, mut workloads) = (all.len() as u64, Vec::new());
        for (index, workload) in (0..).zip(all) {
            let phase = PERIOD.scaled(index, count);
            let clients = (1..=SIDECARS).map(|it| start_client(site, &workload, it, phase));
            workloads.push(Started { clients: clients.collect::<Result<_>>()?, workload });
        }
        let site = site.clone();
        let stalls = std::thread::Builder::new()
            .name("stalls".to_owned())
            .spawn(move || sidecars.disturb(&site).map(|stalls| (sidecars, stalls)))?;
        Ok(Running { stalls, workloads })
    }

    /// Waits for the clients, stops the sidecars, and checks every workload.
    ///
    /// # Errors
    /// A thread panicked, or a sidecar could not be stalled.
    pub fn finish(self, site: &Site) -> Result<Report> {
        let (sidecars, stalls) = join(self.stalls)?;
        let ended: Vec<_> = self
            .workloads
            .into_iter()
            .map(|it| (it.workload, it.clients.into_iter().map(join).collect()))
            .collect();
        let exit = sidecars.stop().err().map(|error| format!("{error:#}"));
        let client = site.stage.connect(Node::Observer)?;
        // A cluster that has failed may never answer.
        let timeout = if site.verdict.is_broken() { sidecars::TIMEOUT.into() } else { FINAL_READ };
        let session = client.session().with_timeout(timeout);
        let read = |key: &str| -> Result<String> {
            let item = block_on(session.get(key.to_owned())).context("reading a final value")?.item;
            Ok(item.map(|it| String::from_utf8_lossy(&it.value).into_owned()).unwrap_or_default())
        };
        let check = |(workload, clients): (Arc<dyn Workload>, _)| {
            Checked::new(workload.name(), clients, || workload.check(&read))
        };
        Ok(Report { stalls, workloads: ended.into_iter().map(check).collect(), exit })
    }
}

fn join<T>(thread: JoinHandle<Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a thread of the Redis workloads panicked"))?
}

/// Starts a client whose rounds begin `phase` before each multiple of `PERIOD`.
fn start_client(
    site: &Site,
    workload: &Arc<dyn Workload>,
    sidecar: u8,
    phase: Span,
) -> Result<JoinHandle<Result<Progress>>> {
    let name = format!("{} {sidecar}", workload.name());
    let mut caller = Caller {
        sidecar,
        own: sidecars::connect(site, sidecar)?,
        other: sidecars::connect(site, sidecar % SIDECARS + 1)?,
        rng: site.rng(&name),
    };
    let (site, workload) = (site.clone(), workload.clone());
    Ok(std::thread::Builder::new().name(name).spawn(move || {
        let mut progress = Progress::default();
        while !progress.has_recovered {
            std::thread::sleep(Span(PERIOD.0 - (clock::now() + phase).0 % PERIOD.0).into());
            let (is_healed, is_last) = (site.healed().is_some(), site.gives_up());
            let round = workload.round(&mut caller)?;
            progress.tally.add(round);
            progress.has_recovered = is_healed && round.is_success();
            if is_last {
                break;
            }
        }
        let Progress { tally, has_recovered } = progress;
        let event = format!("{} ended; recovered: {has_recovered}; {tally:?}", workload.name());
        site.record(Node::Sidecar(sidecar), &event)?;
        Ok(progress)
    })?)
}

impl Checked {
    /// Combines the results of a workload's clients with those of its checker.
    fn new(
        name: &'static str,
        clients: Vec<Result<Progress>>,
        check: impl FnOnce() -> Result<Vec<String>>,
    ) -> Checked {
        let (mut tally, mut failures) = (Tally::default(), Vec::new());
        // A client that failed has not recorded its last round, so the checker would be wrong.
        let is_complete = clients.iter().all(Result::is_ok);
        for (node, client) in (1..).map(Node::Sidecar).zip(clients) {
            match client {
                Ok(progress) => {
                    tally.add(progress.tally);
                    if !progress.has_recovered {
                        failures.push(format!("no progress at {node} after the last fault"));
                    }
                }
                Err(error) => failures.push(format!("the client of {node} failed: {error:#}")),
            }
        }
        if is_complete {
            failures.extend(check().unwrap_or_else(|error| vec![format!("{error:#}")]));
        }
        Checked { name, tally, failures }
    }
}

impl Report {
    pub fn judge(&self, verdict: &Verdict) {
        verdict.note_all("sidecars", self.exit.as_slice());
        for Checked { name, failures, .. } in &self.workloads {
            verdict.note_all(&format!("sidecars, {name}"), failures);
        }
    }

    pub fn lines(&self) -> Vec<String> {
        let (stalls, timeout) = (self.stalls, sidecars::TIMEOUT.as_millis());
        let line = |Checked { name, tally, .. }: &Checked| {
            format!(
                "  {name:<12} {} applied, {} not applied, {} uncertain; {} reads",
                tally.applied, tally.not_applied, tally.uncertain, tally.reads
            )
        };
        let heading = format!("sidecars: {stalls} stalls, timeout {timeout} ms");
        [heading].into_iter().chain(self.workloads.iter().map(line)).collect()
    }

    pub fn value(&self) -> Value {
        let entry = |Checked { name, tally, .. }: &Checked| {
            let counts = json!({
                "applied": tally.applied, "not_applied": tally.not_applied,
                "uncertain": tally.uncertain, "reads": tally.reads,
                "failed_reads": tally.failed_reads,
            });
            ((*name).to_owned(), counts)
        };
        let workloads: Map<String, Value> = self.workloads.iter().map(entry).collect();
        json!({ "stalls": self.stalls, "workloads": workloads })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a workload fails without progress, with a failed client, and if its checker fails.
    //! Method: made-up results of two clients and of a checker.

    use super::sequence::tests::fails;
    use super::*;

    #[test]
    fn only_a_round_with_writes_and_without_errors_is_progress() {
        let good = Tally { applied: 1, ..Tally::default() };
        assert!(good.is_success());
        assert!(!Tally::default().is_success());
        assert!(!Tally { not_applied: 1, ..good }.is_success());
        assert!(!Tally { uncertain: 1, ..good }.is_success());
        assert!(!Tally { failed_reads: 1, ..good }.is_success());
    }

    #[test]
    fn a_workload_needs_progress_at_both_sidecars_and_a_passed_check() {
        let good = || Ok(Progress { has_recovered: true, ..Progress::default() });
        let failures = |second, check| Checked::new("", vec![good(), second], || check).failures;
        assert_eq!(failures(good(), Ok(Vec::new())), [""; 0]);
        fails(&failures(Ok(Progress::default()), Ok(Vec::new())), "no progress at sidecar 2");
        fails(&failures(Err(anyhow!("closed")), Ok(Vec::new())), "failed: closed");
        fails(&failures(good(), Ok(vec!["lost".to_owned()])), "lost");
        fails(&failures(good(), Err(anyhow!("timed out"))), "timed out");
    }
}
