//! The search for a view: every server and the metaserver can provide it, so all are asked in turn.
//!
//! Endpoints are asked one at a time. If one does not answer within the hedge, the next is asked as
//! well. The first view ends the search.
//!
//! In a crowd every waiting client would ask five times a second, and dial all endpoints for it.
//! That is more work than the handshakes that they wait for. So a client that a server turns away,
//! or whose own timer is late, asks less often, and where it has a link anyway.

use std::collections::BTreeSet;
use std::ops::Range;

use super::pool::{Pool, Wish};
use super::transport::{Endpoint, Transport};
use crate::protocol::message::ClusterRequest;
use crate::protocol::time::{Span, Time};
use crate::protocol::types::LinkId;

/// The id of questions for the view. Other questions have ids from 1.
pub(super) const VIEW_QUESTION: u64 = 0;

/// After this long without an answer the next endpoint is asked. Once all were asked, the time
/// doubles with each round, so that a crowd of clients leaves servers time to start.
const HEDGE: Span = Span::from_millis(25);
const HEDGE_MAX: Span = Span::from_millis(400);

/// A search ends this long after the last request for a view.
const PERSISTENCE: Span = Span::from_millis(5_000);

/// After a failure the next endpoint is asked sooner.
const AFTER_FAILURE: Span = Span::from_millis(10);

/// A client whose timer is this late shares its machine with a crowd.
const LATE: Span = Span::from_millis(30);

/// How long a client holds back after a sign of a crowd.
const CROWDED: Span = Span::from_millis(8_000);

/// How often it dials for a view although it has other links: their servers may be cut off.
const DIALS_EVERY: Span = Span::from_millis(30_000);

/// The time between its questions: so many times its lateness, or the longest if it is turned away.
const LATE_TIMES: u64 = 8;
const PAUSE_MAX: Span = Span::from_millis(1_000);

/// In a crowd a link may take this long to answer before another endpoint is dialled.
const ANSWER_MAX: Span = Span::from_millis(2_000);

/// A session whose call waits asks for a view again within this time, if its timer is not late.
const WANTED_AGAIN: Span = Span::from_millis(400);

/// A server that turns a client away this often in one search is full, and not just busy.
const REFUSALS_MAX: u32 = 5;

/// If calls wait this long, and so many views bring no news, the servers that answer may be cut
/// off.
const STALE_AFTER: Span = Span::from_millis(3_000);
const STALE_VIEWS: u32 = 3;

/// How a client holds back in a crowd.
#[derive(Clone, Copy, Debug)]
struct Restraint {
    until: Time,
    /// When it may dial for a view again.
    dials_at: Time,
    /// Between two questions.
    pause: Span,
}

/// A search for the view.
#[derive(Debug)]
pub(super) struct Finder {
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
    failure: Option<String>,
    restraint: Option<Restraint>,
    /// The next question is asked no sooner.
    quiet_until: Time,
    /// When this search began.
    begun: Time,
    /// How late the last timers were.
    late: Span,
    /// From when to when sessions have wanted a view without a break.
    wanted: Range<Time>,
    /// Views without news in that time, since the last link came up.
    stale_views: u32,
    /// How often a dial was turned away during this search.
    refusals: u32,
    /// Until then calls may wait for a server that has turned a dial away.
    in_line_until: Time,
}

impl Finder {
    /// A search over `endpoints`, of which there is at least one. It begins at number `turn`, so
    /// that many clients spread over them.
    pub(super) fn new(endpoints: Vec<Endpoint>, turn: usize) -> Finder {
        assert!(!endpoints.is_empty(), "a cluster has a metaserver");
        Finder {
            endpoints,
            turn,
            asked_count: 0,
            due: None,
            until: Time(0),
            asked: BTreeSet::new(),
            failure: None,
            restraint: None,
            quiet_until: Time(0),
            begun: Time(0),
            late: Span::ZERO,
            wanted: Time(0)..Time(0),
            stale_views: 0,
            refusals: 0,
            in_line_until: Time(0),
        }
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.due.map(|due| due.max(self.quiet_until))
    }

    /// Why the last endpoint did not answer.
    pub(super) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// A session wants a newer view, and says so again while its call waits. Where this client runs
    /// late, every answer is late, and only a longer wait is a reason to ask.
    pub(super) fn want(&mut self, now: Time) {
        let delay = if self.late < LATE { Span::ZERO } else { pause_after(self.late) };
        if now.since(self.wanted.end) > WANTED_AGAIN + self.late.scaled(2, 1) {
            self.wanted.start = now;
            self.stale_views = 0;
        }
        self.wanted.end = now;
        if now.since(self.wanted.start) >= delay {
            self.begin(now);
        }
    }

