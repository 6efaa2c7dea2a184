//! The wall clocks of the hosts: their skew, and the start of the TTL clock (rule 78).
//!
//! Processes on one host share a clock, so clocks are counted by host. The metaserver may share the
//! host of any server, so its clock counts only if it differs from all others.
//!
//! Invariant: the median is the lower one, so of two clocks the faster one never wins.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use tandem_protocol::message::{ClockOwner, ClockSkew};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Expiry, LinkId, ServerId};

use crate::context::{ClusterStateRef, MetaContext};
use crate::effect::MetaEvent;

/// Readings that differ by at most this much agree. It covers the delay of a report.
const AGREEMENT_MS: u64 = 2_000;

/// How long registrations wait for a second host's clock. That host may never return.
const SECOND_CLOCK_WAIT: Span = Span::from_millis(10_000);

/// Each clock is stored as its reading at the time 0 of this process's monotonic clock.
#[derive(Clone, Debug, Hash)]
pub(crate) struct WallClocks {
    own: i64,
    reported: BTreeMap<LinkId, i64>,
    /// When registrations began to wait.
    waiting_since: Time,
    /// When one last waited. A server that redials only interrupts the wait.
    last_waited: Option<Time>,
    /// The clocks whose excessive skew has been logged.
    logged: BTreeSet<ClockOwner>,
}

#[derive(Clone, Copy)]
struct ServerClock {
    host: Option<IpAddr>,
    offset_ms: i64,
}

impl WallClocks {
    pub(crate) fn new(own_ahead_ms: u64) -> WallClocks {
        let own = signed(own_ahead_ms);
        WallClocks {
            own,
            reported: BTreeMap::new(),
            waiting_since: Time(0),
            last_waited: None,
            logged: BTreeSet::new(),
        }
    }

    pub(crate) fn on_own_clock(&mut self, ahead_ms: u64) {
        self.own = signed(ahead_ms);
    }

    pub(crate) fn on_report(&mut self, now: Time, link: LinkId, unix_ms: u64) {
        self.reported.insert(link, signed(unix_ms) - monotonic_ms(now));
    }

    pub(crate) fn on_link_down(&mut self, link: LinkId) {
        self.reported.remove(&link);
    }

    /// Logs each clock once when its skew becomes excessive.
    pub(crate) fn log_skews(&mut self, cx: &mut MetaContext) {
        let mut excessive = self.skews(cx.state());
        excessive.retain(ClockSkew::is_excessive);
        for &skew in excessive.iter().filter(|skew| !self.logged.contains(&skew.owner)) {
            cx.outbox.log(MetaEvent::ClockSkewed { skew });
        }
        self.logged = excessive.iter().map(|skew| skew.owner).collect();
    }

    /// The skew of every known clock. Empty if no server reports its clock.
    pub(crate) fn skews(&self, state: ClusterStateRef) -> Vec<ClockSkew> {
        let servers = self.of_servers(state);
        let Some(median) = median(&self.independent(&servers)) else { return Vec::new() };
        let clocks = servers.iter().map(|(&id, clock)| (ClockOwner::Server(id), clock.offset_ms));
        let clocks = clocks.chain([(ClockOwner::ActiveMetaserver, self.own)]);
        let skew = |(owner, offset): (_, i64)| ClockSkew {
            owner,
            ahead_ms: offset.saturating_sub(median),
        };
        clocks.map(skew).collect()
    }

    /// The reading of the median clock, if any server reports its clock.
    pub(crate) fn median_time(&self, state: ClusterStateRef) -> Option<Expiry> {
        let offset_ms = median(&self.independent(&self.of_servers(state)))?;
        u64::try_from(offset_ms.saturating_add(monotonic_ms(state.now))).ok().map(Expiry)
    }

