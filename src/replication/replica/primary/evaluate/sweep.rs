//! Frees the space that the removal of a large range has left in a sorted set (rule 53). Otherwise
//! a full namespace would stay full, because it refuses the writes that sweep.

use tandem_protocol::collections::sorted_set::SortedSetOperation;
use tandem_protocol::collections::{Operation, Stop};

use super::Mutation;
use super::collection::await_pages;
use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::primary::task::{BatchProgress, Job, KeyUpkeep, Task, TaskRows};
use crate::replica::state::ReplicaState;

impl Primary {
    /// One step. Its commit brings the key back if there is more to do. `suspended` has the pages
    /// that an earlier call has asked for.
    pub(super) fn sweep_index(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        mut rows: TaskRows,
        suspended: Option<Box<BatchProgress>>,
    ) {
        let (row, start) = (rows.at(0), self.batch_start(state, ctx));
        let key = row.key.clone();
        let mut progress = suspended.map_or_else(|| BatchProgress::starting_at(start), |it| *it);
        if self.requests.reservations.is_reserved(&key) || progress.start.is_outdated(&start, false)
        {
            self.expiry.note_sweep(&key);
            return self.schedule_expiry(state, ctx);
        }
        let sweep = Operation::SortedSet(SortedSetOperation::Sweep);
        match self.evaluator(state, ctx).run_upkeep(&sweep, row, &progress) {
            Ok(Some(change)) => row.change_collection(change),
            Err(Stop::MissingPages(id, pages)) => {
                await_pages(id, pages, &mut progress);
                let task = Task::suspended(Job::Upkeep(KeyUpkeep::SweepIndex, key), rows, progress);
                let ticket = self.requests.tasks.latch(task, 1);
                return self.continue_task(state, ctx, ticket);
            }
            // The key has changed meanwhile, or is corrupt.
            Ok(None) | Err(_) => return,
        }
        let changes = rows.changes();
        if self.evaluator(state, ctx).check_size(&changes, 0).is_ok() {
            self.append(state, ctx, Mutation::of_rows(changes, None), None);
        }
    }
}
