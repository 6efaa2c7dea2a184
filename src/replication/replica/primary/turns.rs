//! `GetForUpdate`: contending optimistic transactions take turns to read a key (rule 37).
//!
//! Of the transactions that read the same revision of a key, only one can commit, and the client
//! that has just committed has a head start. Serving one read per commit makes retries succeed in
//! FIFO order. First attempts yield to them with `Requirement::Uncontended`, and unconditional
//! writes wait in the same queue. This is only scheduling: a failover forgets all turns.
//!
//! Turns serve format 2 and the clients of released versions. Format 3 has `reservations`.

use std::collections::BTreeMap;

use tandem_protocol::message::{Batch, Command, Only, Outcome, Requirement, StepAction};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::Key;

use super::requests::{ParkedRequests, QueuedRequest};
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

/// A turn ends after this time if its holder does not commit, or read pages of the key.
const TURN_TIMEOUT: Span = Span::from_millis(100);

/// Reading pages prolongs a turn up to this length, so that a large collection can be read.
const TURN_LENGTH_MAX: Span = Span::from_millis(3_000);

/// The keys on which a reader has the turn, and the requests that wait for their end.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct KeyTurns {
    current: BTreeMap<Key, KeyTurn>,
    /// The keys whose turns are over, and are still to be passed on.
    ended: Vec<Key>,
    pub waiters: ParkedRequests<Key>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct KeyTurn {
    started: Time,
    until: Time,
    has_ended: bool,
}

impl KeyTurns {
    pub fn is_taken(&self, key: &Key) -> bool {
        self.current.contains_key(key)
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.current.is_empty()
    }

    /// Ends the turns of a batch that validates its reads, whether it will succeed or not.
    #[inline]
    pub fn on_batch(&mut self, now: Time, batch: &Batch) {
        if self.current.is_empty() {
            return;
        }
        let reads_pages = batch.steps.iter().any(|it| matches!(it.action, StepAction::Pages(_)));
        for condition in
            batch.conditions.iter().filter(|it| matches!(it.requires, Requirement::Key(_)))
        {
            match self.current.get_mut(&condition.key) {
                Some(turn) if reads_pages => {
                    turn.until = (now + TURN_TIMEOUT).min(turn.started + TURN_LENGTH_MAX);
                }
                Some(turn) if !turn.has_ended => {
                    turn.has_ended = true;
                    self.ended.push(condition.key.clone());
                }
                Some(_) | None => {}
            }
        }
    }

    pub fn expire(&mut self, now: Time) {
        for (key, turn) in
            self.current.iter_mut().filter(|(_, it)| it.until <= now && !it.has_ended)
        {
            turn.has_ended = true;
            self.ended.push(key.clone());
        }
    }

    /// A key with a turn that `command` writes without having read it.
    fn awaited_by(&self, command: &Command) -> Option<Key> {
        let key = match command {
            // A commit must not wait for a second turn, because its own would not end.
            Command::Batch(it) if it.batch.conditions.iter().any(|it| self.is_taken(&it.key)) => {
                None
            }
            Command::Batch(it) => it
                .batch
                .steps
                .iter()
                .find(|it| it.is_write() && self.is_taken(&it.key))
                .map(|it| &it.key),
            Command::Update(it) if matches!(it.update.only, Only::Revision(_)) => None,
            Command::Put { .. }
            | Command::PutWithTtl { .. }
            | Command::Delete { .. }
            | Command::Incr { .. }
            | Command::Update(_) => command.key().filter(|key| self.is_taken(key)),
            _ => None,
        };
        key.cloned()
    }

    /// Gives a `GetForUpdate` the turn and returns its read, or has it wait for the turn.
    pub fn take(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
    ) -> Option<QueuedRequest> {
        let Command::GetForUpdate { key } = &queued.request.command else { return None };
        // The key may be a slice of a large network buffer.
        let key = Key::copy_from_slice(key);
        if self.is_taken(&key) {
            self.waiters.push(ctx, key, queued);
            return None;
        }
        if self.current.len() < ctx.limits.queue_requests_max {
            let turn =
                KeyTurn { started: ctx.now, until: ctx.now + TURN_TIMEOUT, has_ended: false };
            self.current.insert(key.clone(), turn);
        }
        queued.request.command = Command::GetWithTtl { key };
        Some(queued)
    }

    /// Returns a read that reserves keys unless it must wait for a turn to end.
    pub fn admit_reservation(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) -> Option<QueuedRequest> {
        let mut keys = queued.batch().into_iter().flat_map(|command| command.batch.keys());
        let taken = keys.find(|key| self.is_taken(key)).cloned();
        drop(keys);
        let Some(key) = taken else { return Some(queued) };
        self.waiters.push(ctx, key, queued);
        None
    }

    /// Returns a write unless it must wait for a turn to end.
    pub fn admit_write(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) -> Option<QueuedRequest> {
        let Some(key) = self.awaited_by(&queued.request.command) else { return Some(queued) };
        if queued.may_wait() {
            self.waiters.push(ctx, key, queued);
        } else {
            state.reply_executed(ctx, queued.handle, Outcome::LockConflict);
        }
        None
    }

    /// Removes a turn that has ended, and returns its key.
    #[inline]
    pub fn pop_ended(&mut self) -> Option<Key> {
        let key = self.ended.pop()?;
        self.current.remove(&key);
        Some(key)
    }
}
