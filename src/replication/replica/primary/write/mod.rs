//! The write path at the primary, up to the log entry (rule 1).
//!
//! ```text
//!   deduplicate --> wait for latches --> read the current values --> evaluate --> log entry
//!                          |                                            +-------> no change
//!                          +--- plain put ------------------------------------> log entry
//! ```
//!
//! A write is evaluated against the committed state and the window. Its entry carries the resulting
//! change, so followers never evaluate anything.

mod evaluate;
mod primary_ack;
mod transaction;
mod ttl;

pub use evaluate::UnchangedOutcome;
pub use transaction::PendingTransaction;

use std::collections::VecDeque;
use std::rc::Rc;

use tandem_protocol::message::{AckLevel, Command, Refusal, Reply, Request};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::types::{
    Change, Key, Op, Origin, ReplicationLogEntry, RequestHandle, ServerId, Written,
};

use self::evaluate::{Mutation, NoLogEntryReason, WriteEvaluator};
use self::ttl::{check_ttl_allowed, put};
use super::Primary;
use super::requests::{PendingStoreRead, QueuedRequest};
use crate::dedup::DedupLookup;
use crate::effect::StoreRead;
use crate::replica::ReplicaContext;
use crate::replica::state::{ReplicaState, ValueIfPresent};

/// The client of a write, and when it wants its reply.
#[derive(Clone, Copy, Debug)]
struct WriteRequester {
    handle: RequestHandle,
    origin: Option<Origin>,
    ack_level: AckLevel,
}

impl WriteRequester {
    fn of(queued: &QueuedRequest) -> WriteRequester {
        let Request { origin, ack_level, .. } = queued.request;
        WriteRequester { handle: queued.handle, origin, ack_level }
    }
}

impl Primary {
    /// Starts an admitted write, unless it is a retry (rule 14).
    pub(super) fn start_write(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let handle = queued.handle;
        if state.is_below_write_floor(ctx.limits) {
            let (copies, floor) = (state.member_count() as u16, ctx.limits.min_write_copies);
            return ctx.refuse(handle, Refusal::BelowWriteFloor { copies, floor });
        }
        let Some(origin) = queued.request.origin else {
            return ctx.refuse(handle, Refusal::Malformed);
        };
        let first_attempt = self.requests.uncommitted.find(&origin);
        if let Some(op) = first_attempt.filter(|_| !planted(Mutant::RetryTwice)) {
            return self.requests.queue.await_commit(op, handle);
        }
        match state.dedup.look_up(&origin, state.loss_epoch()) {
            DedupLookup::New => self.execute_write(state, ctx, queued),
            DedupLookup::Done(position, written) => {
                ctx.reply(handle, Reply::committed(position, written))
            }
            DedupLookup::Forgotten => {
                ctx.reply(handle, Reply::Forgotten { position: state.position() })
            }
            DedupLookup::NoBase => {
                ctx.refuse(handle, Refusal::BaseNeeded { base: state.position().revision() })
            }
        }
    }

    fn execute_write(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut queued: QueuedRequest,
    ) {
        if queued.request.ack_level == AckLevel::Primary
            && let Err(refusal) = self.apply_key_rule(state, ctx, &mut queued.request)
        {
            return ctx.refuse(queued.handle, refusal);
        }
        let command = &queued.request.command;
        if matches!(command, Command::Transaction { .. }) {
            return self.start_transaction(state, ctx, queued);
        }
        let (Some(key), ttl_ms) = (command.key(), command.ttl_ms()) else { return };
        if self.requests.latches.is_latched(key) {
            let key = key.clone();
            return self.requests.latches.wait(ctx, &key, queued);
        }
        if ttl_ms.is_some()
            && let Err(refusal) = check_ttl_allowed(state, ctx, key)
        {
            return ctx.refuse(queued.handle, refusal);
        }
        let writer = WriteRequester::of(&queued);
        match queued.request.command {
            // A put needs the current value only if a server is full, to see whether it adds data.
            Command::Put { key, value } | Command::PutWithTtl { key, value, .. }
                if self.full_server(ctx).is_none() =>
            {
                self.append_write(
                    state,
                    ctx,
                    writer,
                    key,
                    put(ctx, value, ttl_ms),
                    Written::Stored,
                );
            }
            _ => self.start_evaluation(state, ctx, queued),
        }
    }

