//! Gives the superseded versions of a merged batch their ops, and delivers them (rule 24).
//!
//! Invariant: the commit point never stops between an entry and the empty entries that it has
//! reserved. A position among those ops therefore comes only from a watch that has delivered the
//! versions up to it.

use tandem_protocol::merged::{VersionKey, omits_versions, reserved_ops};
use tandem_protocol::message::ChangeEvent;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{EntryChange, Op, ReplicationLogEntry};

use crate::replica::ReplicaContext;
use crate::replica::primary::Primary;
use crate::replica::primary::evaluate::Mutation;
use crate::replica::state::ReplicaState;

impl Primary {
    /// Appends the empty entries that precede the entry of `change`.
    #[inline]
    pub(in crate::replica::primary) fn reserve_ops(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        change: &EntryChange,
    ) {
        for _ in 0..reserved_ops(change) {
            self.append(state, ctx, Mutation::of_rows(Vec::new(), None), None);
        }
    }

    /// Whether a merged write of a key with this prefix will be applied without its versions.
    pub(super) fn will_omit_versions(&self, state: &ReplicaState, prefix: &[u8]) -> bool {
        let omits = |entry: &ReplicationLogEntry| match &entry.change {
            EntryChange::Rows(change) => omits_versions(&change.rows, prefix),
            _ => false,
        };
        state.log.window().any(|entry| omits(entry))
            || self.requests.tasks.omit_versions(prefix)
            || self.transactions.intent_rows().any(|rows| omits_versions(rows, prefix))
    }
}

/// The first op at which a watch sees a change of `entry`.
pub(super) fn first_op(entry: &ReplicationLogEntry) -> Op {
    Op(entry.op.0.saturating_sub(reserved_ops(&entry.change).into()))
}

/// The highest op up to `through` that no later entry of the window has reserved.
pub fn last_unreserved(state: &ReplicaState, through: Op) -> Op {
    let is_empty = |entry: &ReplicationLogEntry| match &entry.change {
        EntryChange::Rows(change) => change.rows.is_empty(),
        _ => false,
    };
    let next = state.log.window_after(through).find(|entry| !is_empty(entry));
    next.map_or(through, |entry| through.min(Op(first_op(entry).0.saturating_sub(1))))
}

/// Turns the version rows of a page into changes, and drops those up to the op `after`. Returns
/// `None` if versions were omitted.
pub(super) fn expand(mut events: Vec<ChangeEvent>, after: Op) -> Option<Vec<ChangeEvent>> {
    let mut has_versions = false;
    for event in &mut events {
        match VersionKey::decode(&event.key) {
            None => continue,
            Some(_) if planted(Mutant::MergedWritesOneEvent) => event.revision.op = after,
            Some(VersionKey::Omitted { .. }) => return None,
            Some(VersionKey::Superseded { key, distance }) => {
                event.key = event.key.slice_ref(key);
                event.revision.op.0 = event.revision.op.0.saturating_sub(distance.into());
            }
        }
        has_versions = true;
    }
    if has_versions {
        events.retain(|it| it.revision.op > after);
        events.sort_by_key(|it| it.revision);
    }
    Some(events)
}
