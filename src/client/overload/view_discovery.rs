//! View discovery with hedged requests. Every server and the metaserver can provide the view.
//!
//! A search queries the endpoints round robin. If an endpoint does not respond within the hedge
//! delay, the next endpoint is queried as well. The delay backs off exponentially with each round.
//!
//! ```text
//!          request, start
//!   Idle ------------------> Searching --+ the hedge delay has passed:
//!     ^                        |   ^-----+ query the next endpoint
//!     +------------------------+
//!       a view arrives, or `search_time` has passed
//! ```
//!
//! Under overload, queries are rate limited and use only existing links, because a handshake is
//! expensive. The client still dials for a view if its links are useless: they do not respond,
//! their views are stale, or their servers are full or unreachable.
//!
//! This machine chooses whom to query. A session backs off automatically when a view has arrived
//! but has not helped its calls.

use std::collections::BTreeSet;

use tandem_protocol::overload::{OVERLOAD, ViewDiscoveryPolicy};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::LinkId;

use super::detector::OverloadState;
use crate::connect::pool::{LinkPool, LinkStatus};
use crate::connect::transport::Endpoint;

const POLICY: ViewDiscoveryPolicy = OVERLOAD.discovery;

/// A search in progress.
#[derive(Debug)]
struct ViewSearch {
    /// When the next endpoint is queried.
    due: Time,
    /// When the search is abandoned, unless a view is requested again.
    expires: Time,
    queries: usize,
    last_query: Time,
    /// The dials that were rejected during this search.
    rejections: u32,
}

impl ViewSearch {
    /// The delay before the next query, which doubles with each round over all `endpoints`.
    fn hedge_delay(&self, endpoints: usize) -> Span {
        let round = (self.queries / endpoints).min(16);
        POLICY.hedge_min.scaled(1 << round, 1).min(POLICY.hedge_max)
    }
}

/// The period in which sessions have requested views without a pause, because calls are waiting.
#[derive(Debug, Default)]
struct ViewRequestPeriod {
    since: Time,
    last: Time,
    /// The views without news in this period, since the last link was established.
    stale_views: u32,
}

impl ViewRequestPeriod {
    /// Whether the responding servers may be partitioned from the rest of the cluster.
    fn is_starved(&self, now: Time) -> bool {
        self.stale_views >= POLICY.stale_views && now >= self.since + POLICY.stale_time
    }
}

/// The limits on queries under overload.
#[derive(Debug, Default)]
struct ViewQueryThrottle {
    /// No query is sent before this time.
    next_query: Time,
    /// From this time, a query may dial although the client has usable links.
    next_dial: Time,
}

/// Decides when and where a client asks for the view.
#[derive(Debug)]
pub(crate) struct ViewDiscovery {
    /// The endpoints of the configuration, followed by those from views.
    endpoints: Vec<Endpoint>,
    configured: usize,
    /// The index of the next endpoint, modulo their number.
    cursor: usize,
    /// `None` while idle.
    search: Option<ViewSearch>,
    /// The links that carry a query, or were dialled for one.
    queried: BTreeSet<LinkId>,
    demand: ViewRequestPeriod,
    throttle: ViewQueryThrottle,
    /// The client has a view, so its sessions dial servers themselves.
    has_view: bool,
    failure: Option<String>,
}

impl ViewDiscovery {
    /// The first query goes to endpoint number `offset`, modulo the number of `endpoints`.
    pub(crate) fn new(endpoints: Vec<Endpoint>, offset: usize) -> ViewDiscovery {
        assert!(!endpoints.is_empty(), "a cluster has a metaserver");
        ViewDiscovery {
            configured: endpoints.len(),
            endpoints,
            cursor: offset,
            search: None,
            queried: BTreeSet::new(),
            demand: ViewRequestPeriod::default(),
            throttle: ViewQueryThrottle::default(),
            has_view: false,
            failure: None,
        }
    }

