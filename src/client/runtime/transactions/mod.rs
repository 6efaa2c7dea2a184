//! The transactions of one session, whose coordinators run inside the event loop.
//!
//! ```text
//!   Transact --> [queued] --> Coordinator --next_call--> SessionMachine
//!                               |    ^-----on_completed--------+
//!                               +--> the application's reply channel
//! ```
//!
//! A coordinator outlives the application's future, so cancelling a transaction aborts its intents.
//! Its resolutions are sent in the turn in which it completes, before any request that the
//! application makes in response.
//!
//! A transaction counts as one operation against `outstanding_max`, however many calls it makes.
//! `CALLS_MAX` bounds those calls instead. A transaction that does not fit is queued before it
//! takes any lock, so the queue cannot cause a deadlock.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use slab::Slab;
use tandem_protocol::Machine;
use tandem_protocol::message::{Command, TransactionNonce};
use tandem_protocol::time::Time;
use tandem_protocol::types::SessionId;
use tandem_session::coordinator::{
    Coordinator, CoordinatorCall, CoordinatorEffect, CoordinatorInput, TransactionOutcome,
};
use tandem_session::session::{SessionCallOutcome, SessionSettings};
use tokio::sync::oneshot;

use super::pending_replies::ReplyTo;

/// The calls that the transactions of a session may have in flight. One transaction always fits.
const CALLS_MAX: usize = 16_384;

/// A call that a coordinator asks the session to make.
pub(crate) struct TransactionCall {
    pub(crate) command: Command,
    pub(crate) deadline: Time,
    pub(crate) reply_to: ReplyTo,
}

/// The index of a transaction in `SessionTransactions`. It stays valid while a call is in flight.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub(crate) struct TransactionIndex(usize);

/// A transaction whose coordinator has not finished.
struct ActiveTransaction {
    coordinator: Coordinator,
    /// `None` once the outcome was reported.
    reply: Option<oneshot::Sender<TransactionOutcome>>,
    /// An upper bound on its key sets, and so on its calls in flight.
    key_sets: usize,
    is_queued: bool,
    /// Its entry in `timers`: the end of a backoff, or the deadline while it is queued.
    timer: Option<Time>,
}

/// See the module documentation.
pub(crate) struct SessionTransactions {
    session: SessionId,
    outstanding_max: usize,
    nonces: u64,
    active: Slab<ActiveTransaction>,
    queued: VecDeque<TransactionIndex>,
    timers: BTreeSet<(Time, TransactionIndex)>,
    unsent: VecDeque<TransactionCall>,
    /// The transactions whose commits should be withdrawn.
    withdrawals: BTreeSet<TransactionIndex>,
    /// The transactions whose outcome has not been reported.
    unreported: usize,
    /// The calls that are unsent or in flight, including resolutions.
    calls: usize,
    /// The key sets of the started transactions, plus the resolutions in flight.
    reserved_calls: usize,
    /// `next_call` may have work, or `session_calls_max` may have changed.
    has_changed: bool,
    /// A reusable buffer.
    effects: Vec<CoordinatorEffect>,
}

impl SessionTransactions {
    pub(crate) fn new(settings: &SessionSettings) -> SessionTransactions {
        SessionTransactions {
            session: settings.session,
            outstanding_max: settings.outstanding_max,
            nonces: 0,
            active: Slab::new(),
            queued: VecDeque::new(),
            timers: BTreeSet::new(),
            unsent: VecDeque::new(),
            withdrawals: BTreeSet::new(),
            unreported: 0,
            calls: 0,
            reserved_calls: 0,
            has_changed: false,
            effects: Vec::new(),
        }
    }

    /// Returns a new nonce. It authorizes resolutions, so it must not reveal the next one: it is a
    /// hash of the session's random ID and a counter.
    pub(crate) fn next_nonce(&mut self) -> TransactionNonce {
        let mut draw = || {
            self.nonces += 1;
            let mut hasher = DefaultHasher::new();
            (self.session, self.nonces).hash(&mut hasher);
            u128::from(hasher.finish())
        };
        TransactionNonce(draw() << 64 | draw())
    }

    /// The session's configured limit.
    pub(crate) fn outstanding_max(&self) -> usize {
        self.outstanding_max
    }

    /// The number of calls at which the session has `outstanding_max` operations in flight.
    pub(crate) fn session_calls_max(&self) -> usize {
        self.outstanding_max.saturating_add(self.calls).saturating_sub(self.unreported)
    }

    /// Whether all coordinators have finished, and all resolutions are answered.
    pub(crate) fn is_idle(&self) -> bool {
        self.active.is_empty() && self.calls == 0
    }

    #[inline]
    pub(crate) fn has_changed(&self) -> bool {
        self.has_changed
    }

