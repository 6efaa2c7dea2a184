//! Derives the cause of an outage, its effect and its remedy from the probes.
//!
//! A process that does not answer this host may still run, so no step discards anything. Commands
//! are enclosed in backticks.

use tandem_protocol::types::Member;
use tandem_protocol::view::{SetEntry, SetState};
use tandem_server::status::hosts::remote_host;

use super::{KeySetCounts, MetaserverStore, Outage, ProbeOutcome, ProbedProcess};
use crate::output::counted;

pub const RUNBOOK: &str = "docs/runbook.md#no-metaserver-is-active";

/// Why no metaserver has returned the status.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum OutageCause {
    /// A metaserver has accepted the probe, so it is slow, or has just become active.
    SlowMetaserver,
    /// No metaserver answers, and some dials have failed with an error.
    ConnectionErrors,
    NothingAnswers,
    MetaserversDown,
    /// Enough metaservers run, as far as this client knows.
    NoneElected,
}

impl OutageCause {
    pub fn name(self) -> &'static str {
        match self {
            OutageCause::SlowMetaserver => "slow-metaserver",
            OutageCause::ConnectionErrors => "connection-errors",
            OutageCause::NothingAnswers => "nothing-answers",
            OutageCause::MetaserversDown => "metaservers-down",
            OutageCause::NoneElected => "none-elected",
        }
    }
}

impl Outage {
    pub(super) fn cause(&self) -> OutageCause {
        let running = self.running_metaservers();
        // Without `cluster.toml`, assume the default store.
        let needed = self.metaservers_needed().unwrap_or(self.metaservers.len() / 2 + 1);
        if self.metaservers.iter().any(|it| it.outcome == ProbeOutcome::Serving) {
            OutageCause::SlowMetaserver
        } else if running >= needed {
            OutageCause::NoneElected
        } else if running == 0 && self.metaservers.iter().any(has_failed) {
            OutageCause::ConnectionErrors
        } else if running == 0 && !self.servers.iter().any(ProbedProcess::is_running) {
            OutageCause::NothingAnswers
        } else {
            OutageCause::MetaserversDown
        }
    }

    fn running_metaservers(&self) -> usize {
        self.metaservers.iter().filter(|it| it.is_running()).count()
    }

    /// How many metaservers must run for one to become active.
    pub(super) fn metaservers_needed(&self) -> Option<usize> {
        self.store.map(|store| match store {
            MetaserverStore::Majority => self.metaservers.len() / 2 + 1,
            MetaserverStore::File | MetaserverStore::Etcd => 1,
        })
    }

    pub(super) fn summary(&self) -> String {
        let (running, all) = (self.running_metaservers(), self.metaservers.len());
        let verb = if running == 1 { "answers" } else { "answer" };
        let inactive = "No metaserver is active, as far as this host can tell";
        let tally = format!("{inactive}: {running} of {all} {verb}");
        match (self.cause(), self.metaservers_needed()) {
            (OutageCause::SlowMetaserver, _) => {
                "A metaserver is active, but did not return the status in time.".to_owned()
            }
            (OutageCause::ConnectionErrors, _) => {
                "This client cannot connect to a metaserver. The cluster may be healthy.".to_owned()
            }
            (OutageCause::NothingAnswers, _) => {
                let asked = if self.servers.is_empty() { "" } else { " and no server" };
                format!("No metaserver{asked} answers: they are down, or unreachable from here.")
            }
            (OutageCause::MetaserversDown, Some(needed)) => {
                format!("{tally}, and {needed} must run.")
            }
            (OutageCause::MetaserversDown | OutageCause::NoneElected, _) => {
                format!("{tally}.")
            }
        }
    }

    /// `None` without a view, or if a metaserver may have changed it since.
    pub(super) fn key_sets(&self) -> Option<KeySetCounts> {
        let view = self.view.as_ref().filter(|_| self.cause() != OutageCause::SlowMetaserver)?;
        let answers = |member: Member| {
            let mut servers = self.servers.iter().filter(|it| it.id == Some(member.server.0));
            !view.is_dead(member) && servers.any(|it| it.outcome == ProbeOutcome::Serving)
        };
        let is_served = |set: &&SetEntry| {
            let is_complete = set.configuration.iter().any(|it| it.members().all(answers));
            set.state == SetState::Available && is_complete
        };
        Some(KeySetCounts {
            total: view.sets.len(),
            served: view.sets.iter().filter(is_served).count(),
        })
    }

