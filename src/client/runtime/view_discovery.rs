//! The search for a view: every server and the metaserver can provide it, so all are asked in turn.
//!
//! Endpoints are asked one at a time. If one does not answer within the hedge, the next is asked as
//! well. The first view ends the search.
//!
//! Under overload (`restraint`) a client asks less often, and where it has a link anyway. It dials
//! for a view only if its links are of no use.

use std::collections::BTreeSet;
use std::ops::Range;

use tandem_protocol::message::ClusterRequest;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::LinkId;

use crate::connect::pool::{Pool, Wish};
use crate::connect::transport::{Endpoint, Transport};
use crate::overload::detector::Restraint;

/// The id of questions for the view. Other questions have ids from 1.
pub(crate) const VIEW_QUESTION: u64 = 0;

/// After this long without an answer the next endpoint is asked. Once all were asked, the time
/// doubles with each round, so that a crowd of clients leaves servers time to start.
const HEDGE: Span = Span::from_millis(25);
const HEDGE_MAX: Span = Span::from_millis(400);

/// After so many rounds the network may be cut. Dials that are under way when it heals all cost a
/// handshake, so they become rare.
const ROUNDS_MAX: usize = 6;
const HEDGE_CUT: Span = Span::from_millis(2_000);

/// A search ends this long after the last request for a view.
const PERSISTENCE: Span = Span::from_millis(5_000);

/// After a failure the next endpoint is asked sooner.
const AFTER_FAILURE: Span = Span::from_millis(10);

/// Under overload it dials for a view at least this often: the servers of its links may be cut off.
const DIALS_EVERY: Span = Span::from_millis(30_000);

/// A session whose call waits asks for a view again within this time, without overload.
const WANTED_AGAIN: Span = Span::from_millis(400);

/// A server that turns a client away this often in one search is full, and not just busy.
const REFUSALS_MAX: u32 = 5;

/// If calls wait this long, and so many views bring no news, the servers that answer may be cut
/// off.
const STALE_AFTER: Span = Span::from_millis(3_000);
const STALE_VIEWS: u32 = 3;

/// A search for the view.
#[derive(Debug)]
pub(crate) struct Finder {
    endpoints: Vec<Endpoint>,
    /// The endpoint whose turn it is.
    turn: usize,
    /// The number of questions that this search has asked.
    asked_count: usize,
    /// When the next endpoint is asked; none while no view is wanted.
    due: Option<Time>,
    /// When the search ends without success, unless a view is requested again.
    until: Time,
    /// Links that were dialled for, or carry, a question.
    asked: BTreeSet<LinkId>,
    /// The client has had a view, so its sessions dial by themselves.
    has_view: bool,
    failure: Option<String>,
    restraint: Restraint,
    /// Under overload, when it may dial although it has links.
    dials_at: Time,
    /// The next question is asked no sooner.
    quiet_until: Time,
    /// When it last asked, or began a search.
    asked_at: Time,
    /// From when to when sessions have wanted a view without a break.
    wanted: Range<Time>,
    /// Views without news in that time, since the last link came up.
    stale_views: u32,
    /// How often a dial was turned away during this search.
    refusals: u32,
}

impl Finder {
    /// A search over `endpoints`, of which there is at least one. It begins at number `turn`, so
    /// that many clients spread over them.
    pub(crate) fn new(endpoints: Vec<Endpoint>, turn: usize, restraint: Restraint) -> Finder {
        assert!(!endpoints.is_empty(), "a cluster has a metaserver");
        Finder {
            endpoints,
            turn,
            asked_count: 0,
            due: None,
            until: Time(0),
            asked: BTreeSet::new(),
            has_view: false,
            failure: None,
            restraint,
            dials_at: Time(0),
            quiet_until: Time(0),
            asked_at: Time(0),
            wanted: Time(0)..Time(0),
            stale_views: 0,
            refusals: 0,
        }
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        self.due.map(|due| due.max(self.quiet_until))
    }

    /// Why the last endpoint did not answer.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// A session wants a newer view, and says so again while its call waits.
    pub(crate) fn want(&mut self, now: Time) {
        if now.since(self.wanted.end) > WANTED_AGAIN + self.restraint.waits(now).link.scaled(2, 1) {
            self.wanted.start = now;
            self.stale_views = 0;
            if self.has_view {
                self.dials_at = now + DIALS_EVERY;
            }
        }
        self.wanted.end = now;
        self.begin(now);
    }

    /// Begins a search, or keeps up the one under way.
    pub(crate) fn begin(&mut self, now: Time) {
        self.until = now + PERSISTENCE;
        if self.due.is_none() {
            self.due = Some(now);
            self.asked_count = 0;
            self.refusals = 0;
            self.asked_at = now;
        }
    }