    /// When `poll` has to be called next.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.search.as_ref().map(|it| it.due.max(self.throttle.next_query))
    }

    /// Why the last query failed.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Adds an endpoint from a view, which the configuration may not list. It replaces the same
    /// server's address from an earlier view: a pod gets a new address at every restart.
    pub(crate) fn add_endpoint(&mut self, endpoint: Endpoint) {
        if self.endpoints.contains(&endpoint) {
            return;
        }
        let learned = &mut self.endpoints[self.configured..];
        match learned.iter_mut().find(|it| it.identity == endpoint.identity) {
            Some(earlier) => *earlier = endpoint,
            None => self.endpoints.push(endpoint),
        }
    }

    /// Adds an endpoint before the first search, which still starts at a configured endpoint.
    pub(crate) fn add_fallback(&mut self, endpoint: Endpoint) {
        self.cursor %= self.configured;
        self.add_endpoint(endpoint);
    }

    /// A session needs a newer view. It repeats this request while its call waits.
    pub(crate) fn request(&mut self, now: Time, overload: OverloadState) {
        if now.since(self.demand.last) > POLICY.demand_gap + overload.timeouts().link.scaled(2, 1) {
            self.demand = ViewRequestPeriod { since: now, last: now, stale_views: 0 };
            if self.has_view {
                self.throttle.next_dial = now + POLICY.dial_interval;
            }
        }
        self.demand.last = now;
        self.start(now);
    }

    /// Starts a search, or extends the search in progress.
    pub(crate) fn start(&mut self, now: Time) {
        let expires = now + POLICY.search_time;
        let new = ViewSearch { due: now, expires, queries: 0, last_query: now, rejections: 0 };
        self.search.get_or_insert(new).expires = expires;
    }

    /// Returns the endpoint to query now, if any. The caller gets a link to that endpoint from the
    /// pool, and passes it to `on_link_chosen`.
    pub(crate) fn poll(
        &mut self,
        now: Time,
        overload: OverloadState,
        pool: &LinkPool,
    ) -> Option<&Endpoint> {
        self.deadline().filter(|due| *due <= now)?;
        self.search.take_if(|it| it.expires < now);
        let search = self.search.as_mut()?;
        search.due = now + search.hedge_delay(self.endpoints.len());
        let last_query = search.last_query;
        if overload != OverloadState::Normal {
            let timeouts = overload.timeouts();
            let interval = if pool.is_dialling() { timeouts.link } else { timeouts.answer };
            self.throttle.next_query = now + interval;
            if !self.may_dial(now, overload, pool) {
                // An established link goes first, because sessions keep dialling a dead server.
                if let Some(cursor) = self.next_endpoint(pool, |it| self.is_queryable(pool, it)) {
                    self.cursor = cursor;
                    // The link may be that of the dead server. Each link gets only one query.
                    self.throttle.next_query = now + timeouts.answer.min(POLICY.hedge_max);
                } else if let Some(cursor) = self.next_endpoint(pool, |it| !pool.is_up(it)) {
                    self.cursor = cursor;
                } else if self.has_view && now < last_query + timeouts.link {
                    // A response may still arrive, or a session may open a link.
                    return None;
                }
            }
        }
        let search = self.search.as_mut()?;
        search.queries += 1;
        search.last_query = now;
        let index = self.cursor % self.endpoints.len();
        self.cursor = self.cursor.wrapping_add(1);
        Some(&self.endpoints[index])
    }

    /// Whether an overloaded client may dial for a view although it has links.
    fn may_dial(&self, now: Time, overload: OverloadState, pool: &LinkPool) -> bool {
        now >= self.throttle.next_dial
            || self.demand.is_starved(now) && !is_waiting_for_admission(overload, pool)
    }

    /// Whether `link` is established, and carries no query.
    fn is_queryable(&self, pool: &LinkPool, link: LinkId) -> bool {
        pool.is_up(link) && !self.queried.contains(&link)
    }

    /// The cursor of the next endpoint that has a link or a dial that `fits`.
    fn next_endpoint(&self, pool: &LinkPool, fits: impl Fn(LinkId) -> bool) -> Option<usize> {
        let count = self.endpoints.len();
        let mut cursors = (0..count).map(|step| self.cursor.wrapping_add(step));
        cursors.find(|cursor| pool.any_link(&self.endpoints[cursor % count]).is_some_and(&fits))
    }

    /// Takes the link for the endpoint that `poll` returned. Returns the link if the query has to
    /// be sent now.
    pub(crate) fn on_link_chosen(&mut self, now: Time, status: LinkStatus) -> Option<LinkId> {
        match status {
            // A link either delivers its query or closes, so a query is never repeated.
            LinkStatus::Up(link) => self.queried.insert(link).then_some(link),
            LinkStatus::Dialling(link) => {
                self.throttle.next_dial = now + POLICY.dial_interval;
                self.queried.insert(link);
                None
            }
        }
    }

    /// A link has been established. Returns whether a query has to be sent on it.
    pub(crate) fn on_link_up(&mut self, now: Time, overload: OverloadState, link: LinkId) -> bool {
        self.throttle.next_query = Time(0);
        self.demand.stale_views = 0;
        let Some(search) = &mut self.search else {
            self.queried.remove(&link);
            return false;
        };
        if !self.queried.contains(&link) {
            return false;
        }
        search.last_query = now;
        self.throttle.next_query = now + overload.timeouts().answer;
        true
    }

    /// `link` has reached another incarnation than the view names, so that server has a newer view.
    pub(crate) fn on_restarted(&mut self, now: Time, link: LinkId) {
        self.start(now);
        self.queried.insert(link);
    }

    /// A server's admission control has rejected a dial.
    pub(crate) fn on_dial_rejected(&mut self, pool: &LinkPool) {
        let Some(search) = &mut self.search else { return };
        search.rejections += 1;
        if search.rejections >= POLICY.rejections_max {
            search.rejections = 0;
            self.unthrottle(pool);
        }
    }

    /// A dial has failed, so its server may be down.
    pub(crate) fn on_dial_failed(&mut self, overload: OverloadState, pool: &LinkPool) {
        if !is_waiting_for_admission(overload, pool) {
            self.unthrottle(pool);
        }
    }

    /// Permits a dial to another endpoint, unless an established link can still be queried.
    fn unthrottle(&mut self, pool: &LinkPool) {
        let mut links = self.endpoints.iter().filter_map(|it| pool.any_link(it));
        if !links.any(|it| self.is_queryable(pool, it)) {
            self.throttle = ViewQueryThrottle::default();
        }
    }

    /// `link` has closed, or its peer has no usable view.
    pub(crate) fn on_query_failed(&mut self, link: LinkId, reason: &str) {
        if self.queried.remove(&link) {
            self.failure = Some(reason.to_owned());
        }
    }

    /// A view has arrived, which completes the search.
    pub(crate) fn on_view(&mut self, now: Time, overload: OverloadState, is_newer: bool) {
        self.has_view = true;
        self.throttle.next_query = now + overload.timeouts().answer;
        self.demand.stale_views = if is_newer { 0 } else { self.demand.stale_views + 1 };
        self.search = None;
        self.queried.clear();
        self.failure = None;
    }
}

