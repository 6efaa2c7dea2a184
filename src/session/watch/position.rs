//! The position of a watch: the exact extent of its delivered events, so that another watch can
//! resume it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::types::{ClusterId, Key, KeySet, Op, Position};

/// The keys that a watch follows.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum WatchScope {
    Key(Key),
    Prefix(Key),
}

impl WatchScope {
    /// The prefix that all keys of the scope have.
    #[must_use]
    pub fn prefix(&self) -> &Key {
        let (WatchScope::Key(prefix) | WatchScope::Prefix(prefix)) = self;
        prefix
    }

    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            WatchScope::Key(own) => own == key,
            WatchScope::Prefix(prefix) => key.starts_with(prefix),
        }
    }

    fn covers(&self, other: &WatchScope) -> bool {
        match self {
            WatchScope::Key(_) => self == other,
            WatchScope::Prefix(_) => self.contains(other.prefix()),
        }
    }

    /// The key sets that can hold a key of the scope.
    #[must_use]
    pub fn key_sets(&self, partitioner: Partitioner) -> Vec<KeySet> {
        match self {
            WatchScope::Key(key) => vec![partitioner.key_set(key)],
            WatchScope::Prefix(_) => (0..partitioner.count).map(KeySet).collect(),
        }
    }
}

/// The watch that a position belongs to.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct WatchIdentity {
    pub(super) cluster: ClusterId,
    pub(super) scope: WatchScope,
}

/// An unfinished listing of the existing keys.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct WatchScanCursor {
    /// The keys up to this one were delivered.
    pub after: Option<Key>,
}

/// A transaction of which only the changes up to `key` of the entry `op` were delivered. A large
/// transaction may continue in a later entry.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct PartlyDeliveredTransaction {
    pub(super) op: Op,
    pub(super) key: Key,
}

/// The reason that a watch could not resume and lists the existing keys again.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum RestartReason {
    /// The servers' watch history no longer reaches back to the position.
    HistoryLost,
    /// The position is from another cluster.
    OtherCluster,
    /// The position is from a watch that did not cover all keys of the new watch.
    OtherScope,
}

/// The progress of a watch. Save it with `to_string` and restore it with `parse` to resume the
/// watch later.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct WatchPosition {
    /// None in a position of format 1.
    pub(super) source: Option<WatchIdentity>,
    /// The changes of each key set up to here were delivered. Empty until the watch has started.
    pub(super) sets: BTreeMap<KeySet, Position>,
    pub(super) partial: BTreeMap<KeySet, PartlyDeliveredTransaction>,
    pub(super) listing: Option<WatchScanCursor>,
}

impl WatchPosition {
    /// Creates a position in the legacy format, which records neither the cluster nor the watched
    /// keys.
    #[must_use]
    pub fn of_key_sets(sets: BTreeMap<KeySet, Position>) -> WatchPosition {
        WatchPosition { sets, ..WatchPosition::default() }
    }

    /// Returns the delivered position of each key set. The map is empty until the watch has
    /// started.
    #[must_use]
    pub fn key_sets(&self) -> &BTreeMap<KeySet, Position> {
        &self.sets
    }

    /// Returns true if a watch at this position has delivered every change up to `other`.
    #[must_use]
    pub fn is_past(&self, other: &WatchPosition) -> bool {
        let is_past = |set: &KeySet, it: &Position| {
            self.sets.get(set).is_some_and(|own| own.loss_epoch == it.loss_epoch && own.op >= it.op)
        };
        let mut sources = self.source.iter().zip(&other.source);
        sources.all(|(own, other)| own.cluster == other.cluster)
            && other.sets.iter().all(|(set, position)| is_past(set, position))
    }

    /// Makes this the position of the watch `source`, whose key sets are `sets`.
    pub(super) fn adopt(
        &mut self,
        source: WatchIdentity,
        sets: &[KeySet],
    ) -> Result<(), RestartReason> {
        match &self.source {
            Some(own) if own.cluster != source.cluster => return Err(RestartReason::OtherCluster),
            Some(own) if !own.scope.covers(&source.scope) => return Err(RestartReason::OtherScope),
            Some(_) | None => {}
        }
        if !sets.iter().all(|set| self.sets.contains_key(set)) {
            return Err(RestartReason::OtherScope);
        }
        self.sets.retain(|set, _| sets.binary_search(set).is_ok());
        self.partial.retain(|set, _| self.sets.contains_key(set));
        self.source = Some(source);
        Ok(())
    }

    /// All changes of `set` up to `position` were delivered.
    pub(super) fn advance(&mut self, set: KeySet, position: Position) {
        self.sets.insert(set, position);
        if self.partial.get(&set).is_some_and(|it| it.op <= position.op) {
            self.partial.remove(&set);
        }
    }

    /// Whether this change is in the delivered part of a partly delivered transaction.
    pub(super) fn has_part(&self, set: KeySet, op: Op, key: &Key) -> bool {
        self.partial.get(&set).is_some_and(|it| it.op == op && *key <= it.key)
    }
}