    /// Begins a search, or keeps up the one under way.
    pub(super) fn begin(&mut self, now: Time) {
        self.until = now + PERSISTENCE;
        if self.due.is_none() {
            self.due = Some(now);
            self.asked_count = 0;
            self.refusals = 0;
            self.begun = now;
        }
    }

    /// The time until the next endpoint is asked.
    fn hedge(&self) -> Span {
        let rounds = (self.asked_count / self.endpoints.len()).min(8);
        Span(HEDGE.0 << rounds).min(HEDGE_MAX)
    }

    /// Asks the next endpoint if it is time.
    pub(super) fn step(&mut self, now: Time, pool: &mut Pool, transport: &mut impl Transport) {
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
        let endpoint = &self.endpoints[self.turn % self.endpoints.len()];
        self.turn = self.turn.wrapping_add(1);
        match pool.want_any(transport, endpoint) {
            Wish::Up(link) => {
                self.asked.insert(link);
                transport.request(link, VIEW_QUESTION, &ClusterRequest::View);
            }
            Wish::Dialling(link) => {
                self.asked.insert(link);
            }
        }
    }

    /// In a crowd, skips endpoints that would need a dial, unless one is due. True if none is left.
    fn holds_back(&mut self, now: Time, pool: &Pool) -> bool {
        let Some(restraint) = self.restraint.as_mut().filter(|it| now < it.until) else {
            return false;
        };
        self.quiet_until = now + restraint.pause;
        // One late timer slows only the next few questions.
        restraint.pause = restraint.pause.scaled(3, 4);
        let will_answer = |turn: &usize| {
            let link = pool.any_link(&self.endpoints[turn % self.endpoints.len()]);
            link.is_some_and(|it| !(pool.is_up(it) && self.asked.contains(&it)))
        };
        let is_stale = self.stale_views >= STALE_VIEWS
            && now >= self.in_line_until.max(self.wanted.start + STALE_AFTER);
        let may_dial = now >= restraint.dials_at || is_stale;
        match (0..self.endpoints.len()).map(|it| self.turn.wrapping_add(it)).find(will_answer) {
            Some(turn) if turn == self.turn || !may_dial => self.turn = turn,
            None if !may_dial && !self.asked.is_empty() && now < self.begun + ANSWER_MAX => {
                return true;
            }
            Some(_) | None => restraint.dials_at = now + DIALS_EVERY,
        }
        false
    }

    /// A server has no room for a dial of this client yet.
    pub(super) fn on_turned_away(&mut self, now: Time, pool: &Pool) {
        self.restrain(now, PAUSE_MAX);
        self.in_line_until = now + CROWDED;
        self.refusals += 1;
        if self.refusals >= REFUSALS_MAX {
            self.refusals = 0;
            self.look_further(pool);
        }
    }

    /// The client's timer fired, so much too late.
    pub(super) fn on_timer(&mut self, now: Time, late: Span) {
        self.late = late.min(CROWDED).max(self.late.scaled(1, 2));
        if late >= LATE {
            self.restrain(now, pause_after(late));
        }
    }

    fn restrain(&mut self, now: Time, pause: Span) {
        let until = now + CROWDED;
        let dials_at =
            self.restraint.filter(|it| now < it.until).map_or(now + DIALS_EVERY, |it| it.dials_at);
        self.restraint = Some(Restraint { until, dials_at, pause });
    }

    /// A dial has failed. That server may be gone. In a crowd one dial that waits is enough.
    pub(super) fn on_dial_failed(&mut self, now: Time, pool: &Pool) {
        let mut links = self.endpoints.iter().filter_map(|it| pool.any_link(it));
        if now >= self.in_line_until || links.all(|it| pool.is_up(it)) {
            self.look_further(pool);
        }
    }

    /// Has another endpoint dialled, if no link is left to ask.
    fn look_further(&mut self, pool: &Pool) {
        let has_link = self
            .endpoints
            .iter()
            .filter_map(|it| pool.any_link(it))
            .any(|it| pool.is_up(it) && !self.asked.contains(&it));
        if let Some(restraint) = self.restraint.as_mut().filter(|_| !has_link) {
            (restraint.dials_at, self.quiet_until) = (Time(0), Time(0));
        }
    }

    pub(super) fn on_up(&mut self, link: LinkId, transport: &mut impl Transport) {
        self.quiet_until = Time(0);
        self.stale_views = 0;
        if self.due.is_some() && self.asked.contains(&link) {
            transport.request(link, VIEW_QUESTION, &ClusterRequest::View);
        }
    }

