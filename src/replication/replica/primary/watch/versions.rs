//! Delivers the superseded versions of a merged batch, which have ops of their own (rule 24).
//!
//! Invariant: the commit point never stops between an entry and the empty entries that it has
//! reserved. A position among those ops therefore comes only from a watch that has delivered the
//! versions up to it.

use tandem_protocol::merged::{VersionKey, omits_versions, reserved_ops};
use tandem_protocol::message::ChangeEvent;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{EntryChange, Op, ReplicationLogEntry};

use crate::replica::primary::task::Tasks;
use crate::replica::primary::transactions::TransactionTable;
use crate::replica::state::ReplicaState;

/// Whether a merged write of a key with this prefix will be applied without its versions.
pub(super) fn will_omit_versions(
    state: &ReplicaState,
    tasks: &Tasks,
    transactions: &TransactionTable,
    prefix: &[u8],
) -> bool {
    let omits = |rows| omits_versions(rows, prefix);
    state.log.window().any(|it| matches!(&it.change, EntryChange::Rows(it) if omits(&it.rows)))
        || tasks.omit_versions(prefix)
        || transactions.intent_rows().any(omits)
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