/// Whether the client already has a dial in an admission queue. A second dial would only add load.
fn is_waiting_for_admission(overload: OverloadState, pool: &LinkPool) -> bool {
    overload.is_storm() && pool.is_dialling()
}

#[cfg(test)]
mod tests {
    //! Goal: an overloaded client dials no further endpoint for a view, unless its links are
    //! useless.
    //! Method: searches at fixed times, with a transport that only counts dials.

    use tandem_protocol::types::ServerId;

    use super::*;
    use crate::connect::pool::tests::CountingTransport;

    const STORM: OverloadState = OverloadState::Storm { lag: Span::ZERO };
    const LAGGING: OverloadState = OverloadState::Lagging { lag: OVERLOAD.detection.lag_min };

    fn endpoint(id: u16) -> Endpoint {
        Endpoint::server("demo", ServerId(id), ([127, 0, 0, 1], id).into())
    }

    fn at(ms: u64) -> Time {
        Time(0) + Span::from_millis(ms)
    }

    /// Drives a `ViewDiscovery` as the event loop does.
    struct DiscoveryHarness {
        discovery: ViewDiscovery,
        pool: LinkPool,
        transport: CountingTransport,
        queries: u32,
    }

    impl DiscoveryHarness {
        fn new(endpoints: u16) -> DiscoveryHarness {
            let discovery = ViewDiscovery::new((1..=endpoints).map(endpoint).collect(), 0);
            let transport = CountingTransport::default();
            DiscoveryHarness { discovery, pool: LinkPool::new(1), transport, queries: 0 }
        }

        /// Establishes a link to the first endpoint.
        fn connect(&mut self) {
            self.pool.connect_any(&mut self.transport, &endpoint(1));
            self.pool.up(LinkId(1), None, Vec::new());
        }

        fn poll(&mut self, now: Time, overload: OverloadState) {
            if let Some(endpoint) = self.discovery.poll(now, overload, &self.pool) {
                let status = self.pool.connect_any(&mut self.transport, endpoint);
                self.queries += u32::from(self.discovery.on_link_chosen(now, status).is_some());
            }
        }

