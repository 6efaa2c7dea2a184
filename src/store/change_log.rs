//! The change log of a key set: the keys that its latest writes changed. Like Redis's replication
//! backlog, it lets a replica that was briefly offline catch up with an incremental copy.
//!
//! ```text
//!   ... dropped | known_from + 1 .. newest
//!                  (the keys of each op)
//! ```
//!
//! Keys are stored in a ring of byte blocks. The newest block grows, and the oldest block is
//! recycled, so a write to a full log allocates nothing and touches only the end of one block.
//! Values are not stored: a request for changes reads the keys' current records.
//!
//! The durable engine saves the log with each checkpoint, and so pins the part that is not saved.

use std::collections::VecDeque;

use tandem_protocol::system::PAGE_PREFIX;
use tandem_protocol::types::{Op, ReplicationLogEntry};

/// The initial size limit of one key set's change log, in bytes of keys and length prefixes.
pub const CHANGE_LOG_BYTES_MAX: usize = 128 << 10;

/// The limit is this much higher once the key set has written a page of a collection. Such a write
/// changes a page on each level of one or two trees, and a page's key has about 20 bytes.
const PAGES_FACTOR: usize = 8;

/// The most bytes of one transaction in a response, excluding its largest record. Every message
/// that carries changes can hold this much.
pub const TRANSACTION_BYTES_MAX: u64 = 512 << 10;

/// The size of each key's length prefix.
const LENGTH_BYTES: usize = size_of::<u32>();

/// The flags in a length prefix: the next key has the same op, and the key was deleted.
const MORE: u32 = 1 << 31;
const DELETED: u32 = 1 << 30;

/// The number of blocks in a full log, if keys are smaller than a block.
const BLOCKS: usize = 128;

/// The change of one key by one write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LoggedChange<'a> {
    pub op: Op,
    pub key: &'a [u8],
    pub is_delete: bool,
}

/// The latest changes of one key set.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct ChangeLog {
    /// The log contains all changes after this op, up to `newest`.
    known_from: Op,
    newest: Op,
    blocks: VecDeque<ChangeLogBlock>,
    /// Bytes in all blocks.
    bytes: usize,
    bytes_max: usize,
    /// Whether `PAGES_FACTOR` no longer applies to `bytes_max`.
    is_limit_final: bool,
    /// Replaces `bytes_max` if it is larger.
    raised_limit: usize,
    /// The changes after this op are kept even if they exceed `bytes_max`.
    pinned_after: Option<Op>,
}

/// Keys of consecutive writes.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
struct ChangeLogBlock {
    /// The op of the last key.
    last: Op,
    count: u64,
    /// Length-prefixed keys.
    keys: Vec<u8>,
}

impl ChangeLogBlock {
    fn changes(&self) -> impl Iterator<Item = LoggedChange<'_>> {
        let mut rest = &self.keys[..];
        let mut next = self.last.0 + 1 - self.count;
        std::iter::from_fn(move || {
            let (length, behind) = rest.split_first_chunk()?;
            let length = u32::from_le_bytes(*length);
            let (key, behind) = behind.split_at_checked((length & !(MORE | DELETED)) as usize)?;
            rest = behind;
            let op = Op(next);
            next += u64::from(length & MORE == 0);
            Some(LoggedChange { op, key, is_delete: length & DELETED != 0 })
        })
    }
}

impl ChangeLog {
    /// An empty log for a key set without writes.
    #[must_use]
    pub fn new(bytes_max: usize) -> ChangeLog {
        ChangeLog {
            known_from: Op(0),
            newest: Op(0),
            blocks: VecDeque::new(),
            bytes: 0,
            bytes_max,
            is_limit_final: false,
            raised_limit: 0,
            pinned_after: None,
        }
    }

    /// An empty log that is saved with checkpoints. Its older changes are on disk, so its limit
    /// does not grow for pages.
    #[must_use]
    pub fn saved() -> ChangeLog {
        ChangeLog { is_limit_final: true, pinned_after: Some(Op(0)), ..ChangeLog::default() }
    }

    /// The op of the latest write.
    #[must_use]
    pub fn newest(&self) -> Op {
        self.newest
    }

    /// The log has all changes after this op.
    #[must_use]
    pub fn known_from(&self) -> Op {
        self.known_from
    }

