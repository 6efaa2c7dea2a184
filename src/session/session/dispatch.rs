//! Routes calls to servers, dials their workers, and refreshes the view.
//!
//! A call goes to the primary of the newest known configuration. If the primary changes, an
//! unanswered call is resent to the new primary immediately, and its earlier attempt stays open.

use std::rc::Rc;

use tandem_protocol::message::{ReadConsistency, Refusal};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LinkId, Member, Origin, RequestNumber, Revision, WorkerId};
use tandem_protocol::view::{SetState, View};

use super::call::CallPhase;
use super::calls::CallSlot;
use super::routes::{DialState, Route, WorkerAddress};
use super::{AttemptId, CallId, SessionHost, SessionMachine, wait_deadline};

/// The state of the view refresh.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub(super) struct ViewRefresh {
    pub(super) wanted: bool,
    /// The earliest time of the next request.
    pub(super) due: Time,
    /// The number of requests since the view last changed, which is the backoff's exponent.
    pub(super) attempts: u32,
}

impl SessionMachine {
    /// Advances a call as far as possible, unless the application has cancelled it: a late attempt
    /// could overwrite the application's later writes. A call that has only waited for the
    /// session's first view is always sent.
    pub(super) fn dispatch(&mut self, now: Time, id: CallId, host: &mut impl SessionHost) {
        let is_new = self.calls.get(id).is_some_and(|call| !call.has_key_set());
        if is_new || host.is_wanted(id) {
            self.start(now, id, host);
        } else {
            self.on_deadline(id, host);
        }
    }

    /// Like `dispatch`, but does not check for cancellation.
    pub(super) fn start(&mut self, now: Time, id: CallId, host: &mut impl SessionHost) {
        let (slot, call) = self.calls.with_slot(id).expect("a call in flight is dispatched");
        let Some(set) = call.resolve_key_set(self.routes.spread()) else {
            self.wait_for_primary(now, id);
            return;
        };
        if call.is_follower_read() {
            return self.start_follower_read(now, id, slot, set, host);
        }
        if let Some(route) = self.routes.route(set) {
            self.send(now, slot, set, route, host);
        } else if self.routes.view().set(set).is_none() {
            self.refuse(id, Refusal::UnknownSet, host);
        } else if let Some(target) = self.routes.target(set) {
            self.dial(now, id, target, host);
        } else {
            self.wait_for_primary(now, id);
        }
    }

    /// Sends a follower read to one of the replicas. It falls back to the primary if that replica
    /// is unreachable or refuses.
    fn start_follower_read(
        &mut self,
        now: Time,
        id: CallId,
        slot: CallSlot,
        set: KeySet,
        host: &mut impl SessionHost,
    ) {
        let Some(target) = self.routes.follower_read_target(set, self.settings.seed) else {
            return self.fall_back_to_primary(now, id, host);
        };
        match self.routes.dial(target.peer, target.worker) {
            Some(DialState::Up { link }) => {
                let base = self.bases.get(usize::from(set.0)).copied().unwrap_or_default();
                let call = self.calls.get_mut(id).expect("a call in flight is sent");
                if let ReadConsistency::Follower { seen, .. } = &mut call.request.consistency {
                    *seen = base;
                }
                self.send(now, slot, set, Route { peer: target.peer, link }, host);
            }
            None | Some(DialState::Dialling { .. }) => self.dial(now, id, target, host),
            Some(DialState::Failed { .. }) => self.fall_back_to_primary(now, id, host),
        }
    }

    /// Sends a failed follower read to the primary.
    pub(super) fn fall_back_to_primary(
        &mut self,
        now: Time,
        id: CallId,
        host: &mut impl SessionHost,
    ) {
        self.calls.get_mut(id).expect("the call is in flight").require_primary();
        self.start(now, id, host);
    }

    fn wait_for_primary(&mut self, now: Time, id: CallId) {
        self.request_view();
        self.enter(id, CallPhase::NoPrimary);
        self.start_wait(now, id);
    }