    #[inline]
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.timers.first().map(|&(due, _)| due)
    }

    /// Adds a transaction on at most `key_sets` key sets. It starts in `next_call`.
    pub(crate) fn add(
        &mut self,
        coordinator: Coordinator,
        key_sets: usize,
        deadline: Time,
        reply: oneshot::Sender<TransactionOutcome>,
    ) {
        let (reply, timer) = (Some(reply), Some(deadline));
        let transaction =
            ActiveTransaction { coordinator, reply, key_sets, is_queued: true, timer };
        let index = TransactionIndex(self.active.insert(transaction));
        self.queued.push_back(index);
        self.timers.insert((deadline, index));
        self.unreported += 1;
        self.has_changed = true;
    }

    /// Returns the next call that the session must make.
    pub(crate) fn next_call(&mut self, now: Time) -> Option<TransactionCall> {
        while self.unsent.is_empty()
            && let Some(&index) = self.queued.front()
        {
            let transaction = &mut self.active[index.0];
            if self.reserved_calls > 0 && self.reserved_calls + transaction.key_sets > CALLS_MAX {
                break;
            }
            self.queued.pop_front();
            self.reserved_calls += transaction.key_sets;
            transaction.is_queued = false;
            self.feed(now, index, CoordinatorInput::Tick);
        }
        self.has_changed = !self.unsent.is_empty();
        self.unsent.pop_front()
    }

    /// See `Coordinator::wants_withdrawal`.
    pub(crate) fn take_withdrawals(&mut self) -> BTreeSet<TransactionIndex> {
        std::mem::take(&mut self.withdrawals)
    }

    pub(crate) fn on_completed(
        &mut self,
        now: Time,
        index: TransactionIndex,
        call: CoordinatorCall,
        outcome: SessionCallOutcome,
    ) {
        self.calls -= 1;
        self.feed(now, index, CoordinatorInput::Completed { call, outcome });
    }

    /// A resolution has completed. If it has failed, recovery resolves the intent (rule 39).
    pub(crate) fn on_resolved(&mut self) {
        self.calls -= 1;
        self.reserved_calls -= 1;
        self.has_changed = true;
    }

    pub(crate) fn on_time(&mut self, now: Time) {
        while let Some(&(due, index)) = self.timers.first()
            && due <= now
        {
            let is_queued = self.active[index.0].is_queued;
            let input = if is_queued { CoordinatorInput::Cancel } else { CoordinatorInput::Tick };
            self.feed(now, index, input);
        }
    }

    /// Whether the application still waits for the transaction. If not, its calls are not retried.
    pub(crate) fn is_wanted(&self, index: TransactionIndex) -> bool {
        self.active[index.0].reply.as_ref().is_some_and(|it| !it.is_closed())
    }

    /// Aborts the transactions whose futures were dropped, unless they are already committing.
    pub(crate) fn cancel_dropped(&mut self, now: Time) {
        self.cancel(now, |reply| reply.is_closed());
    }

    /// Like `cancel_dropped` for all transactions, whose futures report a closed client.
    pub(crate) fn cancel_all(&mut self, now: Time) {
        self.cancel(now, |_| true);
    }

    fn cancel(
        &mut self,
        now: Time,
        is_cancelled: fn(&oneshot::Sender<TransactionOutcome>) -> bool,
    ) {
        let cancelled = self.active.iter_mut().filter_map(|(index, transaction)| {
            transaction.reply.take_if(|it| is_cancelled(it)).map(|_| TransactionIndex(index))
        });
        for index in cancelled.collect::<Vec<_>>() {
            self.unreported -= 1;
            self.feed(now, index, CoordinatorInput::Cancel);
        }
    }

    /// Passes an input to a coordinator, and performs its effects.
    fn feed(&mut self, now: Time, index: TransactionIndex, input: CoordinatorInput) {
        self.has_changed = true;
        let transaction = &mut self.active[index.0];
        transaction.coordinator.handle(now, input, &mut self.effects);
        for effect in self.effects.drain(..) {
            let (command, deadline, reply_to) = match effect {
                CoordinatorEffect::Submit { call, command, deadline } => {
                    (command, deadline, ReplyTo::Coordinator { transaction: index, call })
                }
                CoordinatorEffect::Resolve { command, deadline } => {
                    self.reserved_calls += 1;
                    (command, deadline, ReplyTo::Resolution)
                }
                CoordinatorEffect::Complete(outcome) => {
                    if let Some(reply) = transaction.reply.take() {
                        self.unreported -= 1;
                        // The caller may have dropped its future.
                        let _ = reply.send(outcome);
                    }
                    continue;
                }
            };
            self.calls += 1;
            self.unsent.push_back(TransactionCall { command, deadline, reply_to });
        }
        if transaction.coordinator.wants_withdrawal() {
            self.withdrawals.insert(index);
        } else {
            self.withdrawals.remove(&index);
        }
        let due = transaction.coordinator.deadline();
        if let Some(old) = std::mem::replace(&mut transaction.timer, due) {
            self.timers.remove(&(old, index));
        }
        self.timers.extend(due.map(|due| (due, index)));
        if transaction.coordinator.is_finished() {
            let finished = self.active.remove(index.0);
            if finished.is_queued {
                self.queued.retain(|it| *it != index);
            } else {
                self.reserved_calls -= finished.key_sets;
            }
        }
    }
}

#[cfg(test)]
mod tests;