    /// Empties the log. Changes up to `at` become unknown.
    pub fn restart(&mut self, at: Op) {
        (self.known_from, self.newest) = (at, at);
        (self.blocks, self.bytes) = (VecDeque::new(), 0);
        self.pinned_after = self.pinned_after.map(|_| at);
    }

    /// Lets the log grow to `bytes`, if that exceeds its initial limit.
    pub fn raise_limit(&mut self, bytes: usize) {
        self.raised_limit = bytes;
    }

    fn limit(&self) -> usize {
        self.bytes_max.max(self.raised_limit)
    }

    /// Keeps all changes after the op `after`, and releases the older ones.
    pub fn pin(&mut self, after: Op) {
        self.pinned_after = Some(after);
        self.evict(0);
    }

    /// A copy of the pinned changes, if there are any.
    #[must_use]
    pub fn pinned(&self) -> Option<ChangeLog> {
        let known_from = self.pinned_after?.max(self.known_from);
        let first = self.blocks.partition_point(|block| block.last <= known_from);
        let blocks: VecDeque<_> = self.blocks.range(first..).cloned().collect();
        let bytes = blocks.iter().map(|block| block.keys.len()).sum();
        (known_from < self.newest).then_some(ChangeLog { known_from, blocks, bytes, ..*self })
    }

    /// Adds the changes of the entry that was committed as `op`.
    pub fn record(&mut self, op: Op, entry: &ReplicationLogEntry) {
        self.push(op, entry.changes().map(|it| (&it.key[..], it.value.is_none())));
    }

    /// Adds the keys that the write of `op` changed, each with whether it was deleted.
    fn push<'a>(&mut self, op: Op, keys: impl Iterator<Item = (&'a [u8], bool)> + Clone) {
        if op <= self.newest {
            return;
        }
        if op > self.newest.next() {
            self.restart(Op(op.0 - 1));
        }
        if !self.is_limit_final && keys.clone().any(|(key, _)| key.starts_with(PAGE_PREFIX)) {
            self.bytes_max = self.bytes_max.saturating_mul(PAGES_FACTOR);
            self.is_limit_final = true;
        }
        // Ops are counted by their keys, so a write without keys is logged like a no-op entry.
        let placeholder = keys.clone().next().is_none().then_some((&[][..], true));
        let keys = keys.chain(placeholder);
        let bytes: usize = keys.clone().map(|(key, _)| LENGTH_BYTES + key.len()).sum();
        if bytes > self.limit() && self.pinned_after.is_none() {
            return self.restart(op);
        }
        let fits = |block: &ChangeLogBlock| block.keys.len() + bytes <= self.limit() / BLOCKS;
        if !self.blocks.back().is_some_and(fits) {
            let block = self.evict(bytes.max(self.limit() / BLOCKS));
            self.blocks.push_back(block);
        }
        let block = self.blocks.back_mut().expect("a block was just added");
        block.last = op;
        block.count += 1;
        let mut keys = keys.peekable();
        while let Some((key, is_delete)) = keys.next() {
            let length = u32::try_from(key.len()).expect("no frame holds a key of 1 GiB");
            let more = if keys.peek().is_some() { MORE } else { 0 };
            let deleted = if is_delete { DELETED } else { 0 };
            block.keys.extend_from_slice(&(length | more | deleted).to_le_bytes());
            block.keys.extend_from_slice(key);
        }
        self.newest = op;
        self.bytes += bytes;
    }

    /// Evicts the oldest blocks until `bytes` more fit. Returns an empty block, which reuses the
    /// last evicted block's memory.
    fn evict(&mut self, bytes: usize) -> ChangeLogBlock {
        let mut free = ChangeLogBlock::default();
        let last_evictable = self.pinned_after.unwrap_or(self.newest);
        while self.bytes + bytes > self.limit()
            && let Some(oldest) = self.blocks.pop_front_if(|block| block.last <= last_evictable)
        {
            self.bytes -= oldest.keys.len();
            self.known_from = self.known_from.max(oldest.last);
            free = oldest;
        }
        free.keys.clear();
        free.count = 0;
        free
    }

    /// Drops the changes up to `through`, because a copy has stored records without saying which of
    /// them changed.
    pub fn forget(&mut self, through: Op) {
        while self.blocks.front().is_some_and(|block| block.last <= through)
            && let Some(block) = self.blocks.pop_front()
        {
            self.bytes -= block.keys.len();
        }
        self.known_from = self.known_from.max(through);
        self.newest = self.newest.max(through);
    }

    /// The changes of the ops `(after, through]`, oldest first. `None` if the log does not cover
    /// that range.
    #[must_use]
    pub fn changed(
        &self,
        after: Op,
        through: Op,
    ) -> Option<impl Iterator<Item = LoggedChange<'_>>> {
        if after < self.known_from || through > self.newest || after > through {
            return None;
        }
        let blocks = self.blocks.range(self.blocks.partition_point(|block| block.last <= after)..);
        let changes = blocks.flat_map(ChangeLogBlock::changes).skip_while(move |it| it.op <= after);
        Some(changes.take_while(move |it| it.op <= through))
    }
}

