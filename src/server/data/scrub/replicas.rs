//! Compares a worker's secondaries with their primaries, one page at a time.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::FEATURE_REPAIR;
use tandem_protocol::types::{Key, KeySet};
use tandem_replication::effect::WorkerInput;
use tandem_replication::replica::Comparison;
use tokio::time::sleep;

use super::ScrubCoverage;
use super::pacer::ScrubPacer;
use crate::data::thread::WorkerDriver;

/// An aborted page is retried with exponential backoff, for about a minute.
const RETRIES_MAX: u32 = 12;
const BACKOFF_MIN: Duration = Duration::from_millis(15);

/// No effect reports the end of a comparison, so it is polled at this fraction of its age.
const POLL_DIVISOR: u32 = 8;
const POLL_INTERVAL_MIN: Duration = Duration::from_micros(100);

pub(super) struct ReplicaComparer<'a> {
    driver: &'a WorkerDriver,
    pacer: ScrubPacer,
}

/// What can be done with a replica now.
enum Readiness {
    /// Only secondaries compare. A new secondary has just been copied from its primary.
    NotSecondary,
    OlderPrimary,
    Ready,
}

impl<'a> ReplicaComparer<'a> {
    pub fn new(driver: &'a WorkerDriver) -> ReplicaComparer<'a> {
        ReplicaComparer { driver, pacer: ScrubPacer::default() }
    }

    pub async fn compare(&mut self, set: KeySet) -> ScrubCoverage {
        let (mut after, mut total, mut retries) = (None, 0, 0);
        let is_complete = loop {
            match self.readiness(set) {
                Readiness::NotSecondary => break true,
                Readiness::OlderPrimary => break false,
                Readiness::Ready => {}
            }
            match self.compare_page(set, after.clone()).await {
                Comparison::Done { through, bytes } => {
                    (after, total, retries) = (through, total + bytes, 0);
                    if after.is_none() {
                        break true;
                    }
                }
                Comparison::Aborted | Comparison::Running if retries == RETRIES_MAX => {
                    tracing::warn!(%set, "the scrub cannot compare a replica with its primary");
                    break false;
                }
                Comparison::Aborted | Comparison::Running => {
                    sleep(BACKOFF_MIN * (1 << retries)).await;
                    retries += 1;
                }
            }
        };
        ScrubCoverage { bytes: total, is_complete }
    }

    fn readiness(&self, set: KeySet) -> Readiness {
        self.driver.with(|machine, runtime| {
            let secondary = machine.replica(set).filter(|replica| replica.is_secondary());
            let Some(configuration) = secondary.and_then(|replica| replica.configuration()) else {
                return Readiness::NotSecondary;
            };
            let link = runtime.accepted_link(configuration.primary);
            match link.and_then(|link| runtime.peers.get(&link)) {
                Some(primary) if primary.hello().features & FEATURE_REPAIR == 0 => {
                    Readiness::OlderPrimary
                }
                Some(_) | None => Readiness::Ready,
            }
        })
    }

    /// The replica ends a comparison at its deadline, or when its role changes.
    async fn compare_page(&mut self, set: KeySet, after: Option<Key>) -> Comparison {
        let started = clock::now();
        self.driver.submit(WorkerInput::Compare { set, after });
        loop {
            let elapsed = Duration::from(clock::now().since(started));
            let state = self.driver.with(|machine, _| {
                machine.replica(set).map(|replica| replica.comparison().clone()).unwrap_or_default()
            });
            if state != Comparison::Running {
                if let Some(pause) = self.pacer.pause_after(elapsed) {
                    sleep(pause).await;
                }
                return state;
            }
            sleep((elapsed / POLL_DIVISOR).max(POLL_INTERVAL_MIN)).await;
        }
    }
}