        /// Keeps a search going, and returns the total number of dials.
        fn search(&mut self, ms: std::ops::Range<u64>, overload: OverloadState) -> u32 {
            for now in ms.map(at) {
                self.discovery.start(now);
                self.poll(now, overload);
            }
            self.transport.dials
        }
    }

    /// A search among four endpoints that has just dialled the first one.
    fn dialling() -> DiscoveryHarness {
        let mut harness = DiscoveryHarness::new(4);
        assert_eq!(harness.search(0..1, OverloadState::Normal), 1);
        harness
    }

    #[test]
    fn an_overloaded_client_waits_for_its_dial() {
        assert_eq!(dialling().search(1..100, OverloadState::Normal), 4);
        assert_eq!(dialling().search(1..7_000, LAGGING), 1);
        let mut harness = dialling();
        assert_eq!(harness.search(1..8_000, STORM), 1);
        assert_eq!(harness.search(8_000..10_000, OverloadState::Normal), 4);
    }

    #[test]
    fn an_overloaded_client_does_not_wait_for_a_dead_server() {
        let mut silent = dialling();
        silent.discovery.has_view = true;
        silent.connect();
        assert_eq!((silent.search(1..700, LAGGING), silent.search(700..1_000, LAGGING)), (1, 2));
        let mut unreachable = dialling();
        unreachable.discovery.on_dial_failed(LAGGING, &unreachable.pool);
        assert_eq!(unreachable.search(1..100, LAGGING), 2);
    }

    #[test]
    fn an_overloaded_client_queries_its_links_while_it_dials_dead_servers() {
        for overload in [OverloadState::Lagging { lag: Span::from_millis(125) }, STORM] {
            let mut harness = DiscoveryHarness::new(4);
            harness.discovery.on_view(at(0), OverloadState::Normal, true);
            for id in 1..=4 {
                harness.pool.connect_any(&mut harness.transport, &endpoint(id));
            }
            for link in [LinkId(3), LinkId(4)] {
                harness.pool.up(link, None, Vec::new());
            }
            harness.discovery.request(at(10_000), overload);
            harness.poll(at(10_000), overload);
            assert_eq!(harness.queries, 1, "{overload:?}");
            // That server is silent too.
            harness.search(10_001..10_401, overload);
            assert_eq!((harness.queries, harness.transport.dials), (2, 4), "{overload:?}");
        }
    }

    #[test]
    fn a_silent_link_carries_one_query() {
        let mut harness = DiscoveryHarness::new(1);
        harness.connect();
        harness.search(0..12_000, OverloadState::Normal);
        assert_eq!(harness.queries, 1);
        harness.discovery.add_endpoint(endpoint(2));
        harness.pool.connect_any(&mut harness.transport, &endpoint(2));
        harness.pool.up(LinkId(2), None, Vec::new());
        harness.search(12_000..12_800, OverloadState::Normal);
        assert_eq!(harness.queries, 2, "a link that a session has dialled is queried too");
    }

    #[test]
    fn a_client_does_not_wait_for_a_full_server() {
        let mut harness = dialling();
        (0..5).for_each(|_| harness.discovery.on_dial_rejected(&harness.pool));
        assert_eq!(harness.search(1..100, STORM), 2);
    }

    #[test]
    fn a_lagging_client_does_not_rely_on_one_stale_view() {
        let mut harness = DiscoveryHarness::new(2);
        harness.connect();
        harness.discovery.on_view(at(0), OverloadState::Normal, true);
        for ms in (0..4_000).step_by(250) {
            let now = at(10_000 + ms);
            harness.discovery.request(now, LAGGING);
            harness.poll(now, LAGGING);
            harness.discovery.on_view(now, LAGGING, false);
            assert_eq!(harness.transport.dials, if ms < 3_000 { 1 } else { 2 }, "at {ms} ms");
        }
    }

    #[test]
    fn a_server_that_moves_is_queried_only_at_its_latest_address() {
        let moved = |port| Endpoint { address: ([127, 0, 0, 2], port).into(), ..endpoint(1) };
        let mut discovery = ViewDiscovery::new(vec![endpoint(1)], 0);
        (1..=3).for_each(|port| discovery.add_endpoint(moved(port)));
        assert_eq!(discovery.endpoints, [endpoint(1), moved(3)]);
    }

    #[test]
    fn a_search_expires_unless_it_is_extended() {
        let mut harness = dialling();
        harness.poll(at(5_001), OverloadState::Normal);
        assert_eq!((harness.discovery.deadline(), harness.transport.dials), (None, 1));
    }
}
