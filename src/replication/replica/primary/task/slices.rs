//! The turns of the batches that have used up a slice, and keep their latches (rule 48).
//!
//! A long write was admitted a while ago. It therefore gives way to a handover, and pauses while
//! the log is over its budget.

use tandem_protocol::message::Refusal;
use tandem_protocol::types::KeySet;

use super::loading::LoadingTask;
use super::{Tasks, Ticket};
use crate::replica::{ReplicaContext, SliceTurn, SuspendedWrite};

/// A batch is long once it has had this many turns.
const LONG_TURNS_MIN: u32 = 8;

impl LoadingTask {
    fn is_long(&self) -> bool {
        self.turns >= LONG_TURNS_MIN
    }

    fn is_overdue(&self, ctx: &ReplicaContext<'_>) -> bool {
        self.task.job.request().is_some_and(|it| it.deadline <= ctx.now)
    }

    pub(super) fn await_turn(&mut self, ctx: &mut ReplicaContext<'_>, set: KeySet, ticket: Ticket) {
        self.awaits_turn = true;
        ctx.pending.slices.enqueue(SliceTurn { set, ticket: ticket.0, is_long: self.is_long() });
    }
}

/// What a batch does at its turn.
pub enum SliceDecision {
    Continue,
    Refused,
    Paused,
}

impl Tasks {
    /// Gives a batch its turn. `None` if the batch no longer waits for one.
    pub fn on_slice_turn(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        ticket: Ticket,
        is_handing_over: bool,
    ) -> Option<SliceDecision> {
        let loading = self.loading.get_mut(&ticket).filter(|it| it.awaits_turn)?;
        let must_yield = loading.is_long()
            && loading.task.job.may_append()
            && (is_handing_over || is_log_over_budget(ctx));
        Some(if !must_yield {
            loading.awaits_turn = false;
            loading.turns = loading.turns.saturating_add(1);
            SliceDecision::Continue
        } else if is_handing_over || loading.is_overdue(ctx) {
            let task = self.unlatch(ticket);
            task.cancel_script(ctx);
            if let Some(queued) = task.job.request() {
                ctx.refuse(queued.handle, Refusal::Busy);
            }
            SliceDecision::Refused
        } else {
            self.paused.insert(ticket);
            SliceDecision::Paused
        })
    }

    #[inline]
    pub fn has_paused(&self) -> bool {
        !self.paused.is_empty()
    }

    /// Queues the paused writes that can continue, or must give up.
    pub fn resume_paused(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        set: KeySet,
        is_handing_over: bool,
    ) {
        let has_pause_ended = is_handing_over || !is_log_over_budget(ctx);
        self.paused.retain(|&ticket| {
            let Some(loading) = self.loading.get_mut(&ticket).filter(|it| it.awaits_turn) else {
                return false;
            };
            let is_resumed = has_pause_ended || loading.is_overdue(ctx);
            if is_resumed {
                loading.await_turn(ctx, set, ticket);
            }
            !is_resumed
        });
    }

    pub fn suspended_writes(&self) -> impl Iterator<Item = SuspendedWrite> {
        self.loading.values().filter_map(|LoadingTask { task, .. }| {
            let queued = task.job.request()?;
            let clock = task.progress.as_ref()?.start.clock?;
            let origin = queued.request.origin?;
            Some(SuspendedWrite { handle: queued.handle, origin, clock: clock.time })
        })
    }
}

/// Admission stops below this, so a stream of new writes cannot keep a long write paused.
fn is_log_over_budget(ctx: &ReplicaContext<'_>) -> bool {
    let bytes_max = ctx.limits.worker_window_bytes_max + ctx.policy.sizes.entry_bytes_max();
    ctx.memory.small_writes.max(ctx.memory.large_writes) >= bytes_max
}
