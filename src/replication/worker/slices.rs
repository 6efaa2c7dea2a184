//! Gives each input a slice of work for batches, and continues the suspended batches (rule 48).

use tandem_protocol::time::Time;

use super::Worker;
use crate::effect::{WorkerEffect, WorkerInput};

impl Worker {
    /// The work that batches have done in the current slice.
    #[must_use]
    pub fn slice_work(&self) -> u64 {
        self.pending.slices.current.used
    }

    /// A store read continues the slice, because a driver handles the reads that complete at once
    /// before any other input.
    #[inline]
    pub(super) fn start_slice(&mut self, input: &WorkerInput) {
        if !matches!(input, WorkerInput::ReadDone { .. }) {
            self.pending.slices.start_slice(self.limits.slice_work_max);
        }
    }

    /// This comes first in a tick, so that new batches cannot take all of its slice.
    pub(super) fn run_slice_turns(&mut self, now: Time, effects: &mut Vec<WorkerEffect>) {
        self.pending.slices.admit_postponed();
        while let Some(turn) = self.pending.slices.next_turn() {
            self.with_replica(turn.set, now, effects, |it, ctx| it.on_slice_turn(ctx, turn));
        }
    }
}