    /// The time until the next endpoint is asked.
    fn hedge(&self) -> Span {
        match self.asked_count / self.endpoints.len() {
            rounds @ ..ROUNDS_MAX => Span(HEDGE.0 << rounds).min(HEDGE_MAX),
            _ => HEDGE_CUT,
        }
    }

    /// Asks the next endpoint if it is time.
    pub(crate) fn step(&mut self, now: Time, pool: &mut Pool, transport: &mut impl Transport) {
        if self.deadline().is_none_or(|due| due > now) {
            return;
        }
        if self.until < now {
            self.due = None;
            return;
        }
        self.due = Some(now + self.hedge());
        if self.holds_back(now, pool) {
            return;
        }
        self.asked_count += 1;
        self.asked_at = now;
        let endpoint = &self.endpoints[self.turn % self.endpoints.len()];
        self.turn = self.turn.wrapping_add(1);
        match pool.want_any(transport, endpoint) {
            Wish::Up(link) => {
                // A link delivers its question, or ends.
                if self.asked.insert(link) {
                    transport.request(link, VIEW_QUESTION, &ClusterRequest::View);
                }
            }
            Wish::Dialling(link) => {
                self.dials_at = now + DIALS_EVERY;
                self.asked.insert(link);
            }
        }
    }

    /// Under overload, skips endpoints that would need a dial, unless one is due. True if none is
    /// left.
    fn holds_back(&mut self, now: Time, pool: &Pool) -> bool {
        let waits = self.restraint.waits(now);
        if waits.answer == Span::ZERO {
            return false;
        }
        self.quiet_until = now + if pool.is_dialling() { waits.link } else { waits.answer };
        let is_stale = self.stale_views >= STALE_VIEWS
            && now >= self.wanted.start + STALE_AFTER
            && !(self.restraint.is_in_crowd(now) && pool.is_dialling());
        if is_stale || now >= self.dials_at {
            return false;
        }
        let will_answer = |turn: &usize| {
            let link = pool.any_link(&self.endpoints[turn % self.endpoints.len()]);
            link.is_some_and(|it| !(pool.is_up(it) && self.asked.contains(&it)))
        };
        match (0..self.endpoints.len()).map(|it| self.turn.wrapping_add(it)).find(will_answer) {
            Some(turn) => self.turn = turn,
            // An answer may still come, or a session may dial.
            None => return self.has_view && now < self.asked_at + waits.link,
        }
        false
    }

    /// A server has no room for a dial of this client yet.
    pub(crate) fn on_turned_away(&mut self, pool: &Pool) {
        self.refusals += 1;
        if self.refusals >= REFUSALS_MAX {
            self.refusals = 0;
            self.look_further(pool);
        }
    }

    /// A dial has failed. That server may be gone. In a crowd one dial that waits is enough.
    pub(crate) fn on_dial_failed(&mut self, now: Time, pool: &Pool) {
        if !(self.restraint.is_in_crowd(now) && pool.is_dialling()) {
            self.look_further(pool);
        }
    }

    /// `link` has reached another process than the view names, and is the one to ask.
    pub(crate) fn on_restarted(&mut self, now: Time, link: LinkId) {
        self.begin(now);
        self.asked.insert(link);
    }

    /// Has another endpoint dialled, if no link is left to ask.
    fn look_further(&mut self, pool: &Pool) {
        let has_link = self
            .endpoints
            .iter()
            .filter_map(|it| pool.any_link(it))
            .any(|it| pool.is_up(it) && !self.asked.contains(&it));
        if !has_link {
            (self.dials_at, self.quiet_until) = (Time(0), Time(0));
        }
    }

    pub(crate) fn on_up(&mut self, now: Time, link: LinkId, transport: &mut impl Transport) {
        self.quiet_until = Time(0);
        self.stale_views = 0;
        if self.due.is_none() {
            self.asked.remove(&link);
        } else if self.asked.contains(&link) || self.hedge() == HEDGE_CUT {
            self.asked.insert(link);
            self.asked_at = now;
            self.quiet_until = now + self.restraint.waits(now).answer;
            transport.request(link, VIEW_QUESTION, &ClusterRequest::View);
        }
    }

    pub(crate) fn on_down(&mut self, now: Time, link: LinkId, reason: &str) {
        if self.asked.remove(&link) {
            self.failure = Some(reason.to_owned());
            // The next endpoint may know more. Once all have failed, there is no hurry.
            if self.asked_count <= self.endpoints.len() {
                self.due = self.due.map(|due| due.min(now + AFTER_FAILURE));
            }
        }
    }

    /// A view has arrived: the search is over.
    pub(crate) fn on_view(&mut self, now: Time, is_news: bool) {
        self.has_view = true;
        self.quiet_until = now + self.restraint.waits(now).answer;
        self.stale_views = if is_news { 0 } else { self.stale_views + 1 };
        self.due = None;
        self.asked.clear();
        self.failure = None;
    }

