//! Decides from a server's own view whether the cluster can spare a server, for the
//! `/rollout-ready` probe and for `--stop-wait`.
//!
//! An orchestrator asks only the process that it has restarted, and may stop a server and the
//! metaserver together. `safety` has the metaserver's check, which also knows of suspicions.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tandem_protocol::types::Member;
use tandem_protocol::view::{SetEntry, SetState, View};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::context::ServerContext;
use super::thread::WorkerDriver;
use crate::mutex::lock;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// A stop must be safe in this many consecutive samples. That gives a metaserver which was stopped
/// at the same time two seconds to disconnect, and one that has just returned time to catch up.
const SAFE_SAMPLES: u32 = 8;

/// The latest sample, which worker 0 writes.
#[derive(Default)]
pub struct RedundancyMonitor {
    latest: Mutex<RedundancySample>,
    /// Some sample since the start had no shortage.
    was_complete: AtomicBool,
    /// A message of the metaserver has arrived since the last sample.
    has_heard_metaserver: AtomicBool,
    is_stop_pending: AtomicBool,
    stop_requested: Notify,
}

#[derive(Default)]
struct RedundancySample {
    has_replicas: bool,
    /// Why no server should stop now.
    shortage: Option<String>,
}

impl RedundancyMonitor {
    pub fn on_metaserver_message(&self) {
        self.has_heard_metaserver.store(true, Relaxed);
    }

    /// Whether a signal has asked the server to stop, which `until_safe_to_stop` may postpone.
    pub fn is_stop_pending(&self) -> bool {
        self.is_stop_pending.load(Relaxed)
    }

    /// A shortage matters only to a server that has replicas to hand over.
    fn reason_to_wait(&self) -> Option<String> {
        let latest = lock(&self.latest);
        latest.shortage.clone().filter(|_| latest.has_replicas)
    }

    /// Succeeds once every key set has had all its replicas. A later failure of another server does
    /// not change that, so that an orchestrator reports only the failed server as unready.
    pub fn check_restored(&self) -> Result<(), String> {
        if self.was_complete.load(Relaxed) {
            return Ok(());
        }
        Err(lock(&self.latest).shortage.clone().unwrap_or_else(|| "still starting".to_owned()))
    }

    /// Waits until this server can hand over its key sets, for at most `limit`.
    pub async fn until_safe_to_stop(&self, limit: Duration) {
        self.is_stop_pending.store(true, Relaxed);
        self.stop_requested.notify_one();
        let wait = async {
            let mut safe = 0;
            let mut is_logged = false;
            let mut is_answered = false;
            while safe < SAFE_SAMPLES || !is_answered {
                sleep(SAMPLE_INTERVAL).await;
                // The link to a metaserver that has crashed stays open until it times out.
                is_answered = self.has_heard_metaserver.swap(false, Relaxed)
                    || !lock(&self.latest).has_replicas;
                // One sample without replicas proves nothing: it may predate their arrival.
                let shortage = self.reason_to_wait();
                safe = if shortage.is_none() { safe + 1 } else { 0 };
                if let Some(shortage) = shortage.filter(|_| !is_logged) {
                    tracing::info!("shutdown postponed for up to {limit:?}: {shortage}");
                    is_logged = true;
                }
            }
        };
        if timeout(limit, wait).await.is_err()
            && let Some(shortage) = self.reason_to_wait()
        {
            tracing::warn!("--stop-wait has elapsed, so the server stops although {shortage}");
        }
    }
}

/// Samples worker 0's view until the key sets are complete, and again from a stop request on.
pub async fn watch(driver: WorkerDriver, context: Arc<ServerContext>) {
    let monitor = &context.redundancy;
    let sample = || {
        driver.with(|machine, runtime| {
            let view = machine.view();
            let member = machine.member();
            let shortage = match member.and(runtime.meta.as_ref()) {
                Some(_) => shortage(view, context.replicas.load(Relaxed)),
                None => Some("the metaserver is not connected".to_owned()),
            };
            RedundancySample { has_replicas: member.is_some_and(|it| holds(view, it)), shortage }
        })
    };
    loop {
        let current = sample();
        if current.shortage.is_none() {
            break;
        }
        *lock(&monitor.latest) = current;
        sleep(SAMPLE_INTERVAL).await;
    }
    // The server may receive replicas while no samples are taken.
    *lock(&monitor.latest) = RedundancySample { has_replicas: true, shortage: None };
    monitor.was_complete.store(true, Relaxed);
    monitor.stop_requested.notified().await;
    loop {
        let current = sample();
        *lock(&monitor.latest) = current;
        sleep(SAMPLE_INTERVAL).await;
    }
}

fn holds(view: &View, member: Member) -> bool {
    view.sets.iter().filter_map(|it| it.configuration.as_ref()).any(|it| it.contains(member))
}

/// Describes the key sets that are unavailable or have fewer than `replicas` live replicas. Lost
/// key sets do not count, because no stop can harm them.
fn shortage(view: &View, replicas: usize) -> Option<String> {
    if view.sets.iter().all(|it| it.configuration.is_none()) {
        return Some("the cluster has no key sets yet".to_owned());
    }
    let is_complete = |set: &SetEntry| {
        let members = set.configuration.iter().flat_map(|it| it.members());
        set.state == SetState::Available
            && members.filter(|&it| !view.is_dead(it)).count() >= replicas
    };
    let short = view.sets.iter().filter(|it| it.state != SetState::Lost && !is_complete(it));
    let short = short.count();
    let all = view.sets.len();
    (short > 0).then(|| {
        format!("{short} of {all} key sets are unavailable or have fewer than {replicas} replicas")
    })
}

#[cfg(test)]
mod tests {
    //! Goal: a key set counts as complete only if it is available with enough live replicas.
    //! Method: hand-built views.

    use tandem_protocol::types::ClusterId;
    use tandem_replication::worker::harness::configuration;

    use super::*;

    #[test]
    fn every_key_set_needs_all_its_replicas() {
        let mut view = View::unborn(ClusterId::default(), 2);
        let is_short = |view: &View, replicas| shortage(view, replicas).is_some();
        assert!(is_short(&view, 1));
        for (set, secondary) in view.sets.iter_mut().zip([2, 3]) {
            set.configuration = Some(configuration(1, 1, &[secondary]));
            set.state = SetState::Available;
        }
        assert!(!is_short(&view, 2) && is_short(&view, 3));
        view.dead.push(configuration(1, 3, &[]).primary);
        assert!(is_short(&view, 2) && !is_short(&view, 1));
        view.sets[1].state = SetState::Unavailable;
        assert!(is_short(&view, 1));
        view.sets[1].state = SetState::Lost;
        assert!(!is_short(&view, 2));
    }
}
