//! Where a session sends its calls: the view, the dials, and the search for a newer view.
//!
//! A call goes to the primary that the newest known configuration names. When that changes, an
//! unanswered call goes to the new primary at once, and its first attempt stays open.

use std::rc::Rc;

use super::call::Phase;
use super::calls::Slot;
use super::routes::{Dial, Target};
use super::{AttemptId, CallId, SessionHost, SessionMachine, rest_end};
use crate::message::{Consistency, Refusal};
use crate::time::Time;
use crate::types::{KeySet, LinkId, Member, Origin, RequestNumber, Revision, WorkerId};
use crate::view::{SetState, View};

/// The search for a newer view.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub(super) struct Fetch {
    pub(super) wanted: bool,
    /// The next question is asked no sooner.
    pub(super) due: Time,
    /// Questions since the view last changed, for the backoff.
    pub(super) asked: u32,
}

impl SessionMachine {
    /// Brings a call as far as it can get now, unless its program has given it up: a late attempt
    /// could undo what its program has written since. A call that only waits for the start of its
    /// session is made in any case.
    pub(super) fn dispatch(&mut self, now: Time, id: CallId, host: &mut impl SessionHost) {
        let is_new = self.calls.get(id).is_some_and(|call| !call.is_placed());
        if is_new || host.is_wanted(id) {
            self.start(now, id, host);
        } else {
            self.on_deadline(id, host);
        }
    }

    /// The same for a new call, whether or not anybody waits for it.
    pub(super) fn start(&mut self, now: Time, id: CallId, host: &mut impl SessionHost) {
        let (slot, call) = self.calls.with_slot(id).expect("a call in flight is dispatched");
        let Some(set) = call.placed(self.routes.spread()) else {
            self.wait_for_primary(now, id);
            return;
        };
        if call.is_near() {
            return self.start_near(now, (id, slot), set, host);
        }
        if let Some((peer, link)) = self.routes.way(set) {
            self.send(now, (id, slot), set, (peer, link), host);
        } else if self.routes.view().set(set).is_none() {
            self.refuse(id, Refusal::UnknownSet, host);
        } else if let Some(target) = self.routes.target(set) {
            self.dial(now, id, target, host);
        } else {
            self.wait_for_primary(now, id);
        }
    }

    /// Sends a read to one of the copies. The primary is asked if that one is not there or refuses.
    fn start_near(
        &mut self,
        now: Time,
        (id, slot): (CallId, Slot),
        set: KeySet,
        host: &mut impl SessionHost,
    ) {
        let Some(target) = self.routes.near_target(set, self.settings.seed) else {
            return self.ask_primary(now, id, host);
        };
        match self.routes.dial(target.peer, target.worker) {
            Some(Dial::Up { link }) => {
                let base = self.bases.get(usize::from(set.0)).copied().unwrap_or_default();
                let call = self.calls.change(id).expect("a call in flight is sent");
                if let Consistency::Follower { seen, .. } = &mut call.request.consistency {
                    *seen = base;
                }
                self.send(now, (id, slot), set, (target.peer, link), host);
            }
            None | Some(Dial::Dialling { .. }) => self.dial(now, id, target, host),
            Some(Dial::Failed { .. }) => self.ask_primary(now, id, host),
        }
    }

    /// Has the primary answer a read that another copy does not answer.
    pub(super) fn ask_primary(&mut self, now: Time, id: CallId, host: &mut impl SessionHost) {
        self.calls.change(id).expect("a call in flight is sent on").leave_to_primary();
        self.start(now, id, host);
    }

    fn wait_for_primary(&mut self, now: Time, id: CallId) {
        self.want_view();
        self.enter(id, Phase::NoPrimary);
        self.rest(now, id);
    }

    /// Waits for a link to the worker that serves a call, and dials it unless that is under way
    /// or was in vain just now.
    fn dial(&mut self, now: Time, id: CallId, target: Target, host: &mut impl SessionHost) {
        let Target { peer, worker, address } = target;
        let dial = self.routes.dial(peer, worker);
        match dial {
            Some(Dial::Failed { until, .. }) if until > now => {
                self.want_view();
                self.enter(id, Phase::BackingOff { from: Some(peer) });
                self.set_timer(id, until);
            }
            Some(Dial::Dialling { .. }) => {
                self.enter(id, Phase::Dialling { peer, worker });
                self.rest(now, id);
            }
            None | Some(Dial::Failed { .. } | Dial::Up { .. }) => {
                let failures = match dial {
                    Some(Dial::Failed { failures, .. }) => failures,
                    None | Some(Dial::Dialling { .. } | Dial::Up { .. }) => 0,
                };
                self.routes.set_dial(peer, worker, Dial::Dialling { failures });
                host.connect(peer, worker, address);
                self.enter(id, Phase::Dialling { peer, worker });
                self.rest(now, id);
            }
        }
    }

