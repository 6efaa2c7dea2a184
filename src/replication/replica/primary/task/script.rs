//! The tasks of scripts, whose steps and keys arrive while they hold their latches (rule 68).

use tandem_protocol::message::ToExecutor;
use tandem_protocol::time::Time;
use tandem_protocol::types::Key;

use super::{KeyLocks, Task, TaskRows, Tasks, Ticket};
use crate::effect::{ScriptRun, WorkerEffect};
use crate::replica::ReplicaContext;

/// The state of a script between two messages of its executor.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct ScriptProgress {
    pub run: ScriptRun,
    /// The script is declined if it still runs at this time.
    pub deadline: Time,
    /// All steps so far have been answered.
    pub awaits_executor: bool,
    /// The size of all steps so far.
    pub bytes: usize,
    /// The number of the current one among the transactions that share the commit.
    pub transaction: u32,
    /// The rows or the time have changed since the rows were checked for expiry.
    pub may_have_expired: bool,
}

impl ScriptProgress {
    pub fn cancel(&self, ctx: &mut ReplicaContext<'_>) {
        ctx.effect(WorkerEffect::ToExecutor { run: self.run, message: ToExecutor::Cancel });
    }
}

impl Task {
    pub fn script(&self) -> Option<&ScriptProgress> {
        self.progress.as_ref()?.script.as_deref()
    }

    /// Frees the executor of a task that ends, if it has one.
    pub fn cancel_script(&self, ctx: &mut ReplicaContext<'_>) {
        self.script().into_iter().for_each(|script| script.cancel(ctx));
    }
}

impl Tasks {
    /// The scripts that have an executor.
    pub fn scripts(&self) -> impl Iterator<Item = &ScriptProgress> {
        self.loading.values().filter_map(|loading| loading.task.script())
    }

    /// Whether `run` still exists, and waits for a message from its executor.
    pub fn awaits_executor(&self, run: ScriptRun) -> bool {
        let script = self.loading.get(&Ticket(run.ticket)).and_then(|it| it.task.script());
        script.is_some_and(|script| script.run == run && script.awaits_executor)
    }

    /// Whether a running task can latch a further key. It goes before the tasks that wait for the
    /// key, because they may be waiting for its other keys.
    pub fn can_latch(&self, key: &Key, is_exclusive: bool, locks: Option<&KeyLocks>) -> bool {
        !self.latches.excludes(key, is_exclusive)
            && locks.is_none_or(|locks| !locks.excludes(key, is_exclusive))
    }

    /// Adds rows to a task that has no read in flight, and latches their keys.
    pub fn latch_more(&mut self, ticket: Ticket, rows: TaskRows) {
        for row in rows.as_slice() {
            self.latches.acquire(&row.key, row.access.is_exclusive);
        }
        let loading = self.loading.get_mut(&ticket).expect("the task holds latches");
        loading.task.rows.insert(rows);
        loading.next_row = 0;
    }
}
