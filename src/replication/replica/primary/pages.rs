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

use super::Primary;
use super::evaluate::Mutation;
use super::requests::PendingStoreRead;
use crate::effect::StoreRead;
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
    last_deletion: Op,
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
}

impl Primary {
    /// Deletes some garbage, or reads the interior page that is next.
    #[inline]
    pub(super) fn delete_garbage(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
    ) {
        if self.pages.has_garbage()
            && self.pages.last_deletion <= state.log.committed()
            && self.can_append(state, ctx)
            && !self.requests.reads.has_garbage_read()
        {
            self.delete_leaves(state, ctx);
        }
    }

    fn delete_leaves(&mut self, state: &mut ReplicaState, ctx: &mut ReplicaContext<'_>) {
        let (mut changes, rows_max) = (Vec::new(), ctx.limits.index_page_rows_max as usize);
        // Until a garbage row has committed, the store may lack the newest version of its pages.
        let committed =
            self.pages.garbage.iter().filter(|(_, it)| {
                it.0 <= state.log.committed() || planted(Mutant::GarbageUncommitted)
            });
        for (&name, (_, subtrees)) in committed {
            match subtrees.last() {
                _ if changes.len() >= rows_max => break,
                Some(last) if last.height > 0 && changes.is_empty() => {
                    let key = PageKey { page: last.page, ..name }.encode();
                    let read = PendingStoreRead::GarbagePage(Box::new(name));
                    let token = self.requests.reads.start(ctx, read);
                    return ctx.effect(StoreRead::Get { set: state.set, token, key });
                }
                Some(last) if last.height > 0 => break,
                Some(_) | None => pop_leaves(name, subtrees.clone(), rows_max, &mut changes),
            }
        }
        self.append_deletion(state, ctx, changes);
    }

    /// The store has read the last page that the garbage row `name` lists.
    pub(super) fn on_garbage_page_read(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        name: PageKey,
        found: ValueIfPresent,
    ) {
        let row = self.pages.garbage.get(&name).filter(|_| self.can_append(state, ctx));
        let Some((parent, others)) = row.and_then(|(_, it)| it.split_last()) else { return };
        let children = found.iter().flat_map(|it| Subtree::below(&it.value));
        let children = children.filter(|child| child.height < parent.height);
        let mut changes = vec![RowChange::delete(PageKey { page: parent.page, ..name }.encode())];
        let subtrees = others.iter().copied().chain(children).collect();
        pop_leaves(name, subtrees, ctx.limits.index_page_rows_max as usize, &mut changes);
        self.append_deletion(state, ctx, changes);
    }

    fn append_deletion(
        &mut self,
        state: &mut ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        changes: Vec<RowChange>,
    ) {
        if !changes.is_empty() {
            self.append(state, ctx, Mutation::of_rows(changes, None), None);
            self.pages.last_deletion = state.log.prepared();
        }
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