    /// What still works, in whole sentences.
    pub(super) fn effects(&self) -> Vec<String> {
        if matches!(self.cause(), OutageCause::SlowMetaserver | OutageCause::ConnectionErrors) {
            return Vec::new();
        }
        let is_serving = |server: &ProbedProcess| server.outcome == ProbeOutcome::Serving;
        let requests = match self.key_sets() {
            Some(KeySetCounts { total, served }) if served == total => {
                format!("Reads and writes continue on all key sets ({total}).")
            }
            Some(KeySetCounts { total, served }) => format!(
                "Reads and writes continue on {served} of {}. The others wait for a failover.",
                counted(total, "key set")
            ),
            None if self.servers.is_empty() => "The servers were not asked, because only a \
                                                complete cluster.toml lists them (--config)."
                .to_owned(),
            None if !self.servers.iter().any(is_serving) => {
                "No server accepts requests from this host.".to_owned()
            }
            None => {
                "Reads and writes continue on the key sets whose servers are all up.".to_owned()
            }
        };
        let without = "Nothing fails over, a restarted server serves nothing, and clients with \
                       only endpoints cannot start.";
        vec![requests, without.to_owned()]
    }

    /// The remedy, in order.
    pub(super) fn steps(&self) -> Vec<String> {
        let cause = self.cause();
        if cause == OutageCause::SlowMetaserver {
            let step = "Run `tandem status` again, with a longer --timeout. If it fails again, \
                        check the active metaserver's log, disk and load.";
            return vec![step.to_owned()];
        }
        let mut steps = vec!["Do not stop or restart a running server.".to_owned()];
        if self.metaservers.iter().chain(&self.servers).any(has_failed) {
            steps.push("Correct the connection errors.".to_owned());
        }
        if cause == OutageCause::NothingAnswers {
            steps.push("Check the addresses, and that this host reaches them over UDP.".to_owned());
        }
        let is_silent = |process: &&ProbedProcess| process.outcome == ProbeOutcome::Silent;
        steps.extend(self.metaservers.iter().filter(is_silent).map(start_metaserver));
        if self.store == Some(MetaserverStore::Etcd) {
            steps.push("Check that etcd is healthy, and that the metaservers reach it.".to_owned());
        } else if cause == OutageCause::NoneElected {
            let step = "An election takes a few seconds. If none completes, read the metaservers' \
                        logs, and check that they reach each other on their `listen` ports (UDP).";
            steps.push(step.to_owned());
        }
        let servers = self.servers.iter().filter(is_silent).filter(|it| !it.is_spawned);
        steps.extend(servers.map(start_server));
        steps
    }
}

fn has_failed(process: &ProbedProcess) -> bool {
    matches!(process.outcome, ProbeOutcome::Failed(_))
}

fn start_metaserver(process: &ProbedProcess) -> String {
    let id = process.id.map_or("N".to_owned(), |id| id.to_string());
    start(process, "metaserver", "tandem-meta", &format!("--role meta --id {id}"))
}

fn start_server(process: &ProbedProcess) -> String {
    let id = process.id.map_or("N".to_owned(), |id| id.to_string());
    start(process, "server", &format!("tandem-server@{id}"), &format!("--role server --id {id}"))
}

/// Only a metaserver knows how the cluster is installed, so the address has to suggest it.
fn start(process: &ProbedProcess, role: &str, unit: &str, arguments: &str) -> String {
    let address = process.address.to_string();
    let name = process.id.map_or(format!("the {role} at {address}"), |id| format!("{role} {id}"));
    match remote_host(&address) {
        Some(host) if host.split('.').any(|label| label == "svc") => {
            format!("Check the pod of {name} with `kubectl get pods`.")
        }
        Some(host) => format!("Start {name}: run `systemctl start {unit}` on {host}."),
        None => format!("Start {name}: run `tandem {arguments}`, or start its service."),
    }
}