    fn enter(&mut self, id: CallId, phase: Phase) {
        self.calls.change(id).expect("a call in flight changes its phase").phase = phase;
    }

    /// Sends a call, unless its attempt on this very link is still unanswered.
    fn send(
        &mut self,
        now: Time,
        (id, slot): (CallId, Slot),
        set: KeySet,
        (peer, link): (Member, LinkId),
        host: &mut impl SessionHost,
    ) {
        let (_, call) = self.calls.at(slot).expect("a call in flight is sent");
        let due = rest_end(now, call, self.waits.answer, self.settings.patience);
        if let Some(attempt) = call.open_on(link) {
            call.phase = Phase::Sent { attempt };
            self.timers.rest(id, call, due);
            return;
        }
        if call.is_write() {
            let origin = call.request.origin.get_or_insert_with(|| {
                self.number_last = RequestNumber(self.number_last.0 + 1);
                self.unanswered.add(self.number_last);
                Origin {
                    session: self.settings.session,
                    number: self.number_last,
                    answered_below: self.number_last,
                    base: self.bases.get(usize::from(set.0)).copied().unwrap_or_default(),
                }
            });
            let lowest = self.unanswered.lowest();
            origin.answered_below = lowest.expect("a sent write is itself unanswered");
        }
        self.attempt_last = AttemptId(self.attempt_last.0 + 1);
        let view = self.routes.view();
        call.opened(self.attempt_last, peer, link, |member| view.is_dead(member));
        self.attempts.insert(self.attempt_last.0, slot);
        host.send(link, self.attempt_last, &call.request);
        self.timers.rest(id, call, due);
    }

    pub(super) fn on_link_up(
        &mut self,
        now: Time,
        peer: Member,
        worker: WorkerId,
        link: LinkId,
        bases: &[(KeySet, Revision)],
        host: &mut impl SessionHost,
    ) {
        for &(set, base) in bases {
            self.learn_base(set, base);
        }
        let dial = self.routes.dial(peer, worker);
        let is_first = matches!(dial, Some(Dial::Dialling { failures: 0 }));
        self.routes.set_dial(peer, worker, Dial::Up { link });
        for id in self.calls_where(|phase| phase == Phase::Dialling { peer, worker }) {
            let is_new = self.calls.get(id).is_some_and(|call| call.request.origin.is_none());
            if is_first && is_new {
                self.start(now, id, host);
            } else {
                self.dispatch(now, id, host);
            }
        }
    }

    pub(super) fn on_connect_failed(&mut self, now: Time, peer: Member, worker: WorkerId) {
        let failures = match self.routes.dial(peer, worker) {
            Some(Dial::Dialling { failures }) => failures,
            // A dial that this session did not ask for, or that is over.
            None | Some(Dial::Up { .. } | Dial::Failed { .. }) => return,
        };
        let until = now + self.backoff(failures);
        let failures = failures.saturating_add(1);
        self.routes.set_dial(peer, worker, Dial::Failed { until, failures });
        for id in self.calls_where(|phase| phase == Phase::Dialling { peer, worker }) {
            self.enter(id, Phase::BackingOff { from: Some(peer) });
            self.set_timer(id, until);
        }
        self.want_view();
    }

    /// A call that was sent waits for its answer, or for the end of its link.
    pub(super) fn on_revoked(&mut self, host: &mut impl SessionHost) {
        for id in self.calls_where(|phase| !matches!(phase, Phase::Sent { .. })) {
            self.refuse(id, Refusal::CertificateRevoked, host);
        }
    }

