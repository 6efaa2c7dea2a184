//! The watch history of one replica: its most recent committed changes, in op order.
//!
//! ```text
//!   evicted .. after | block | block | open block | last
//! ```
//!
//! Invariant: every change with an op in `after + 1 ..= last` is in a block. A block packs the keys
//! and values of many changes into one buffer, so recording a change rarely allocates. The changes
//! of one op are never split across blocks, and eviction removes whole blocks.
//!
//! Notifications can be evicted ahead of the changes around them. A change of the key
//! `NOTIFICATION_PREFIX` then takes the place of the last of them (rule 56).

use std::collections::VecDeque;
use std::ops::Range;

use tandem_protocol::keyspace::has_prefix;
use tandem_protocol::limits::LARGE_BYTES;
use tandem_protocol::message::TransactionNonce;
use tandem_protocol::row::{Expiration, LeaseId, ValueKind};
use tandem_protocol::system::{NOTIFICATION_PREFIX, NotificationKind, ResidentKey, is_system};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Expiry, Key, KeyChange, Op, Value};

/// The memory that a change takes in addition to its key and value.
pub const CHANGE_BYTES: usize = size_of::<PackedHistoryEntry>();

/// A committed change, as the history returns it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct WatchHistoryEntry {
    pub op: Op,
    pub committed_at: Time,
    pub key: Key,
    /// `None` for a delete.
    pub value: Option<Value>,
    pub expiry: Option<Expiry>,
    pub lease: Option<LeaseId>,
    pub kind: ValueKind,
}

/// Consecutive changes under one prefix.
#[derive(Debug, Eq, PartialEq)]
pub struct WatchHistoryPage {
    pub changes: Vec<WatchHistoryEntry>,
    /// The page holds every matching change up to this op.
    pub through: Op,
}

/// An entry that has applied or discarded a part of a large transaction (rule 61).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct ResolvedPart {
    pub op: Op,
    pub nonce: TransactionNonce,
    pub number: u32,
    /// The entry has changed a user's key.
    pub has_keys: bool,
}

/// The most recent changes of a key set.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct WatchHistory {
    after: Op,
    last: Op,
    blocks: VecDeque<WatchHistoryBlock>,
    bytes: usize,
    /// A block is closed once it has this many bytes.
    block_bytes: usize,
    /// In op order.
    parts: VecDeque<ResolvedPart>,
}