    pub(super) fn on_down(&mut self, now: Time, link: LinkId, reason: &str) {
        if self.asked.remove(&link) {
            self.failure = Some(reason.to_owned());
            // The next endpoint may know more. Once all have failed, there is no hurry.
            if self.asked_count <= self.endpoints.len() {
                self.due = self.due.map(|due| due.min(now + AFTER_FAILURE));
            }
        }
    }

    /// A view has arrived: the search is over.
    pub(super) fn on_view(&mut self, is_news: bool) {
        self.stale_views = if is_news { 0 } else { self.stale_views + 1 };
        self.due = None;
        self.asked.clear();
        self.failure = None;
    }

    /// Adds an endpoint that the configuration may not name.
    pub(super) fn learn(&mut self, endpoint: Endpoint) {
        if !self.endpoints.contains(&endpoint) {
            self.endpoints.push(endpoint);
        }
    }
}

fn pause_after(late: Span) -> Span {
    late.scaled(LATE_TIMES, 1).min(PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    //! Goal: a client in a crowd dials no further endpoint, unless the first one is of no use.
    //! Method: a search among four endpoints, on a transport that only counts dials.

    use super::*;
    use crate::client::pool::tests::Dials;
    use crate::protocol::types::ServerId;

    /// The dials of a search of `ms` milliseconds, where `event` follows the first dial.
    fn dials(ms: u64, event: impl FnOnce(&mut Finder, &mut Pool)) -> u32 {
        let endpoint = |id| Endpoint::server("demo", ServerId(id), ([127, 0, 0, 1], id).into());
        let mut finder = Finder::new((1..=4).map(endpoint).collect(), 0);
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
        assert_eq!(dials(100, |it, _| it.on_timer(Time(0), Span::from_millis(2))), 4);
        assert_eq!(dials(7_000, |it, _| it.on_timer(Time(0), LATE)), 1);
        assert_eq!(dials(7_000, |it, pool| it.on_turned_away(Time(0), pool)), 1);
        assert_eq!(dials(10_000, |it, pool| it.on_turned_away(Time(0), pool)), 4);
    }

    #[test]
    fn a_client_in_a_crowd_does_not_wait_for_a_dead_server() {
        let is_silent = |finder: &mut Finder, pool: &mut Pool| {
            finder.on_timer(Time(0), LATE);
            pool.up(LinkId(1), None, Vec::new());
        };
        assert_eq!((dials(1_900, is_silent), dials(2_500, is_silent)), (1, 2));
        let is_gone = |finder: &mut Finder, pool: &mut Pool| {
            finder.on_timer(Time(0), LATE);
            finder.on_dial_failed(Time(0), pool);
        };
        assert_eq!(dials(100, is_gone), 2);
    }

    #[test]
    fn a_late_client_asks_only_for_a_call_that_goes_on_waiting() {
        let endpoint = Endpoint::server("demo", ServerId(1), ([127, 0, 0, 1], 1).into());
        let mut finder = Finder::new(vec![endpoint], 0);
        for (ms, searches) in [(1_000, false), (2_000, false), (2_200, false), (2_400, true)] {
            let now = Time(0) + Span::from_millis(ms);
            finder.on_timer(now, LATE);
            finder.want(now);
            assert_eq!(finder.deadline().is_some(), searches, "at {ms} ms");
        }
    }

    #[test]
    fn a_client_does_not_wait_for_a_full_server() {
        let is_full = |finder: &mut Finder, pool: &mut Pool| {
            (0..5).for_each(|_| finder.on_turned_away(Time(0), pool));
        };
        assert_eq!(dials(100, is_full), 2);
    }

    #[test]
    fn a_late_client_does_not_rely_on_one_old_view() {
        let endpoint = |id| Endpoint::server("demo", ServerId(id), ([127, 0, 0, 1], id).into());
        let mut finder = Finder::new((1..=2).map(endpoint).collect(), 0);
        let (mut pool, mut dials) = (Pool::new(1), Dials::default());
        pool.want_any(&mut dials, &endpoint(1));
        pool.up(LinkId(1), None, Vec::new());
        for ms in (0..4_000).step_by(250) {
            let now = Time(0) + Span::from_millis(ms);
            finder.on_timer(now, LATE);
            finder.want(now);
            finder.step(now, &mut pool, &mut dials);
            finder.on_view(false);
            assert_eq!(dials.0, if ms < 3_000 { 1 } else { 2 }, "at {ms} ms");
        }
    }
}