    /// Makes a call wait for a link to its worker. Dials the worker, unless a dial is in progress
    /// or has just failed.
    fn dial(&mut self, now: Time, id: CallId, target: WorkerAddress, host: &mut impl SessionHost) {
        let WorkerAddress { peer, worker, address } = target;
        let dial = self.routes.dial(peer, worker);
        match dial {
            Some(DialState::Failed { until, .. }) if until > now => {
                self.request_view();
                self.enter(id, CallPhase::BackingOff { from: Some(peer) });
                self.set_timer(id, until);
            }
            Some(DialState::Dialling { .. }) => {
                self.enter(id, CallPhase::Dialling { peer, worker });
                self.start_wait(now, id);
            }
            None | Some(DialState::Failed { .. } | DialState::Up { .. }) => {
                let failures = match dial {
                    Some(DialState::Failed { failures, .. }) => failures,
                    None | Some(DialState::Dialling { .. } | DialState::Up { .. }) => 0,
                };
                self.routes.set_dial(peer, worker, DialState::Dialling { failures });
                host.connect(peer, worker, address);
                self.enter(id, CallPhase::Dialling { peer, worker });
                self.start_wait(now, id);
            }
        }
    }

    fn enter(&mut self, id: CallId, phase: CallPhase) {
        self.calls.get_mut(id).expect("a call in flight changes its phase").phase = phase;
    }

    /// Sends a call, unless it already has an unanswered attempt on this link.
    fn send(
        &mut self,
        now: Time,
        slot: CallSlot,
        set: KeySet,
        Route { peer, link }: Route,
        host: &mut impl SessionHost,
    ) {
        let (id, call) = self.calls.at(slot).expect("a call in flight is sent");
        let due = wait_deadline(now, call, self.waits.answer, self.settings.view_refresh_timeout);
        if let Some(attempt) = call.open_on(link) {
            call.phase = CallPhase::Sent { attempt };
            self.timers.start_wait(id, call, due);
            return;
        }
        if call.is_write() {
            call.mark_script_retry();
            let origin = call.request.origin.get_or_insert_with(|| {
                self.number_last = RequestNumber(self.number_last.0 + 1);
                self.receipts.on_first_attempt(set, self.number_last);
                Origin {
                    session: self.settings.session,
                    number: self.number_last,
                    answered_below: self.number_last,
                    base: self.bases.get(usize::from(set.0)).copied().unwrap_or_default(),
                }
            });
            origin.answered_below = self.receipts.confirm(set);
        }
        self.attempt_last = AttemptId(self.attempt_last.0 + 1);
        let view = self.routes.view();
        call.opened(self.attempt_last, peer, link, |member| view.is_dead(member));
        self.attempts.insert(self.attempt_last.0, slot);
        host.send(link, self.attempt_last, &call.request);
        self.timers.start_wait(id, call, due);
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
        let is_first = matches!(dial, Some(DialState::Dialling { failures: 0 }));
        self.routes.set_dial(peer, worker, DialState::Up { link });
        for id in self.calls_where(|phase| phase == CallPhase::Dialling { peer, worker }) {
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
            Some(DialState::Dialling { failures }) => failures,
            // This session has no dial in progress.
            None | Some(DialState::Up { .. } | DialState::Failed { .. }) => return,
        };
        let until = now + self.backoff(failures);
        let failures = failures.saturating_add(1);
        self.routes.set_dial(peer, worker, DialState::Failed { until, failures });
        for id in self.calls_where(|phase| phase == CallPhase::Dialling { peer, worker }) {
            self.enter(id, CallPhase::BackingOff { from: Some(peer) });
            self.set_timer(id, until);
        }
        self.request_view();
    }

    /// Fails the unsent calls. A call that was sent still waits for its reply, or for its link to
    /// close.
    pub(super) fn on_revoked(&mut self, host: &mut impl SessionHost) {
        for id in self.calls_where(|phase| !matches!(phase, CallPhase::Sent { .. })) {
            self.refuse(id, Refusal::CertificateRevoked, host);
        }
    }