/// The changes of one or more consecutive ops. It is never empty.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
struct WatchHistoryBlock {
    changes: Vec<PackedHistoryEntry>,
    buffer: Vec<u8>,
    bytes: usize,
    notification_bytes: usize,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct PackedHistoryEntry {
    op: Op,
    committed_at: Time,
    /// The key's location in the block's buffer.
    key: Range<u32>,
    value: PackedValue,
    /// Includes the deadlines of format 1.
    expiration: Expiration,
    kind: ValueKind,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
enum PackedValue {
    Deleted,
    /// This many bytes after the key.
    Inline(u32),
    /// Too large to copy.
    Shared(Box<Value>),
}

impl WatchHistory {
    /// An empty history that starts after the op `after`.
    pub fn new(after: Op, block_bytes: usize) -> WatchHistory {
        let blocks = VecDeque::new();
        let parts = VecDeque::new();
        WatchHistory { after, last: after, blocks, bytes: 0, block_bytes, parts }
    }

    /// The history has every change after this op.
    pub fn after(&self) -> Op {
        self.after
    }

    /// The last op that was recorded.
    pub fn last(&self) -> Op {
        self.last
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records one change. Ops must not decrease.
    pub fn push(&mut self, op: Op, committed_at: Time, change: KeyChange<'_>) {
        // The delete of a part follows the changes that the part makes.
        if change.value.is_none()
            && let Some(ResidentKey::IntentPart(nonce, number)) = ResidentKey::decode(change.key)
        {
            let has_keys = self.changes_any_key(op, |_| true);
            self.parts.push_back(ResolvedPart { op, nonce, number, has_keys });
        }
        let is_open = |it: &WatchHistoryBlock| it.bytes < self.block_bytes || it.last().op == op;
        if !self.blocks.back().is_some_and(is_open) {
            if let Some(closed) = self.blocks.back_mut() {
                closed.changes.shrink_to_fit();
                closed.buffer.shrink_to_fit();
            }
            self.blocks.push_back(WatchHistoryBlock::default());
        }
        let block = self.blocks.back_mut().expect("there is an open block");
        self.bytes += block.push(op, committed_at, change);
        self.last = op;
    }

    pub fn parts(&self) -> &VecDeque<ResolvedPart> {
        &self.parts
    }

    /// Whether the entry `op` has changed a user's key with this prefix.
    pub fn changes_key(&self, op: Op, prefix: &[u8]) -> bool {
        self.changes_any_key(op, |key| has_prefix(key, prefix))
    }

    fn changes_any_key(&self, op: Op, is_wanted: impl Fn(&[u8]) -> bool) -> bool {
        let index = self.blocks.partition_point(|block| block.last().op < op);
        let Some(block) = self.blocks.get(index) else { return false };
        let start = block.changes.partition_point(|it| it.op < op);
        let changes = block.changes[start..].iter().take_while(|it| it.op == op);
        changes.map(|it| block.key(it)).any(|key| is_wanted(key) && !is_system(key))
    }

    /// Records that there are no other changes up to the op `through`.
    pub fn advance(&mut self, through: Op) {
        self.last = self.last.max(through);
    }

    /// The commit time of the newest change that `evict` would remove.
    pub fn oldest(&self) -> Option<Time> {
        self.blocks.front().map(|block| block.last().committed_at)
    }

    /// Removes the oldest block.
    pub fn evict(&mut self) {
        if let Some(block) = self.blocks.pop_front() {
            self.bytes -= block.bytes;
            self.after = block.last().op;
            while self.parts.pop_front_if(|part| part.op <= self.after).is_some() {}
        }
    }

    pub fn notification_bytes(&self) -> usize {
        self.blocks.iter().map(|block| block.notification_bytes).sum()
    }

    /// The commit time of the block from which `evict_notifications` would remove.
    pub fn oldest_notifications(&self) -> Option<Time> {
        self.blocks.iter().find(|it| it.notification_bytes > 0).map(|it| it.last().committed_at)
    }

    /// Removes the notifications of the oldest block that has any.
    pub fn evict_notifications(&mut self) {
        let Some(index) = self.blocks.iter().position(|it| it.notification_bytes > 0) else {
            return;
        };
        let block = &mut self.blocks[index];
        self.bytes -= block.bytes;
        *block = block.without_notifications();
        self.bytes += block.bytes;
        // The new marker makes an earlier one redundant.
        let is_marker = |it: &WatchHistoryBlock| {
            it.changes.len() == 1 && it.key(it.last()) == NOTIFICATION_PREFIX
        };
        if index > 0 && is_marker(&self.blocks[index - 1]) {
            self.bytes -= self.blocks.remove(index - 1).map_or(0, |it| it.bytes);
        }
    }

    /// Extends this history backwards with `older`, which must reach at least `self.after()`.
    pub fn prepend(&mut self, mut older: WatchHistory) {
        assert!(older.last >= self.after, "a history has no gap");
        while let Some(mut block) = older.blocks.pop_back() {
            block.truncate(self.after);
            if !block.changes.is_empty() {
                self.bytes += block.bytes;
                self.blocks.push_front(block);
            }
        }
        older.parts.retain(|part| part.op <= self.after);
        older.parts.append(&mut self.parts);
        self.parts = older.parts;
        self.after = self.after.min(older.after);
    }

    /// The changes after the op `after` of the keys that `is_wanted`. The page ends with the op
    /// that fills `bytes_max`. It is incomplete if `after` is before `self.after()`: callers check
    /// that.
    pub fn page(
        &self,
        after: Op,
        bytes_max: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> WatchHistoryPage {
        let first = self.blocks.partition_point(|block| block.last().op <= after);
        let mut page = WatchHistoryPage { changes: Vec::new(), through: after };
        let mut bytes = 0;
        for block in self.blocks.range(first..) {
            let start = block.changes.partition_point(|it| it.op <= after);
            for packed in &block.changes[start..] {
                if bytes >= bytes_max && packed.op > page.through {
                    return page;
                }
                page.through = packed.op;
                if is_wanted(block.key(packed)) {
                    bytes += packed.bytes();
                    page.changes.push(block.unpack(packed));
                }
            }
        }
        // A watch can be ahead of a new primary, which commits its predecessor's last ops again.
        WatchHistoryPage { through: self.last.max(after), ..page }
    }
}

impl WatchHistoryBlock {
    fn last(&self) -> &PackedHistoryEntry {
        self.changes.last().expect("a block is never empty")
    }

    /// Adds a change, and returns the memory that it takes.
    fn push(&mut self, op: Op, committed_at: Time, change: KeyChange<'_>) -> usize {
        let offset = |it: usize| u32::try_from(it).expect("an entry is smaller than 4 GiB");
        // Keys and values are copied: a slice would keep its whole network frame in memory.
        let start = offset(self.buffer.len());
        self.buffer.extend_from_slice(change.key);
        let key = start..offset(self.buffer.len());
        let value = match change.value {
            None => PackedValue::Deleted,
            Some(value) if value.len() > LARGE_BYTES => PackedValue::Shared(value.clone().into()),
            Some(value) => {
                self.buffer.extend_from_slice(value);
                PackedValue::Inline(offset(value.len()))
            }
        };
        let expiration = change.expiry.map_or(change.expiration, Expiration::At);
        let packed =
            PackedHistoryEntry { op, committed_at, key, value, expiration, kind: change.kind };
        let bytes = packed.bytes();
        self.bytes += bytes;
        self.notification_bytes += if self.is_notification(&packed) { bytes } else { 0 };
        self.changes.push(packed);
        bytes
    }

    fn is_notification(&self, packed: &PackedHistoryEntry) -> bool {
        NotificationKind::split(self.key(packed)).is_some()
    }

    fn without_notifications(&self) -> WatchHistoryBlock {
        let last = self.changes.iter().rposition(|it| self.is_notification(it));
        let mut rest = WatchHistoryBlock::default();
        for (index, packed) in self.changes.iter().enumerate() {
            let (key, value) = if Some(index) == last {
                (Key::from_static(NOTIFICATION_PREFIX), None)
            } else if self.is_notification(packed) || self.key(packed) == NOTIFICATION_PREFIX {
                continue;
            } else {
                let WatchHistoryEntry { key, value, .. } = self.unpack(packed);
                (key, value)
            };
            let PackedHistoryEntry { op, committed_at, expiration, kind, .. } = *packed;
            let value = value.as_ref();
            rest.push(
                op,
                committed_at,
                KeyChange { key: &key, value, expiry: None, expiration, kind },
            );
        }
        rest.changes.shrink_to_fit();
        rest.buffer.shrink_to_fit();
        rest
    }

    /// Removes the changes after the op `through`.
    fn truncate(&mut self, through: Op) {
        while let Some(packed) = self.changes.pop_if(|it| it.op > through) {
            self.bytes -= packed.bytes();
            self.notification_bytes -=
                if self.is_notification(&packed) { packed.bytes() } else { 0 };
            self.buffer.truncate(packed.key.start as usize);
        }
    }

    fn key(&self, packed: &PackedHistoryEntry) -> &[u8] {
        &self.buffer[packed.key.start as usize..packed.key.end as usize]
    }

    fn unpack(&self, packed: &PackedHistoryEntry) -> WatchHistoryEntry {
        let value = match &packed.value {
            PackedValue::Deleted => None,
            PackedValue::Shared(value) => Some(Value::clone(value)),
            PackedValue::Inline(length) => {
                let start = packed.key.end as usize;
                Some(Value::copy_from_slice(&self.buffer[start..][..*length as usize]))
            }
        };
        let PackedHistoryEntry { op, committed_at, expiration, kind, .. } = *packed;
        WatchHistoryEntry {
            op,
            committed_at,
            key: Key::copy_from_slice(self.key(packed)),
            value,
            expiry: expiration.deadline(),
            lease: expiration.lease(),
            kind,
        }
    }
}

impl PackedHistoryEntry {
    fn bytes(&self) -> usize {
        let value = match &self.value {
            PackedValue::Deleted => 0,
            PackedValue::Inline(length) => *length as usize,
            PackedValue::Shared(value) => value.len(),
        };
        CHANGE_BYTES + self.key.len() + value
    }
}

#[cfg(test)]
mod tests {
    //! Goal: pages have every retained change exactly once, and never a part of an op.
    //! Method: histories with tiny blocks, compared with a plain list of their changes.

    use tandem_protocol::types::KeySet;

    use super::*;

    /// The changes of an op: one to three keys, some of them deleted.
    fn changes_of(op: u64) -> impl Iterator<Item = WatchHistoryEntry> {
        (0..=op % 3).map(move |part| WatchHistoryEntry {
            op: Op(op),
            committed_at: Time(op),
            key: Key::from(format!("{}/{part}", ["a", "b"][op as usize % 2])),
            value: (!op.is_multiple_of(5))
                .then(|| Value::from("v".repeat((op * 13 % 37) as usize))),
            expiry: op.is_multiple_of(7).then_some(Expiry(op)),
            lease: (op % 7 == 1).then_some(LeaseId { set: KeySet(1), nonce: op }),
            kind: ValueKind::ALL[op as usize % ValueKind::ALL.len()],
        })
    }

    fn history(after: u64, last: u64) -> WatchHistory {
        let mut history = WatchHistory::new(Op(after), 300);
        for it in (after + 1..=last).flat_map(changes_of) {
            let expiration = it.lease.map_or(Expiration::Never, Expiration::WithLease);
            let change = KeyChange {
                key: &it.key,
                value: it.value.as_ref(),
                expiry: it.expiry,
                expiration,
                kind: it.kind,
            };
            history.push(it.op, it.committed_at, change);
        }
        history
    }

    /// Reads all pages, and checks them against the list.
    fn check(history: &WatchHistory, prefix: &[u8], bytes_max: usize) {
        let mut after = history.after();
        while after < history.last() {
            let page = history.page(after, bytes_max, |key| key.starts_with(prefix));
            assert!(page.through > after, "every page makes progress");
            let all = (after.0 + 1..=page.through.0).flat_map(changes_of);
            let expected: Vec<_> = all.filter(|it| it.key.starts_with(prefix)).collect();
            assert_eq!(page.changes, expected);
            after = page.through;
        }
    }

    #[test]
    fn pages_have_every_retained_change_once() {
        let mut history = history(10, 100);
        while history.oldest().is_some() {
            for (prefix, bytes_max) in [("", 1), ("a", 1), ("a", 500), ("c", 1), ("", usize::MAX)] {
                check(&history, prefix.as_bytes(), bytes_max);
            }
            history.evict();
        }
        assert_eq!((history.after(), history.bytes()), (Op(100), 0));
        assert_eq!(
            history.page(Op(120), 1, |_| true),
            WatchHistoryPage { changes: Vec::new(), through: Op(120) }
        );
    }

    #[test]
    fn older_changes_are_prepended_without_duplicates() {
        for overlap in 0..10 {
            let mut joined = history(50, 60);
            joined.prepend(history(10, 50 + overlap));
            assert_eq!((joined.after(), joined.bytes()), (Op(10), history(10, 60).bytes()));
            check(&joined, b"", 200);
        }
    }
}
