//! The writes that are acknowledged before they commit: see `write::primary_ack`.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::types::{Key, KeyChange, LinkId, Op, ReplicationLogEntry, RequestHandle};

/// The uncommitted writes with `AckLevel::Primary`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct PendingPrimaryOnlyWrites {
    /// The writes that wait for the primary's own log, ordered by op.
    waiting: VecDeque<(Op, RequestHandle)>,
    /// The newest acknowledged but uncommitted write of each key.
    acknowledged: BTreeMap<Key, Op>,
}

impl PendingPrimaryOnlyWrites {
    /// Whether no write is waiting for its acknowledgement.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn push(&mut self, op: Op, handle: RequestHandle) {
        self.waiting.push_back((op, handle));
    }

    /// Removes the next waiting write with an op up to `through`.
    pub fn pop(&mut self, through: Op) -> Option<(Op, RequestHandle)> {
        self.waiting.pop_front_if(|(op, _)| *op <= through)
    }

    /// Makes an acknowledged entry visible to reads.
    pub fn on_acknowledged(&mut self, entry: &ReplicationLogEntry) {
        self.acknowledged.extend(entry.changes().map(|change| (change.key.clone(), entry.op)));
    }

    /// The op of the newest acknowledged write to `key`, if that is not committed yet.
    pub fn acknowledged(&self, key: &Key) -> Option<Op> {
        self.acknowledged.get(key).copied()
    }

    /// Forgets a committed entry. Returns its request handle if it has not been acknowledged.
    pub fn on_commit(&mut self, entry: &ReplicationLogEntry) -> Option<RequestHandle> {
        if self.acknowledged.is_empty() && self.waiting.is_empty() {
            return None;
        }
        for KeyChange { key, .. } in entry.changes() {
            if self.acknowledged(key) == Some(entry.op) {
                self.acknowledged.remove(key);
            }
        }
        self.pop(entry.op).map(|(_, handle)| handle)
    }

    pub(super) fn on_client_disconnected(&mut self, link: LinkId) {
        self.waiting.retain(|(_, handle)| handle.link != link);
    }

    pub(super) fn into_handles(self) -> impl Iterator<Item = RequestHandle> {
        self.waiting.into_iter().map(|(_, handle)| handle)
    }
}