    pub(super) fn on_link_down(&mut self, now: Time, link: LinkId, host: &mut impl SessionHost) {
        if let Some((peer, worker)) = self.routes.dialled_by(link) {
            let until = now + self.backoff(0);
            self.routes.set_dial(peer, worker, DialState::Failed { until, failures: 1 });
        }
        self.drop_orphaned_attempts(|_, on| on == link);
        let mut unsent = Vec::new();
        for id in self.calls.ids_where(|call| call.open_on(link).is_some()) {
            let call = self.calls.get_mut(id).expect("it was just found");
            let Some(lost) = call.lose(link) else { continue };
            self.attempts.remove(lost.0);
            if call.phase == (CallPhase::Sent { attempt: lost }) {
                unsent.push(id);
            }
        }
        if !unsent.is_empty() {
            self.request_view();
        }
        for id in unsent {
            self.dispatch(now, id, host);
        }
    }

    pub(super) fn on_view(&mut self, now: Time, view: Rc<View>, host: &mut impl SessionHost) {
        // While many calls wait, most views are unchanged. Such a view reroutes no call, but the
        // calls without a primary must request another view.
        let known = self.routes.knows(&view);
        let changed = self.routes.learn(view);
        if changed {
            self.refresh.attempts = 0;
        }
        self.refuse_lost(host);
        let waiting = self.calls_where(|phase| match phase {
            CallPhase::NoPrimary => true,
            CallPhase::Dialling { .. } | CallPhase::Sent { .. } => !known,
            CallPhase::BackingOff { from } => from.is_some() && changed,
        });
        self.reroute(now, waiting, host);
    }

    /// Reroutes the calls of a key set whose configuration has changed.
    pub(super) fn reroute_set(&mut self, now: Time, set: KeySet, host: &mut impl SessionHost) {
        let partitioner = self.routes.spread();
        let waiting = self.calls.ids_where(|call| {
            call.key_set(partitioner) == Some(set)
                && !matches!(call.phase, CallPhase::BackingOff { from: None })
        });
        self.reroute(now, waiting, host);
    }

    /// Dispatches the calls whose route has changed. The others keep their phase and timer.
    fn reroute(&mut self, now: Time, ids: Vec<CallId>, host: &mut impl SessionHost) {
        for id in ids {
            let Some(call) = self.calls.get(id) else { continue };
            let target = call.key_set(self.routes.spread()).and_then(|set| self.routes.target(set));
            let primary = target.map(|it| it.peer);
            let stays = match call.phase {
                CallPhase::NoPrimary => false,
                CallPhase::Dialling { peer, worker } => {
                    target.map(|it| (it.peer, it.worker)) == Some((peer, worker))
                }
                CallPhase::Sent { attempt } => {
                    let sent = call.open.iter().find(|it| it.id == attempt);
                    // While there is no primary, the old primary may still reply.
                    primary.is_none() || primary == sent.map(|it| it.member)
                }
                CallPhase::BackingOff { from } => primary.is_none() || primary == from,
            };
            if !stays {
                self.dispatch(now, id, host);
            }
        }
    }

    fn calls_where(&self, wanted: impl Fn(CallPhase) -> bool) -> Vec<CallId> {
        self.calls.ids_where(|call| wanted(call.phase))
    }

    /// Refuses the calls to lost key sets, because no server remains to refuse them.
    fn refuse_lost(&mut self, host: &mut impl SessionHost) {
        let (partitioner, view) = (self.routes.spread(), self.routes.view());
        if view.sets.iter().all(|entry| entry.state != SetState::Lost) {
            return;
        }
        let lost = |set| view.set(set).is_some_and(|it| it.state == SetState::Lost);
        for id in self.calls.ids_where(|call| call.key_set(partitioner).is_some_and(lost)) {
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

    pub(super) fn request_view(&mut self) {
        self.refresh.wanted = true;
    }

    pub(super) fn refresh_view_if_due(&mut self, now: Time, host: &mut impl SessionHost) {
        if !self.refresh.wanted || self.refresh.due > now {
            return;
        }
        // Reset the backoff after an idle period.
        if now.since(self.refresh.due) > self.settings.backoff_max {
            self.refresh.attempts = 0;
        }
        self.refresh.wanted = false;
        self.refresh.due = now + self.backoff(self.refresh.attempts);
        self.refresh.attempts = self.refresh.attempts.saturating_add(1);
        host.fetch_view();
    }
}
