//! The latest notifications of each namespace, kept apart from the key set's history (rule 85).
//!
//! The history evicts its oldest changes, whoever wrote them. Here, the largest namespace is
//! evicted first, so that its burst cannot disconnect the subscribers of another one.
//!
//! Invariant: a namespace without an entry has had no change after `start`.

use std::collections::BTreeMap;

use tandem_protocol::keyspace::{Keyspace, NamespacePrefix};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::system::{is_notification, keyspace_of_row};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeyChange, Op, Value};

use crate::replica::state::watch_history::{WatchHistory, WatchHistoryPage};

/// The memory of a namespace whose changes have all been evicted.
const ENTRY_BYTES: usize = size_of::<(NamespacePrefix, WatchHistory)>();

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct NamespaceHistories {
    start: Op,
    histories: BTreeMap<NamespacePrefix, WatchHistory>,
    bytes: usize,
    block_bytes: usize,
}

impl NamespaceHistories {
    pub fn new(start: Op, block_bytes: usize) -> NamespaceHistories {
        NamespaceHistories { start, histories: BTreeMap::new(), bytes: 0, block_bytes }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The memory of each namespace.
    pub fn sizes(&self) -> impl Iterator<Item = (NamespacePrefix, usize)> {
        self.histories.iter().map(|(&namespace, history)| (namespace, history.bytes()))
    }

    /// Records a change if it belongs to a namespace. Subscribers do not need the values of keys.
    pub fn push(&mut self, op: Op, committed_at: Time, change: KeyChange<'_>) {
        let Keyspace::Namespace(namespace) = keyspace_of_row(change.key) else { return };
        let history = self.histories.entry(namespace).or_insert_with(|| {
            self.bytes += ENTRY_BYTES;
            WatchHistory::new(self.start, self.block_bytes)
        });
        let empty = Value::new();
        let value = change.value.map(|it| if is_notification(change.key) { it } else { &empty });
        let before = history.bytes();
        history.push(op, committed_at, KeyChange { value, ..change });
        self.bytes += history.bytes() - before;
    }

    /// Like `WatchHistory::page`, in a key set whose last op is `last`. Returns `None` if a change
    /// of `namespace` after the op `after` may have been evicted.
    pub fn page(
        &self,
        namespace: NamespacePrefix,
        after: Op,
        last: Op,
        bytes_max: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Option<WatchHistoryPage> {
        let none = WatchHistory::new(self.start, 0);
        let history = self.histories.get(&namespace).unwrap_or(&none);
        if after < history.after() && !planted(Mutant::NamespaceSkipsEvicted) {
            return None;
        }
        let mut page = history.page(after, bytes_max, is_wanted);
        if page.through >= history.last() {
            page.through = page.through.max(last);
        }
        Some(page)
    }

    /// Evicts the oldest block of `namespace`, or else its entry. Returns the size that remains.
    pub fn evict(&mut self, namespace: NamespacePrefix) -> Option<usize> {
        let history = self.histories.get_mut(&namespace)?;
        if history.bytes() == 0 {
            self.start = self.start.max(history.after());
            self.histories.remove(&namespace);
            self.bytes -= ENTRY_BYTES;
            return None;
        }
        self.bytes -= history.bytes();
        history.evict();
        self.bytes += history.bytes();
        Some(history.bytes())
    }
}
