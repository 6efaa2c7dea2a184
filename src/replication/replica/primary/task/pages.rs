//! The pages of collections that a task changes (rules 53 and 54).

use std::collections::BTreeMap;

use tandem_protocol::collections::{CollectionChange, CollectionId, Subtree};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{GarbagePages, PageKey};
use tandem_protocol::types::Value;

/// So many detached leaves are deleted by the entry that detaches them, without a garbage row.
const INLINE_DELETES_MAX: usize = 4;

/// What a task has done to the pages of one key.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct PageChanges {
    /// `None` for a delete.
    pages: BTreeMap<PageKey, Option<Value>>,
    garbage: Vec<GarbagePages>,
}

impl PageChanges {
    pub fn get(&self, key: &PageKey) -> Option<Value> {
        self.pages.get(key).map(|it| it.clone().unwrap_or_default())
    }

    pub fn apply(&mut self, change: CollectionChange) {
        let key = |page| PageKey { collection: change.id, page };
        self.pages.extend(change.pages.into_iter().map(|(page, value)| (key(page), value)));
        self.detach(change.id, change.detached);
    }

    pub fn detach(&mut self, collection: CollectionId, subtrees: Vec<Subtree>) {
        let key = |subtree: &Subtree| PageKey { collection, page: subtree.page };
        if subtrees.len() <= INLINE_DELETES_MAX && subtrees.iter().all(|it| it.height == 0) {
            self.pages.extend(subtrees.iter().map(|it| (key(it), None)));
        } else {
            self.garbage.push(GarbagePages { name: key(&subtrees[0]), subtrees });
        }
    }

    pub fn changes(&self) -> impl Iterator<Item = RowChange> {
        let pages = self.pages.iter().map(|(key, value)| page_change(*key, value.clone()));
        pages.chain(self.garbage.iter().cloned().map(GarbagePages::change))
    }

    /// The size of the new pages.
    pub fn bytes(&self) -> usize {
        self.pages.values().flatten().map(Value::len).sum()
    }

    /// Adds the changes of other collections, in the time that the smaller of both takes.
    pub fn merge(&mut self, mut other: PageChanges) {
        if other.pages.len() > self.pages.len() {
            std::mem::swap(self, &mut other);
        }
        self.pages.extend(other.pages);
        self.garbage.extend(other.garbage);
    }

    pub fn pop_page(&mut self) -> Option<RowChange> {
        self.pages.pop_first().map(|(key, value)| page_change(key, value))
    }

    pub fn pop_garbage(&mut self) -> Option<RowChange> {
        self.garbage.pop().map(GarbagePages::change)
    }
}

fn page_change(key: PageKey, value: Option<Value>) -> RowChange {
    match value {
        Some(value) => RowChange::put(key.encode(), value),
        None => RowChange::delete(key.encode()),
    }
}