    /// Adds an endpoint that the configuration may not name.
    pub(crate) fn learn(&mut self, endpoint: Endpoint) {
        if !self.endpoints.contains(&endpoint) {
            self.endpoints.push(endpoint);
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a client in a crowd dials no further endpoint, unless the first one is of no use.
    //! Method: a search among four endpoints, on a transport that only counts dials.

    use tandem_protocol::types::ServerId;

    use super::*;
    use crate::connect::pool::tests::Dials;
    use crate::overload::detector::LATE;

    fn endpoint(id: u16) -> Endpoint {
        Endpoint::server("demo", ServerId(id), ([127, 0, 0, 1], id).into())
    }

    /// The dials of a search of `ms` milliseconds, where `event` follows the first dial.
    fn dials(ms: u64, event: impl FnOnce(&mut Finder, &mut Pool)) -> u32 {
        let mut finder = Finder::new((1..=4).map(endpoint).collect(), 0, Restraint::default());
        let (mut pool, mut dials, mut event) = (Pool::new(1), Dials::default(), Some(event));
        for now in (0..ms).map(|it| Time(0) + Span::from_millis(it)) {
            finder.begin(now);
            finder.step(now, &mut pool, &mut dials);
            if let Some(event) = event.take() {
                event(&mut finder, &mut pool);
            }
        }
        dials.0
    }

    #[test]
    fn a_client_in_a_crowd_waits_for_its_dial() {
        assert_eq!(dials(100, |it, _| it.restraint.on_timer(Time(0), Span::from_millis(2))), 4);
        assert_eq!(dials(7_000, |it, _| it.restraint.on_timer(Time(0), LATE)), 1);
        assert_eq!(dials(7_000, |it, _| it.restraint.on_crowd(Time(0))), 1);
        assert_eq!(dials(10_000, |it, _| it.restraint.on_crowd(Time(0))), 4);
    }

    #[test]
    fn a_client_in_a_crowd_does_not_wait_for_a_dead_server() {
        let is_silent = |finder: &mut Finder, pool: &mut Pool| {
            finder.restraint.on_timer(Time(0), LATE);
            finder.has_view = true;
            pool.up(LinkId(1), None, Vec::new());
        };
        assert_eq!((dials(700, is_silent), dials(1_000, is_silent)), (1, 2));
        let is_gone = |finder: &mut Finder, pool: &mut Pool| {
            finder.restraint.on_timer(Time(0), LATE);
            finder.on_dial_failed(Time(0), pool);
        };
        assert_eq!(dials(100, is_gone), 2);
    }

    #[test]
    fn a_silent_link_carries_one_question() {
        let mut finder = Finder::new(vec![endpoint(1)], 0, Restraint::default());
        let (mut pool, mut dials) = (Pool::new(1), Dials::default());
        pool.want_any(&mut dials, &endpoint(1));
        pool.up(LinkId(1), None, Vec::new());
        for now in (0..12_000).map(|it| Time(0) + Span::from_millis(it)) {
            finder.begin(now);
            finder.step(now, &mut pool, &mut dials);
        }
        assert_eq!((dials.1, finder.hedge()), (1, HEDGE_CUT));
        let Wish::Dialling(other) = pool.want_any(&mut dials, &endpoint(2)) else {
            panic!("it has no link there");
        };
        finder.on_up(Time(0) + Span::from_millis(12_000), other, &mut dials);
        assert_eq!(dials.1, 2, "a link that a session has dialled is asked at once");
    }

    #[test]
    fn a_client_does_not_wait_for_a_full_server() {
        let is_full = |finder: &mut Finder, pool: &mut Pool| {
            finder.restraint.on_crowd(Time(0));
            (0..5).for_each(|_| finder.on_turned_away(pool));
        };
        assert_eq!(dials(100, is_full), 2);
    }

    #[test]
    fn a_late_client_does_not_rely_on_one_old_view() {
        let mut finder = Finder::new((1..=2).map(endpoint).collect(), 0, Restraint::default());
        let (mut pool, mut dials) = (Pool::new(1), Dials::default());
        pool.want_any(&mut dials, &endpoint(1));
        pool.up(LinkId(1), None, Vec::new());
        finder.on_view(Time(0), true);
        for ms in (0..4_000).step_by(250) {
            let now = Time(0) + Span::from_millis(10_000 + ms);
            finder.restraint.on_timer(now, LATE);
            finder.want(now);
            finder.step(now, &mut pool, &mut dials);
            finder.on_view(now, false);
            assert_eq!(dials.0, if ms < 3_000 { 1 } else { 2 }, "at {ms} ms");
        }
    }
}
