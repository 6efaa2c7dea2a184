//! Deletes the keys of deleted namespaces (rule 84).
//!
//! ```text
//!   keys of namespaces:  | live: skipped | deleted: page, page, page | live: skipped | ...
//! ```
//!
//! Invariant: a stored key of a deleted namespace is ahead of the cursor, or another pass is due.
//! Nothing here is durable, because each new primary starts with a pass.

use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{Row, RowChange};
use tandem_protocol::system::SYSTEM_END;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, KeySet, Op, ReplicationLogEntry};

use super::requests::{PendingStoreRead, PendingStoreReads};
use super::task::{Job, TaskRows};
use crate::effect::{PageLimits, StoreRead};
use crate::replica::ReplicaContext;

/// The delay of the pass for a key that was in use, or was written late.
const RETRY_DELAY: Span = Span::from_millis(1_000);

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct NamespacePurge {
    /// The number of deleted namespaces at the start of the latest pass. It only grows.
    covered: usize,
    /// `None` between passes.
    cursor: Option<Key>,
    retry_at: Option<Time>,
    step: PurgeStep,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
enum PurgeStep {
    #[default]
    Idle,
    Reading,
    Evaluating,
    /// One page at a time is in the log, which leaves room for other writes.
    Committing(Op),
}

fn is_deleted(ctx: &ReplicaContext<'_>, key: &[u8]) -> bool {
    matches!(Keyspace::of(key), Keyspace::Namespace(prefix)
        if ctx.policy.deleted_namespaces.contains(&prefix))
}

impl NamespacePurge {
    #[inline]
    pub fn needs_turn(&self, ctx: &ReplicaContext<'_>) -> bool {
        let is_due = self.covered != ctx.policy.deleted_namespaces.len()
            || self.retry_at.is_some_and(|at| at <= ctx.now);
        self.step == PurgeStep::Idle && (is_due || self.cursor.is_some())
    }

    /// Schedules another pass.
    pub fn repeat(&mut self, ctx: &ReplicaContext<'_>) {
        if !ctx.policy.deleted_namespaces.is_empty() {
            self.retry_at.get_or_insert(ctx.now + RETRY_DELAY);
        }
    }

    /// A write that was admitted before the deletion may commit behind the cursor.
    #[inline]
    pub fn on_committed(&mut self, ctx: &ReplicaContext<'_>, entry: &ReplicationLogEntry) {
        if matches!(self.step, PurgeStep::Committing(op) if op <= entry.op) {
            self.step = PurgeStep::Idle;
        }
        if !ctx.policy.deleted_namespaces.is_empty()
            && entry.changes().any(|change| change.value.is_some() && is_deleted(ctx, change.key))
            && !planted(Mutant::PurgeMissesLateWrite)
        {
            self.repeat(ctx);
        }
    }

    /// Reads the next page, if one is due.
    pub fn take_turn(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        set: KeySet,
        reads: &mut PendingStoreReads,
    ) {
        if !self.needs_turn(ctx) {
            return;
        }
        if self.cursor.is_none() {
            self.covered = ctx.policy.deleted_namespaces.len();
            self.retry_at = None;
        }
        self.step = PurgeStep::Reading;
        let size = PageLimits::new(ctx.limits.index_page_rows_max, ctx.limits.page_bytes_max);
        let size = PageLimits { keys_only: true, ..size };
        let token = reads.start(ctx, PendingStoreRead::NamespaceKeys);
        let (prefix, after) = (Key::from_static(SYSTEM_END), self.cursor.take());
        ctx.effect(StoreRead::Range { set, token, prefix, after, size });
    }

    /// Returns the job that deletes the keys of the page.
    pub fn on_read(
        &mut self,
        ctx: &mut ReplicaContext<'_>,
        rows: &[Row],
        through: Option<Key>,
        is_free: impl Fn(&Key) -> bool,
    ) -> Option<Job> {
        ctx.pending.expiry.charge(ctx.now, rows.len().max(1));
        self.cursor = through.map(|key| match Keyspace::of(&key) {
            // This is the last key of a namespace.
            live @ Keyspace::Namespace(_) if !is_deleted(ctx, &key) => {
                key.max(live.functions_key())
            }
            _ => key,
        });
        let keys = rows.iter().map(|row| row.key.clone()).filter(|key| is_deleted(ctx, key));
        let (free, used): (Vec<Key>, Vec<Key>) = keys.partition(is_free);
        if !used.is_empty() {
            self.repeat(ctx);
        }
        self.step = if free.is_empty() { PurgeStep::Idle } else { PurgeStep::Evaluating };
        (!free.is_empty()).then_some(Job::Purge(free))
    }

    /// The changes of the entry `op`. A key with a lease ends with its lease instead.
    pub fn evaluate(
        &mut self,
        ctx: &ReplicaContext<'_>,
        keys: &[Key],
        rows: &mut TaskRows,
        op: Op,
        is_reserved: impl Fn(&Key) -> bool,
    ) -> Vec<RowChange> {
        for key in keys {
            let row = rows.get(key);
            if is_reserved(key) {
                self.repeat(ctx);
            } else if row.state.is_some() && row.expiration().lease().is_none() {
                row.delete();
            }
        }
        let changes = rows.changes();
        self.step = if changes.is_empty() { PurgeStep::Idle } else { PurgeStep::Committing(op) };
        changes
    }
}