    /// Evaluates a write of one key now if the window has the key, and otherwise reads it first.
    fn start_evaluation(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let Some(key) = queued.request.command.key().cloned() else { return };
        if let Some((op, found)) = state.uncommitted_value(&key) {
            return self.evaluate(state, ctx, queued, &[found], op);
        }
        self.requests.latches.acquire(key.clone());
        let read = PendingStoreRead::Evaluation {
            queued: Box::new(queued),
            started_at: state.log.committed(),
        };
        let token = self.requests.reads.start(ctx, read);
        ctx.effect(StoreRead::Get { set: state.set, token, key });
    }

    /// The store has read the key of a write, as of the op `read_at`.
    pub(super) fn finish_evaluation(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        found: ValueIfPresent,
        read_at: Op,
    ) {
        let Some(key) = queued.request.command.key() else { return };
        let blocked = self.requests.latches.release(key);
        self.evaluate(state, ctx, queued, &[found], read_at);
        self.resume_writes(state, ctx, blocked);
    }

    /// Continues the writes, and the handover, that waited for latches.
    fn resume_writes(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        blocked: VecDeque<QueuedRequest>,
    ) {
        for queued in blocked {
            self.start_write(state, ctx, queued);
        }
        self.try_hand_over(state, ctx);
    }

    /// Evaluates a write on the values that its keys have as of the op `read_at`, and acts on the
    /// outcome.
    fn evaluate(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        values: &[ValueIfPresent],
        read_at: Op,
    ) {
        let evaluator = WriteEvaluator { state, ctx, full_server: self.full_server(ctx) };
        match evaluator.evaluate(&queued.request.command, values) {
            Ok(Mutation { key, change, written }) => {
                self.append_write(state, ctx, WriteRequester::of(&queued), key, change, written);
            }
            Err(NoLogEntryReason::Refused(refusal)) => ctx.refuse(queued.handle, refusal),
            Err(NoLogEntryReason::Unchanged(outcome)) => {
                self.reply_unchanged(state, ctx, queued, outcome, read_at)
            }
        }
    }

    /// A write that changes nothing is a read (rule 2). Its reply waits until the entry that it saw
    /// has committed, and needs valid leases.
    fn reply_unchanged(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        outcome: UnchangedOutcome,
        read_at: Op,
    ) {
        let committed = state.log.committed();
        if read_at > committed && !planted(Mutant::ConditionOnUncommitted) {
            self.requests.queue.await_commit_unchanged(ctx, read_at, queued, outcome);
        } else if self.serves_reads(ctx.now, ctx.timing) {
            ctx.reply(queued.handle, outcome.into_reply(state.position_at(read_at.max(committed))));
        } else {
            self.requests.queue.push(ctx, queued);
        }
    }

    /// Appends a client's write to the log. From here on the write cannot be refused.
    fn append_write(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        writer: WriteRequester,
        key: Key,
        change: Change,
        written: Written,
    ) {
        let (epoch, op) = (state.epoch(), self.next_op(state, ctx));
        let entry = ReplicationLogEntry {
            epoch,
            first_epoch: epoch,
            op,
            origin: writer.origin,
            key,
            change: change.into(),
            written,
        };
        self.requests.uncommitted.insert(&entry);
        if writer.ack_level == AckLevel::Primary
            && state.log.window_ops() < ctx.limits.primary_only_ops_max
        {
            self.requests.primary_acks.push(op, writer.handle);
        } else {
            self.requests.queue.await_commit(op, writer.handle);
        }
        state.log.push(Rc::new(entry));
        state.mark_dirty(ctx);
    }

    /// A server that must store every write and is out of space, if there is one (rule 16).
    fn full_server(&self, ctx: &ReplicaContext<'_>) -> Option<ServerId> {
        if planted(Mutant::FullIgnored) {
            return None;
        }
        if ctx.level >= Some(SpaceLevel::Hard) {
            Some(ctx.me.server)
        } else {
            self.followers.full_server()
        }
    }
}