    pub(super) fn on_link_down(&mut self, now: Time, link: LinkId, host: &mut impl SessionHost) {
        if let Some((peer, worker)) = self.routes.dialled_by(link) {
            let until = now + self.backoff(0);
            self.routes.set_dial(peer, worker, Dial::Failed { until, failures: 1 });
        }
        self.drop_strays(|_, on| on == link);
        let mut unsent = Vec::new();
        for id in self.calls.ids_where(|call| call.open_on(link).is_some()) {
            let call = self.calls.change(id).expect("it was just found");
            let Some(lost) = call.lose(link) else { continue };
            self.attempts.remove(lost.0);
            if call.phase == (Phase::Sent { attempt: lost }) {
                unsent.push(id);
            }
        }
        if !unsent.is_empty() {
            self.want_view();
        }
        for id in unsent {
            self.dispatch(now, id, host);
        }
    }

    pub(super) fn on_view(&mut self, now: Time, view: Rc<View>, host: &mut impl SessionHost) {
        // Where many calls wait long, many views come that say nothing new. They move no call that
        // has its way; those without a primary go on asking.
        let known = self.routes.knows(&view);
        let changed = self.routes.learn(view);
        if changed {
            self.fetch.asked = 0;
        }
        self.refuse_lost(host);
        let waiting = self.calls_where(|phase| match phase {
            Phase::NoPrimary => true,
            Phase::Dialling { .. } | Phase::Sent { .. } => !known,
            Phase::BackingOff { from } => from.is_some() && changed,
        });
        self.reroute(now, waiting, host);
    }

    /// Sends on the calls of one key set, after its configuration changed.
    pub(super) fn reroute_set(&mut self, now: Time, set: KeySet, host: &mut impl SessionHost) {
        let spread = self.routes.spread();
        let waiting = self.calls.ids_where(|call| {
            call.key_set(spread) == Some(set)
                && !matches!(call.phase, Phase::BackingOff { from: None })
        });
        self.reroute(now, waiting, host);
    }

    /// Dispatches the calls whose way has changed; the others keep their phase and timer.
    fn reroute(&mut self, now: Time, ids: Vec<CallId>, host: &mut impl SessionHost) {
        for id in ids {
            let Some(call) = self.calls.get(id) else { continue };
            let target = call.key_set(self.routes.spread()).and_then(|set| self.routes.target(set));
            let primary = target.map(|it| it.peer);
            let stays = match call.phase {
                Phase::NoPrimary => false,
                Phase::Dialling { peer, worker } => {
                    target.map(|it| (it.peer, it.worker)) == Some((peer, worker))
                }
                Phase::Sent { attempt } => {
                    let sent = call.open.iter().find(|it| it.id == attempt);
                    // Without a primary, the answer may still come from the old one.
                    primary.is_none() || primary == sent.map(|it| it.member)
                }
                Phase::BackingOff { from } => primary.is_none() || primary == from,
            };
            if !stays {
                self.dispatch(now, id, host);
            }
        }
    }

    fn calls_where(&self, wanted: impl Fn(Phase) -> bool) -> Vec<CallId> {
        self.calls.ids_where(|call| wanted(call.phase))
    }

    /// Refuses the calls of key sets that are lost: no server is left that would refuse them.
    fn refuse_lost(&mut self, host: &mut impl SessionHost) {
        let (spread, view) = (self.routes.spread(), self.routes.view());
        if view.sets.iter().all(|entry| entry.state != SetState::Lost) {
            return;
        }
        let lost = |set| view.set(set).is_some_and(|it| it.state == SetState::Lost);
        for id in self.calls.ids_where(|call| call.key_set(spread).is_some_and(lost)) {
            self.refuse(id, Refusal::Lost, host);
        }
    }

    pub(super) fn learn_base(&mut self, set: KeySet, base: Revision) {
        let index = usize::from(set.0);
        if self.bases.len() <= index {
            if base == Revision::default() {
                return;
            }
            self.bases.resize(index + 1, Revision::default());
        }
        let known = &mut self.bases[index];
        *known = (*known).max(base);
    }

    pub(super) fn want_view(&mut self) {
        self.fetch.wanted = true;
    }

    pub(super) fn fetch_if_due(&mut self, now: Time, host: &mut impl SessionHost) {
        if !self.fetch.wanted || self.fetch.due > now {
            return;
        }
        // A search that begins after a quiet time begins in a hurry.
        if now.since(self.fetch.due) > self.settings.backoff_max {
            self.fetch.asked = 0;
        }
        self.fetch.wanted = false;
        self.fetch.due = now + self.backoff(self.fetch.asked);
        self.fetch.asked = self.fetch.asked.saturating_add(1);
        host.fetch_view();
    }
}