impl Default for ChangeLog {
    fn default() -> ChangeLog {
        ChangeLog::new(CHANGE_LOG_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the log returns every key that changed since a known op, or reports that it cannot.
    //! Method: writes and lookups are compared with a list of all writes.

    use std::collections::{BTreeMap, BTreeSet};
    use std::convert::Infallible;

    use bytes::Bytes;
    use tandem_protocol::row::{Expiration, StoredValue, ValueKind};
    use tandem_protocol::types::{ChangedKeys, Revision, Value};

    use super::*;
    use crate::changed_keys::{ChangesQuery, read_changed_keys};

    fn once(key: &[u8]) -> impl Iterator<Item = (&[u8], bool)> + Clone {
        std::iter::once((key, false))
    }

    fn ask(change_log: &ChangeLog, after: u64, through: u64, items: u32) -> Option<ChangedKeys> {
        let none = |_: &[u8]| Ok::<_, Infallible>(None);
        let span = (Op(after), Op(through));
        let changes = change_log.changed(span.0, span.1)?;
        let query = ChangesQuery { span, after_key: None, items_max: items, bytes_max: u32::MAX };
        read_changed_keys(changes, query, none).ok()
    }

    /// Counts the lookups that the log can and cannot answer.
    fn look_up_all(bytes_max: usize, ops: u64, keys: u64) -> (u32, u32) {
        let mut change_log = ChangeLog::new(bytes_max);
        let mut written: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
        let (mut known, mut unknown) = (0, 0);
        for op in 1..=ops {
            let key = format!("key {}", op * 7 % keys).into_bytes();
            change_log.push(Op(op), once(&key[..]));
            written.insert(op, key);
            assert!(change_log.bytes <= bytes_max, "{} bytes of {bytes_max}", change_log.bytes);
            for after in
                [1, 2, 3, 5, 17, 39, 400, 700].into_iter().filter_map(|it| op.checked_sub(it))
            {
                let Some(mut changes) = ask(&change_log, after, op, 3) else {
                    unknown += 1;
                    continue;
                };
                known += 1;
                let mut named: BTreeSet<Vec<u8>> = BTreeSet::new();
                loop {
                    named.extend(changes.deleted.iter().map(|key| key.to_vec()));
                    if changes.through == Op(op) {
                        break;
                    }
                    changes = ask(&change_log, changes.through.0, op, 3).expect("it was known");
                }
                let all: BTreeSet<Vec<u8>> =
                    written.range(after + 1..=op).map(|(_, key)| key.clone()).collect();
                assert_eq!(named, all, "above {after} through {op}");
            }
        }
        (known, unknown)
    }

    #[test]
    fn every_change_since_a_known_op_is_returned() {
        // Blocks of one key, and blocks of four.
        for bytes_max in [200, 6_000] {
            let (known, unknown) = look_up_all(bytes_max, 1_000, 13);
            assert!(known > 1_000 && unknown > 100, "{known} known, {unknown} unknown");
        }
    }

    #[test]
    fn the_first_transaction_is_not_split_if_it_fits_in_a_message() {
        let keys: Vec<[u8; 1]> = (0..100).map(|key| [key]).collect();
        let mut change_log = ChangeLog::default();
        change_log.push(Op(1), once(&b"single"[..]));
        change_log.push(Op(2), keys.iter().rev().map(|key| (&key[..], false)));
        change_log.push(Op(3), once(&b"later"[..]));
        let read_after = |after, after_key, value_bytes| {
            let (value, revision) = (Value::from(vec![0; value_bytes]), Revision::default());
            let found = StoredValue {
                value,
                revision,
                expiration: Expiration::Never,
                kind: ValueKind::String,
            };
            let read = |_: &[u8]| Ok::<_, Infallible>(Some(found.clone()));
            let changes = change_log.changed(Op(after), Op(3))?;
            let span = (Op(after), Op(3));
            let query = ChangesQuery { span, after_key, items_max: 64, bytes_max: 256 << 10 };
            let Ok(changes) = read_changed_keys(changes, query, read);
            Some((changes.through, changes.records.len()))
        };
        let read = |after, value_bytes| read_after(after, None, value_bytes);
        assert_eq!(read(0, 1), Some((Op(1), 64)), "a partial transaction is read again");
        assert_eq!(read(1, 1), Some((Op(2), 100)), "more keys than the limit");
        assert_eq!(read(1, 5_000), Some((Op(2), 100)), "more bytes than the limit");
        assert_eq!(read(1, 6_000), Some((Op(1), 88)), "more bytes than a message holds");
        assert_eq!(read_after(1, Some(&[87]), 6_000), Some((Op(3), 13)), "the rest follows");
        assert_eq!(read(2, 1 << 20), Some((Op(3), 1)), "one large value");
    }

    #[test]
    fn a_write_without_keys_does_not_shift_later_ops() {
        let mut change_log = ChangeLog::default();
        change_log.push(Op(1), once(&b"a"[..]));
        change_log.push(Op(2), std::iter::empty());
        change_log.push(Op(3), once(&b"c"[..]));
        assert_eq!(ask(&change_log, 2, 3, 9).map(|it| it.deleted), Some(vec![Bytes::from("c")]));
    }

    #[test]
    fn unknown_changes_are_not_answered() {
        let mut change_log = ChangeLog::default();
        change_log.push(Op(1), once(&b"a"[..]));
        change_log.push(Op(2), once(&b"b"[..]));
        assert!(ask(&change_log, 0, 3, 9).is_none(), "a write that did not happen yet");
        change_log.forget(Op(1));
        assert!(ask(&change_log, 0, 2, 9).is_none());
        assert_eq!(ask(&change_log, 1, 2, 9).map(|it| it.deleted), Some(vec![Bytes::from("b")]));
        change_log.push(Op(9), once(&b"z"[..]));
        assert!(ask(&change_log, 1, 9, 9).is_none(), "a gap");
        change_log.restart(Op(12));
        assert!(ask(&change_log, 8, 9, 9).is_none());
        assert_eq!(ask(&change_log, 12, 12, 9).map(|it| it.deleted.len()), Some(0));
    }

    #[test]
    fn pinned_changes_exceed_the_limit_until_they_are_released() {
        let mut change_log = ChangeLog::new(200);
        change_log.pin(Op(0));
        (1..=1_000).for_each(|op| change_log.push(Op(op), once(b"key")));
        change_log.pin(Op(400));
        let pinned = change_log.pinned().expect("changes are pinned");
        assert_eq!((pinned.known_from(), pinned.newest()), (Op(400), Op(1_000)));
        assert_eq!(pinned.changed(Op(400), Op(1_000)).map(Iterator::count), Some(600));
        change_log.pin(Op(1_000));
        assert!(change_log.bytes <= 200 && change_log.pinned().is_none());
        assert!(ask(&change_log, 990, 1_000, 9).is_some(), "the newest changes stay");
    }

    #[test]
    fn pages_do_not_raise_the_limit_of_a_saved_log() {
        let (mut change_log, page) = (ChangeLog::saved(), [PAGE_PREFIX, b"123456"].concat());
        (1..=50_000).for_each(|op| change_log.push(Op(op), once(&page)));
        assert_eq!(change_log.known_from(), Op(0), "nothing has been saved");
        change_log.pin(Op(50_000));
        assert!(change_log.bytes <= CHANGE_LOG_BYTES_MAX, "{} bytes", change_log.bytes);
    }

    #[test]
    fn pages_raise_the_limit() {
        let retained = |key: &[u8]| {
            let mut change_log = ChangeLog::new(BLOCKS * 100);
            (1..=10_000).for_each(|op| change_log.push(Op(op), once(key)));
            10_000 - change_log.known_from.0
        };
        let page = [PAGE_PREFIX, b"123456"].concat();
        assert!(retained(&page) > 7 * retained(&vec![b'k'; page.len()]));
    }
}
