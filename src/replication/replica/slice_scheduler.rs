//! Shares a worker's time among the batches that need more than one slice of work (rule 48).
//!
//! ```text
//!   request: |slice|   tick: |slice of A|   request, beacon...   tick: |slice of B|   ...
//! ```
//!
//! Each input has one slice, together with the store reads that complete after it. A batch that
//! finds the slice used up keeps its latches, and queues for a turn in one of the next ticks.
//!
//! Invariant: no step, part of an operation or store read of a batch starts in a used-up slice.

use std::collections::VecDeque;

use tandem_protocol::collections::WorkSlice;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Expiry, KeySet, Origin, RequestHandle};

use super::{Replica, ReplicaContext, ReplicaRole};

/// The long batches that take turns. Each holds decoded pages, so the others wait.
const LONG_BATCHES_MAX: usize = 4;

/// The slice scheduler of one worker.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct SliceScheduler {
    pub current: WorkSlice,
    /// In round-robin order.
    turns: VecDeque<SliceTurn>,
    long_turns: usize,
    /// The long batches beyond `LONG_BATCHES_MAX`, in FIFO order.
    postponed: VecDeque<SliceTurn>,
}

/// A batch that waits for a slice. Its primary ignores the turn if the batch is gone.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct SliceTurn {
    pub set: KeySet,
    pub ticket: u64,
    /// The batch has had many turns already.
    pub is_long: bool,
}

/// A write whose evaluation has started, and is not finished.
#[derive(Clone, Copy, Debug)]
pub struct SuspendedWrite {
    pub handle: RequestHandle,
    pub origin: Origin,
    /// The time of the TTL clock that all of its steps see.
    pub clock: Expiry,
}

impl SliceScheduler {
    #[inline]
    pub fn start_slice(&mut self, size: u64) {
        let size = if planted(Mutant::SliceUnbounded) { u64::MAX } else { size };
        self.current = WorkSlice::new(size);
    }

    #[inline]
    pub fn has_turns(&self) -> bool {
        !(self.turns.is_empty() && self.postponed.is_empty())
    }

    pub fn enqueue(&mut self, turn: SliceTurn) {
        if turn.is_long && self.long_turns >= LONG_BATCHES_MAX {
            self.postponed.push_back(turn);
        } else {
            self.long_turns += usize::from(turn.is_long);
            self.turns.push_back(turn);
        }
    }

    /// Gives the places of finished long batches to postponed ones. This precedes the turns of a
    /// tick, because a batch that reads pages queues again only after the tick.
    pub fn admit_postponed(&mut self) {
        while self.long_turns < LONG_BATCHES_MAX
            && let Some(turn) = self.postponed.pop_front()
        {
            self.enqueue(turn);
        }
    }

    /// The next turn, unless the slice is used up.
    pub fn next_turn(&mut self) -> Option<SliceTurn> {
        let turn = self.turns.pop_front_if(|_| !self.current.is_used_up())?;
        self.long_turns -= usize::from(turn.is_long);
        Some(turn)
    }
}

impl Replica {
    /// Continues a batch, when the `SliceScheduler` selects it.
    pub(crate) fn on_slice_turn(&mut self, ctx: &mut ReplicaContext<'_>, turn: SliceTurn) {
        if let ReplicaRole::Primary(primary) = &mut self.role {
            primary.on_slice_turn(&mut self.state, ctx, turn);
        }
    }

    /// For the simulator, which checks the deadlines that these writes store.
    pub fn suspended_writes(&self) -> impl Iterator<Item = SuspendedWrite> {
        self.role.as_primary().into_iter().flat_map(|primary| primary.suspended_writes())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: only a few long batches run at a time, and a short batch does not wait for the others.
    //! Method: batches that queue again after each turn.

    use super::*;

    #[test]
    fn long_batches_beyond_the_limit_wait_for_a_place() {
        let mut scheduler = SliceScheduler::default();
        let turn = |ticket| SliceTurn { set: KeySet(0), ticket, is_long: ticket < 9 };
        (0..10).for_each(|ticket| scheduler.enqueue(turn(ticket)));
        let mut tick = |is_finished: bool| {
            scheduler.start_slice(1);
            scheduler.admit_postponed();
            let turn = scheduler.next_turn().expect("batches are waiting");
            scheduler.current.spend(1);
            assert_eq!(scheduler.next_turn(), None);
            if !is_finished {
                scheduler.enqueue(turn);
            }
            turn.ticket
        };
        assert_eq!([false; 6].map(&mut tick), [0, 1, 2, 3, 9, 0]);
        assert_eq!([true; 6].map(&mut tick), [1, 2, 3, 9, 0, 4]);
    }
}
