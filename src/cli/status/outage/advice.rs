//! Derives the cause of an outage and its effect from the probes.

use super::{KeySetCounts, MetaserverStore, Outage, ProbeOutcome, ProbedProcess};
use crate::output::counted;

pub const RUNBOOK: &str = "docs/runbook.md#no-metaserver-is-active";

/// Why no metaserver has returned the status.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum OutageCause {
    /// A metaserver has accepted the probe, so it is slow, or has just become active.
    SlowMetaserver,
    /// A standby hears an active metaserver that does not answer this host.
    ActiveUnreachable,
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
            OutageCause::ActiveUnreachable => "active-unreachable",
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
        } else if self.unreachable_active().is_some() {
            OutageCause::ActiveUnreachable
        } else if running >= needed {
            OutageCause::NoneElected
        } else if running == 0 && self.metaservers.iter().any(ProbedProcess::has_failed) {
            OutageCause::ConnectionErrors
        } else if running == 0 && !self.servers.iter().any(ProbedProcess::is_running) {
            OutageCause::NothingAnswers
        } else {
            OutageCause::MetaserversDown
        }
    }

    /// The metaserver that is active according to a standby, if it does not answer.
    pub(super) fn unreachable_active(&self) -> Option<&ProbedProcess> {
        let address = self.reported_active.as_ref()?;
        self.metaservers.iter().find(|it| it.address == *address && it.is_silent())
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
        let inactive = "No active metaserver answers this host";
        let tally = format!("{inactive}: {running} of {all} metaservers {verb}");
        match (self.cause(), self.metaservers_needed()) {
            (OutageCause::SlowMetaserver, _) => {
                "A metaserver is active, but did not return the status in time.".to_owned()
            }
            (OutageCause::ActiveUnreachable, _) => {
                let active = self.unreachable_active().expect("it is the cause").name("metaserver");
                format!(
                    "A standby reports that {active} is active, but this host cannot reach it. \
                     The cluster may be healthy."
                )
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

    pub(super) fn key_sets(&self) -> Option<KeySetCounts> {
        let sets = self.readable.as_ref()?;
        Some(KeySetCounts { total: sets.len(), readable: sets.iter().filter(|it| **it).count() })
    }

    /// What still works, in whole sentences.
    pub(super) fn effects(&self) -> Vec<String> {
        let cause = self.cause();
        if matches!(cause, OutageCause::SlowMetaserver | OutageCause::ConnectionErrors) {
            return Vec::new();
        }
        let is_serving = |server: &ProbedProcess| server.outcome == ProbeOutcome::Serving;
        let reads = match self.key_sets() {
            Some(KeySetCounts { total, readable: 0 }) => {
                format!("No key set answers a read from this host (0 of {total}).")
            }
            Some(KeySetCounts { total, readable }) => format!(
                "Reads from this host succeed on {readable} of {}. Writes were not tested.",
                counted(total, "key set")
            ),
            None if self.servers.is_empty() => "The servers were not asked, because only a \
                                                complete cluster.toml lists them (--config)."
                .to_owned(),
            None if !self.servers.iter().any(is_serving) => {
                "No server accepts requests from this host.".to_owned()
            }
            None => "Reads and writes were not tested. The test needs an admin's certificate."
                .to_owned(),
        };
        let mut effects = vec![reads];
        if cause != OutageCause::ActiveUnreachable {
            let without = "If no metaserver is active, nothing fails over, a restarted server \
                           serves nothing, and clients with only endpoints cannot start.";
            effects.push(without.to_owned());
        }
        effects
    }
}
