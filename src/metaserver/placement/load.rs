//! The request load that primaries report, and the timer that debounces reactions to it (rule 26).

use std::collections::BTreeMap;

use tandem_protocol::message::KeySetLoad;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, Member, ServerId};

use crate::context::ClusterStateRef;
use crate::state::Ledger;

/// A key set without a report for this long has no load.
const REPORT_TTL: Span = Span::from_millis(2_500);

/// A server with less load than this is not worth relieving.
const LOAD_MIN: u64 = 1_000;

/// A key set with less load than this is never busy.
const BUSY_MIN: u64 = LOAD_MIN / 2;

/// A server is hot at this percentage of the mean load.
const HOT_PERCENT: u64 = 130;

/// The load of each key set that has requests, with the time of its report.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct KeySetLoads(BTreeMap<KeySet, (u64, Time)>);

impl KeySetLoads {
    pub(super) fn on_report(
        &mut self,
        state: ClusterStateRef,
        member: Member,
        loads: &[(KeySet, KeySetLoad)],
    ) {
        for &(set, load) in loads {
            if state.ledger.configuration(set).is_some_and(|it| it.primary == member) {
                self.0.insert(set, (load.weight(), state.now));
            }
        }
    }

    pub(super) fn expire(&mut self, now: Time) {
        self.0.retain(|_, (_, at)| now.since(*at) < REPORT_TTL);
    }

    pub(super) fn of(&self, set: KeySet) -> u64 {
        self.0.get(&set).map_or(0, |it| it.0)
    }

    /// The key sets with at least twice the mean load of all `sets` key sets.
    pub(super) fn busy_sets(&self, sets: u16) -> impl Iterator<Item = KeySet> {
        let mean = self.0.values().map(|it| it.0).sum::<u64>() / u64::from(sets.max(1));
        let busy = self.0.iter().filter(move |(_, (load, _))| *load >= BUSY_MIN.max(2 * mean));
        busy.map(|(&set, _)| set)
    }

    /// The load of each server once every key set has its preferred primary.
    pub(super) fn by_server(&self, ledger: &Ledger) -> ServerLoads {
        let mut loads = BTreeMap::new();
        for (&set, &(load, _)) in &self.0 {
            if let Some(&server) = ledger.target(set).first() {
                *loads.entry(server).or_default() += load;
            }
        }
        ServerLoads(loads)
    }
}

/// The load of each server that has any.
pub(super) struct ServerLoads(BTreeMap<ServerId, u64>);

impl ServerLoads {
    pub(super) fn of(&self, server: ServerId) -> u64 {
        self.0.get(&server).copied().unwrap_or(0)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (ServerId, u64)> {
        self.0.iter().map(|(&server, &load)| (server, load))
    }

    pub(super) fn mean(&self, servers: usize) -> u64 {
        self.0.values().sum::<u64>() / servers.max(1) as u64
    }

    /// The server with the highest load, if that is well above the mean over `servers`.
    pub(super) fn hot_server(&self, servers: usize) -> Option<ServerId> {
        let (server, load) = self.iter().max_by_key(|it| it.1)?;
        (load >= LOAD_MIN && load * 100 >= self.mean(servers) * HOT_PERCENT).then_some(server)
    }

    /// Whether moving a primary with `load` leaves the loads at least as even as they are.
    pub(super) fn tolerates_move(&self, load: u64, from: ServerId, to: ServerId) -> bool {
        load == 0 || self.of(to) + load <= self.of(from).max(LOAD_MIN - 1)
    }

    /// Whether `server` stays below the threshold of `hot_server` with an additional `load`.
    pub(super) fn has_headroom(&self, server: ServerId, load: u64, servers: usize) -> bool {
        (self.of(server) + load) * 100 < self.mean(servers) * HOT_PERCENT
    }
}

/// Debounces a condition: fires each time that the condition has held for a given duration.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub(super) struct DebounceTimer {
    since: Option<Time>,
}

impl DebounceTimer {
    /// Records whether the condition holds now. Returns whether the timer fires.
    pub(super) fn update(&mut self, now: Time, holds: bool, duration: Span) -> bool {
        self.since = holds.then(|| self.since.unwrap_or(now));
        self.since.take_if(|since| now.since(*since) >= duration).is_some()
    }
}
