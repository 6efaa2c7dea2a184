//! The versions, uptimes and request rates of the connected servers, for `status` and the console.
//!
//! The control thread receives the reports, and the client and HTTP threads read them. They are not
//! part of the state machine, because no decision depends on them. Workers report only while they
//! have requests, so a rate without a recent report is zero.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use serde_json::Value;
use tandem_os::clock;
use tandem_protocol::message::{ActivityReport, KeySetLoad, Overview, ServerActivity};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, LinkId, ServerId, WorkerId};

use super::history::RequestHistory;
use crate::mutex::lock;

/// A rate is valid for this long. A busy worker reports every second.
const RATE_TTL: Span = Span::from_millis(2_500);

/// The number of key sets in `Overview::hottest`.
const HOTTEST_MAX: usize = 10;

/// A longer version is truncated.
const VERSION_CHARS_MAX: usize = 64;

/// The activity of all servers. Clones share the state.
#[derive(Clone)]
pub struct ActivityTracker {
    state: Arc<Mutex<ActivityTrackerState>>,
    /// Converts the monotonic clock to the clock of the history.
    wall_ahead_ms: u64,
}

#[derive(Default)]
struct ActivityTrackerState {
    workers: BTreeMap<LinkId, ReportedActivity>,
    /// The hottest key sets of each worker, and the time of their report.
    loads: BTreeMap<LinkId, (Time, Vec<(KeySet, KeySetLoad)>)>,
    history: RequestHistory,
}

/// A worker's last report.
struct ReportedActivity {
    server: ServerId,
    at: Time,
    activity: ServerActivity,
}

impl ActivityTracker {
    pub fn new() -> ActivityTracker {
        ActivityTracker { state: Arc::default(), wall_ahead_ms: clock::wall_ahead_ms() }
    }

    fn history_ms(&self, now: Time) -> u64 {
        self.wall_ahead_ms + Span(now.0).as_millis()
    }

    pub fn on_report(
        &self,
        now: Time,
        link: LinkId,
        (server, worker): (ServerId, WorkerId),
        report: &ActivityReport,
    ) {
        let activity = ServerActivity {
            version: report.version.chars().take(VERSION_CHARS_MAX).collect(),
            uptime: report.uptime,
            requests_per_second: report.requests_per_second,
        };
        let mut state = lock(&self.state);
        state.workers.insert(link, ReportedActivity { server, at: now, activity });
        state.history.on_report(self.history_ms(now), (server, worker), report);
    }

    pub fn on_load(&self, now: Time, link: LinkId, loads: &[(KeySet, KeySetLoad)]) {
        let loads = hottest(loads.to_vec());
        lock(&self.state).loads.insert(link, (now, loads));
    }

    pub fn on_disconnect(&self, link: LinkId) {
        let mut state = lock(&self.state);
        state.workers.remove(&link);
        state.loads.remove(&link);
    }

    /// Completes the state machine's overview.
    pub fn add_to(&self, now: Time, overview: &mut Overview) {
        let state = lock(&self.state);
        for details in &mut overview.server_details {
            details.activity = state.of_server(now, details.id);
        }
        // With follower reads, several servers have load on one key set.
        let mut sums: BTreeMap<KeySet, KeySetLoad> = BTreeMap::new();
        let recent = state.loads.values().filter(|(at, _)| now.since(*at) < RATE_TTL);
        for (set, load) in recent.flat_map(|(_, loads)| loads) {
            let sum = sums.entry(*set).or_default();
            sum.requests = sum.requests.saturating_add(load.requests);
            sum.bytes = sum.bytes.saturating_add(load.bytes);
        }
        overview.hottest = hottest(sums.into_iter().collect());
    }

    /// The body of `/history.json`.
    pub fn history(&self) -> Value {
        let step_ms = clock::wall_ahead_ms().cast_signed() - self.wall_ahead_ms.cast_signed();
        // The control thread must not wait for the encoding.
        let history = lock(&self.state).history.clone();
        history.json(self.history_ms(clock::now()), step_ms / 1_000)
    }
}

impl ActivityTrackerState {
    fn of_server(&self, now: Time, server: ServerId) -> Option<ServerActivity> {
        let workers = || self.workers.values().filter(|it| it.server == server);
        // The links of a crashed process stay open for a while, and the newest has the highest ID.
        let newest = workers().next_back()?;
        let recent = workers().filter(|it| now.since(it.at) < RATE_TTL);
        Some(ServerActivity {
            version: newest.activity.version.clone(),
            uptime: newest.activity.uptime + now.since(newest.at),
            requests_per_second: recent
                .fold(0, |sum, it| it.activity.requests_per_second.saturating_add(sum)),
        })
    }
}

/// The key sets with the most requests, in descending order.
fn hottest(mut loads: Vec<(KeySet, KeySetLoad)>) -> Vec<(KeySet, KeySetLoad)> {
    loads.sort_by_key(|(set, load)| (Reverse((load.requests, load.bytes)), *set));
    loads[..loads.len().min(HOTTEST_MAX)].to_vec()
}

#[cfg(test)]
mod tests {
    //! Goal: rates are summed over workers and fall to zero, while the uptime keeps growing.
    //! Method: one report from each of two workers, read at once and after the rates have expired.

    use tandem_protocol::message::ServerDetails;

    use super::*;

    #[test]
    fn rates_fall_to_zero_without_reports() {
        let (tracker, id, at) = (ActivityTracker::new(), ServerId(1), Time(1));
        let report = ActivityReport { requests_per_second: 7, ..ActivityReport::default() };
        let load = |set: u16| (KeySet(set), KeySetLoad { requests: set.into(), bytes: 1 });
        for worker in [0, 1] {
            let link = LinkId(worker.into());
            tracker.on_report(at, link, (id, WorkerId(worker)), &report);
            tracker.on_load(at, link, &(0..20).map(load).collect::<Vec<_>>());
        }
        let read = |now| {
            let details = ServerDetails {
                id,
                workers: Vec::new(),
                zone: None,
                downtime: Span::ZERO,
                is_port_closed: false,
                activity: None,
            };
            let mut overview = Overview { server_details: vec![details], ..Overview::default() };
            tracker.add_to(now, &mut overview);
            let activity = overview.server_details[0].activity.as_ref();
            (activity.map(|it| (it.uptime, it.requests_per_second)), overview.hottest)
        };
        let (activity, hottest) = read(at);
        assert_eq!((activity, hottest.len()), (Some((Span::ZERO, 14)), HOTTEST_MAX));
        assert_eq!(hottest[0], (KeySet(19), KeySetLoad { requests: 38, bytes: 2 }));
        assert_eq!(read(at + RATE_TTL), (Some((RATE_TTL, 0)), Vec::new()));
        [0, 1].into_iter().for_each(|link| tracker.on_disconnect(LinkId(link)));
        assert_eq!(read(at), (None, Vec::new()));
    }
}
