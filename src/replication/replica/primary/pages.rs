//! The primary's tables of pages (rule 53), and the deletion of detached pages (rule 54).
//!
//! Invariant: every page is reachable from exactly one header, intent or garbage row. An entry
//! that deletes an interior page therefore lists that page's children in the garbage row.

use std::collections::BTreeMap;

use tandem_protocol::collections::Subtree;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{GarbagePages, PageKey};
use tandem_protocol::types::{EntryChange, Op, ReplicationLogEntry, Value};

use super::requests::{PendingStoreRead, PendingStoreReads};
use crate::replica::ReplicaContext;
use crate::replica::state::{ReplicaState, ValueIfPresent};

/// The newest state of what the store cannot provide.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct PageTables {
    /// The key set has had a page, so a put may replace a collection that has some.
    pub has_pages: bool,
    /// The pages that the window changes, and the newest op that changes each.
    uncommitted: BTreeMap<PageKey, (Op, Option<Value>)>,
    /// The garbage rows, and the op that wrote each.
    garbage: BTreeMap<PageKey, (Op, Vec<Subtree>)>,
    /// The last entry that deleted garbage. The next one waits for its commit.
    pub last_deletion: Op,
}

impl PageTables {
    /// A page that the window changes. A deleted page is empty.
    pub fn uncommitted(&self, key: &PageKey) -> Option<Value> {
        self.uncommitted
            .get(key)
            .filter(|_| !planted(Mutant::UncommittedPagesIgnored))
            .map(|(_, value)| value.clone().unwrap_or_default())
    }

    pub fn has_garbage(&self) -> bool {
        !self.garbage.is_empty()
    }

    pub fn on_appended(&mut self, op: Op, key: PageKey, value: Option<Value>) {
        self.uncommitted.insert(key, (op, value));
    }

    #[inline]
    pub fn on_committed(&mut self, entry: &ReplicationLogEntry) {
        if let EntryChange::Rows(change) = &entry.change
            && !self.uncommitted.is_empty()
        {
            for key in change.rows.iter().filter_map(|row| PageKey::decode(&row.key)) {
                if self.uncommitted.get(&key).is_some_and(|(op, _)| *op == entry.op) {
                    self.uncommitted.remove(&key);
                }
            }
        }
    }

    pub fn add_garbage(&mut self, op: Op, GarbagePages { name, subtrees }: GarbagePages) {
        self.garbage.insert(name, (op, subtrees));
    }

    pub fn remove_garbage(&mut self, name: PageKey) {
        self.garbage.remove(&name);
    }

    /// The changes that delete some leaves. If an interior page is next, reads it instead.
    pub fn delete_leaves(
        &self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        reads: &mut PendingStoreReads,
    ) -> Vec<RowChange> {
        let rows_max = ctx.limits.index_page_rows_max as usize;
        let mut changes = Vec::new();
        // Until a garbage row has committed, the store may lack the newest version of its pages.
        let is_committed = |op| op <= state.log.committed() || planted(Mutant::GarbageUncommitted);
        for (&name, (_, subtrees)) in self.garbage.iter().filter(|(_, (op, _))| is_committed(*op)) {
            match subtrees.last() {
                _ if changes.len() >= rows_max => break,
                Some(last) if last.height > 0 && changes.is_empty() => {
                    let key = PageKey { page: last.page, ..name }.encode();
                    reads.get(ctx, state.set, key, PendingStoreRead::GarbagePage(Box::new(name)));
                    break;
                }
                Some(last) if last.height > 0 => break,
                Some(_) | None => pop_leaves(name, subtrees.clone(), rows_max, &mut changes),
            }
        }
        changes
    }

    /// The changes that delete the last page of the garbage row `name`, which the store has read.
    pub fn delete_interior_page(
        &self,
        ctx: &ReplicaContext<'_>,
        name: PageKey,
        found: ValueIfPresent,
    ) -> Option<Vec<RowChange>> {
        let (parent, others) = self.garbage.get(&name)?.1.split_last()?;
        let children = found.iter().flat_map(|it| Subtree::below(&it.value));
        let children = children.filter(|child| child.height < parent.height);
        let mut changes = vec![RowChange::delete(PageKey { page: parent.page, ..name }.encode())];
        let subtrees = others.iter().copied().chain(children).collect();
        pop_leaves(name, subtrees, ctx.limits.index_page_rows_max as usize, &mut changes);
        Some(changes)
    }
}

/// Deletes the leaves at the end of a garbage row until there are `rows_max` changes, and stores
/// the rest of the row.
fn pop_leaves(
    name: PageKey,
    mut subtrees: Vec<Subtree>,
    rows_max: usize,
    changes: &mut Vec<RowChange>,
) {
    while let Some(leaf) = subtrees.pop_if(|it| it.height == 0 && changes.len() < rows_max) {
        changes.push(RowChange::delete(PageKey { page: leaf.page, ..name }.encode()));
    }
    changes.push(GarbagePages { name, subtrees }.change());
}
