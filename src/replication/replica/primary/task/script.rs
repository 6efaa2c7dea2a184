//! The tasks of scripts, whose steps and keys arrive while they hold their latches (rule 68).

use tandem_protocol::collections::CollectionId;
use tandem_protocol::message::{CopiedRow, KeyCopy, StepBoundary, ToExecutor};
use tandem_protocol::row::Expiration;
use tandem_protocol::time::Time;
use tandem_protocol::types::Key;

use super::{KeyLocks, Task, TaskRow, TaskRows, Tasks, Ticket};
use crate::effect::{ScriptRun, WorkerEffect};
use crate::replica::ReplicaContext;

/// The most bytes of one key's copy, and of the copies in one message.
const COPY_BYTES_MAX: usize = 4 << 10;
const COPIES_BYTES_MAX: usize = 16 << 10;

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
    /// The undeclared keys that it has just added, whose fields may have expired too.
    pub added_keys: Vec<Key>,
    /// For each step, what precedes it. It is cleared when the step starts.
    pub boundaries: Vec<StepBoundary>,
    /// The keys that the latest steps were the first to use, until their rows are loaded.
    pub new_keys: Vec<Key>,
    /// The copies of those keys, for the answer to the steps.
    pub copies: Vec<KeyCopy>,
}

impl ScriptProgress {
    pub fn cancel(&self, ctx: &mut ReplicaContext<'_>) {
        ctx.effect(WorkerEffect::ToExecutor { run: self.run, message: ToExecutor::Cancel });
    }
}

/// Copies those of `rows` on which an executor can predict results without pages or a clock.
pub fn copy_rows<'r>(rows: impl Iterator<Item = &'r TaskRow>) -> Vec<KeyCopy> {
    let bytes = |row: &TaskRow| row.key.len() + row.length().unwrap_or(0);
    let is_simple = |row: &&TaskRow| {
        let header = row.state.as_ref().filter(|state| state.kind.is_collection());
        bytes(row) <= COPY_BYTES_MAX
            && row.expiration() == Expiration::Never
            && header.is_none_or(|header| CollectionId::of(&header.value).is_none())
    };
    let mut total = 0;
    let fitting = rows.filter(is_simple).take_while(|row| {
        total += bytes(row);
        total <= COPIES_BYTES_MAX
    });
    let copy = |row: &TaskRow| KeyCopy {
        key: row.key.clone(),
        row: row.view().map(|view| CopiedRow {
            kind: view.kind,
            value: view.value.clone(),
            revision: view.revision,
        }),
    };
    fitting.map(copy).collect()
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