    /// Whether registrations must wait, because no second clock confirms the median yet and an
    /// absent server could.
    pub(crate) fn awaits_second_clock(&mut self, cx: &mut MetaContext) -> bool {
        if !self.could_be_confirmed(cx.state()) {
            return false;
        }
        let previous = self.last_waited.replace(cx.now);
        if previous.is_none_or(|at| cx.now.since(at) >= SECOND_CLOCK_WAIT) {
            self.waiting_since = cx.now;
            cx.outbox.log(MetaEvent::SecondClockAwaited { limit: SECOND_CLOCK_WAIT });
        }
        cx.now.since(self.waiting_since) < SECOND_CLOCK_WAIT
    }

    fn could_be_confirmed(&self, state: ClusterStateRef) -> bool {
        let servers = self.of_servers(state);
        let clocks = self.independent(&servers);
        let Some(median) = median(&clocks) else { return false };
        if clocks.iter().filter(|&&clock| agree(clock, median)).count() > 1 {
            return false;
        }
        let hosts = BTreeSet::from_iter(servers.values().filter_map(|clock| clock.host));
        let may_have_another_clock = |server| match host_of(state, server) {
            _ if clocks.len() > 1 => true,
            Some(host) => !hosts.contains(&host),
            None => !hosts.iter().all(IpAddr::is_loopback),
        };
        // A connected server without a report runs version 0.2.0.
        let is_absent = |&server: &ServerId| {
            !servers.contains_key(&server)
                && state.registry.pending().all(|(_, it)| it.registration.server != server)
        };
        state.registry.listed().filter(is_absent).any(may_have_another_clock)
    }

    /// The clock on the newest link of each server.
    fn of_servers(&self, state: ClusterStateRef) -> BTreeMap<ServerId, ServerClock> {
        let clock = |(&link, &offset_ms)| {
            let server = state.registry.peer(link)?.member.server;
            Some((server, ServerClock { host: host_of(state, server), offset_ms }))
        };
        self.reported.iter().filter_map(clock).collect()
    }

    /// The clocks that are certainly distinct, in ascending order. Empty without a server's clock.
    fn independent(&self, servers: &BTreeMap<ServerId, ServerClock>) -> Vec<i64> {
        let mut clocks = Vec::from_iter(servers.values().map(|it| (it.host, it.offset_ms)));
        clocks.sort_unstable();
        // A server whose registration has not arrived yet may be on any host.
        let is_located = |&(host, offset): &(Option<IpAddr>, i64)| {
            host.is_some()
                || !servers.values().any(|it| it.host.is_some() && agree(it.offset_ms, offset))
        };
        clocks.retain(is_located);
        clocks.dedup_by(|later, earlier| later.0 == earlier.0 && agree(later.1, earlier.1));
        let mut clocks = Vec::from_iter(clocks.into_iter().map(|(_, offset_ms)| offset_ms));
        if !clocks.is_empty() && !clocks.iter().any(|&clock| agree(clock, self.own)) {
            clocks.push(self.own);
        }
        clocks.sort_unstable();
        clocks
    }
}

/// The address of a server's waiting process, or else of its latest incarnation.
fn host_of(state: ClusterStateRef, server: ServerId) -> Option<IpAddr> {
    let mut waiting = state.registry.pending().map(|(_, pending)| &pending.registration);
    let workers = match waiting.find(|registration| registration.server == server) {
        Some(registration) => &registration.workers,
        None => &state.ledger.server(server)?.entry.workers,
    };
    Some(workers.first()?.ip())
}

fn median(sorted: &[i64]) -> Option<i64> {
    sorted.get(sorted.len().checked_sub(1)? / 2).copied()
}

fn agree(one: i64, other: i64) -> bool {
    one.abs_diff(other) <= AGREEMENT_MS
}

fn monotonic_ms(now: Time) -> i64 {
    signed(now.0 / 1_000_000)
}

fn signed(ms: u64) -> i64 {
    i64::try_from(ms).unwrap_or(i64::MAX)
}
