//! The deduplication table of one key set: the replies to each session's writes (rule 14).
//!
//! Every replica derives the same table, because it changes only when an entry commits. A record is
//! dropped when its session reports that it has the reply, or is evicted when the table is full.
//! Eviction raises the **horizon** to the op of that record, and a retry whose base revision is
//! below the horizon is never executed.
//!
//! An active session usually has a single record, which is stored inline. A write therefore costs
//! one hash lookup and no allocation.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};

use hashbrown::HashTable;
use hashbrown::hash_table::Entry as Slot;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{DedupRecord, DedupSnapshot};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{
    LossEpoch, Op, Origin, Position, ReplicationLogEntry, RequestNumber, SessionId, Written,
};
use xxhash_rust::xxh3::xxh3_64;

/// A record is recent for this many ops, which is several seconds of a busy key set.
const RECENT_OPS: u64 = 32_768;

/// The most records of a table, as in `ServerLimits`.
#[derive(Clone, Copy, Debug)]
pub struct DedupCapacity {
    records: usize,
    recent_records: usize,
}

impl From<&ServerLimits> for DedupCapacity {
    #[inline]
    fn from(limits: &ServerLimits) -> DedupCapacity {
        let records = limits.dedup_records_max;
        DedupCapacity { records, recent_records: limits.recent_dedup_records_max }
    }
}

/// The reply to one write.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
struct StoredReply {
    number: RequestNumber,
    position: Position,
    written: Written,
}

/// One session's records in this key set: at least one.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct SessionReplies {
    id: SessionId,
    answered_below: RequestNumber,
    /// The record with the lowest number.
    first: StoredReply,
    /// The other records, by number.
    rest: VecDeque<StoredReply>,
}

/// The deduplication table of one key set.
#[derive(Clone, Debug, Default)]
pub struct DedupTable {
    horizon: Op,
    sessions: HashTable<SessionReplies>,
    records: usize,
    /// The next eviction candidates, oldest first. Some may already be gone. The list is rebuilt
    /// when it is empty.
    oldest: VecDeque<DedupEvictionEntry>,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
struct DedupEvictionEntry {
    op: Op,
    session: SessionId,
    number: RequestNumber,
}

/// The result of looking up a write.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DedupLookup {
    /// The write has certainly not been executed.
    New,
    /// The write was executed, with this reply.
    Done(Position, Written),
    /// The record may have been evicted, so the outcome is unknown.
    Forgotten,
    /// The request has no base revision, and records have been evicted.
    NoBase,
}

impl SessionReplies {
    fn records(&self) -> impl Iterator<Item = &StoredReply> {
        std::iter::once(&self.first).chain(&self.rest)
    }

    fn record(&self, number: RequestNumber) -> Option<&StoredReply> {
        if self.first.number == number {
            return Some(&self.first);
        }
        let index = self.rest.binary_search_by_key(&number, |it| it.number).ok()?;
        self.rest.get(index)
    }

    /// Inserts a record, and drops the records below `kept_from`. Returns the change in the number
    /// of records.
    fn record_above(&mut self, kept_from: RequestNumber, record: StoredReply) -> isize {
        let mut more = 0;
        // Dropping comes first, so that the new record usually replaces the only old one.
        while self.first.number < kept_from {
            let Some(next) = self.rest.pop_front() else {
                self.first = record;
                return more;
            };
            self.first = next;
            more -= 1;
        }
        more + isize::from(self.insert(record))
    }

    /// Frees the memory of a large batch once most of its records are gone.
    fn release_memory(&mut self) {
        if self.rest.capacity() > 4 * (self.rest.len() + 1) {
            self.rest.shrink_to(2 * self.rest.len());
        }
    }

    /// Adds a record, or replaces the record of the same number. Returns whether it was added.
    fn insert(&mut self, record: StoredReply) -> bool {
        if record.number == self.first.number {
            self.first = record;
            return false;
        }
        if record.number < self.first.number {
            self.rest.push_front(std::mem::replace(&mut self.first, record));
            return true;
        }
        match self.rest.binary_search_by_key(&record.number, |it| it.number) {
            Ok(index) => {
                self.rest[index] = record;
                false
            }
            Err(index) => {
                self.rest.insert(index, record);
                true
            }
        }
    }
}

fn hash(session: SessionId) -> u64 {
    xxh3_64(&session.0.to_le_bytes())
}

impl DedupTable {
    fn session(&self, id: SessionId) -> Option<&SessionReplies> {
        self.sessions.find(hash(id), |it| it.id == id)
    }

    /// Loads a session's records into the CPU cache. The result has no meaning.
    #[must_use]
    pub fn touch(&self, id: SessionId) -> u64 {
        // The ids are not compared, so that no branch waits for memory.
        let session = self.sessions.iter_hash(hash(id)).next();
        session.map_or(0, |it| it.answered_below.0 ^ it.first.number.0 ^ it.rest.len() as u64)
    }

    /// Whether the table has the record of this write.
    #[must_use]
    pub fn contains(&self, origin: &Origin) -> bool {
        self.session(origin.session).is_some_and(|it| it.record(origin.number).is_some())
    }

    /// Looks up a write that is not in the window.
    #[must_use]
    pub fn look_up(&self, origin: &Origin, loss_epoch: LossEpoch) -> DedupLookup {
        if planted(Mutant::RetryTwice) {
            return DedupLookup::New;
        }
        if let Some(session) = self.session(origin.session) {
            if let Some(record) = session.record(origin.number) {
                return DedupLookup::Done(record.position, record.written);
            }
            if origin.number < session.answered_below {
                return DedupLookup::Forgotten;
            }
        }
        if origin.base.loss_epoch == loss_epoch && origin.base.op >= self.horizon {
            DedupLookup::New
        } else if origin.base.op == Op(0) {
            DedupLookup::NoBase
        } else {
            DedupLookup::Forgotten
        }
    }

    /// Records a committed entry.
    pub fn record(
        &mut self,
        entry: &ReplicationLogEntry,
        loss_epoch: LossEpoch,
        capacity: DedupCapacity,
    ) {
        let Some(origin) = entry.origin else { return };
        let position = Position { loss_epoch, epoch: entry.first_epoch, op: entry.op };
        let record = StoredReply { number: origin.number, position, written: entry.written };
        self.insert(origin.session, origin.answered_below, origin.number, record);
        while self.records > capacity.records {
            let oldest = self.oldest_record();
            let is_recent = oldest.op.0 + RECENT_OPS > entry.op.0;
            if is_recent && self.records <= capacity.recent_records {
                break;
            }
            self.evict(oldest);
        }
    }

    /// Inserts a record of a session that has received the replies to all writes below
    /// `answered_below`. Drops the records that are below both that number and `kept_from`.
    fn insert(
        &mut self,
        id: SessionId,
        answered_below: RequestNumber,
        kept_from: RequestNumber,
        record: StoredReply,
    ) {
        if self.oldest.back().is_some_and(|it| record.position.op <= it.op) {
            // The new record is an eviction candidate, so the list must be rebuilt.
            self.oldest.clear();
        }
        match self.sessions.entry(hash(id), |it| it.id == id, |it| hash(it.id)) {
            Slot::Occupied(slot) => {
                let session = slot.into_mut();
                session.answered_below = session.answered_below.max(answered_below);
                let kept_from = session.answered_below.min(kept_from);
                let more = session.record_above(kept_from, record);
                session.release_memory();
                self.records = self.records.saturating_add_signed(more);
            }
            Slot::Vacant(slot) => {
                self.records += 1;
                slot.insert(SessionReplies {
                    id,
                    answered_below,
                    first: record,
                    rest: VecDeque::new(),
                });
            }
        }
    }

    /// The table must not be empty.
    fn oldest_record(&mut self) -> DedupEvictionEntry {
        loop {
            let Some(&candidate) = self.oldest.front() else {
                self.find_oldest();
                continue;
            };
            let record = self.session(candidate.session).and_then(|it| it.record(candidate.number));
            if record.is_some_and(|record| record.position.op == candidate.op) {
                return candidate;
            }
            self.oldest.pop_front();
        }
    }

    /// Lists the older quarter of all records, so that a scan of the whole table is rare.
    fn find_oldest(&mut self) {
        let all = self.sessions.iter().flat_map(|it| {
            let session = it.id;
            it.records().map(move |&StoredReply { number, position, .. }| DedupEvictionEntry {
                op: position.op,
                session,
                number,
            })
        });
        let mut all: Vec<DedupEvictionEntry> = all.collect();
        all.sort_unstable();
        all.truncate(self.records.div_ceil(4));
        all.shrink_to_fit();
        self.oldest = all.into();
        // Removed sessions leave tombstones, and those would make the table double its size.
        let fresh = HashTable::with_capacity(self.sessions.len());
        for session in std::mem::replace(&mut self.sessions, fresh) {
            self.sessions.insert_unique(hash(session.id), session, |it| hash(it.id));
        }
    }

    /// Drops the record that `oldest_record` has returned.
    fn evict(&mut self, DedupEvictionEntry { op, session, number }: DedupEvictionEntry) {
        if !planted(Mutant::HorizonForgotten) {
            self.horizon = self.horizon.max(op);
        }
        let found = self.sessions.find_entry(hash(session), |it| it.id == session);
        let mut slot = found.expect("the record exists");
        let session = slot.get_mut();
        self.records -= 1;
        if session.first.number != number {
            session.rest.retain(|it| it.number != number);
        } else if let Some(next) = session.rest.pop_front() {
            session.first = next;
        } else {
            slot.remove();
            return;
        }
        session.release_memory();
    }

    /// The sessions, ordered by id.
    fn sorted(&self) -> Vec<&SessionReplies> {
        let mut sessions: Vec<&SessionReplies> = self.sessions.iter().collect();
        sessions.sort_unstable_by_key(|it| it.id);
        sessions
    }

    /// The whole table, for a learner.
    #[must_use]
    pub fn snapshot(&self) -> DedupSnapshot {
        let records = self
            .sorted()
            .into_iter()
            .flat_map(|it| {
                it.records().map(move |&StoredReply { number, position, written }| DedupRecord {
                    session: it.id,
                    number,
                    answered_below: it.answered_below,
                    position,
                    written,
                })
            })
            .collect();
        DedupSnapshot { horizon: self.horizon, records }
    }

    /// The table that a snapshot describes.
    #[must_use]
    pub fn from_snapshot(snapshot: DedupSnapshot) -> DedupTable {
        let mut dedup = DedupTable { horizon: snapshot.horizon, ..DedupTable::default() };
        for DedupRecord { session, number, answered_below, position, written } in snapshot.records {
            let record = StoredReply { number, position, written };
            dedup.insert(session, answered_below, RequestNumber::default(), record);
        }
        dedup
    }

    /// Number of records.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }
}

/// Equality and hash cover the records, whatever their order in memory.
impl PartialEq for DedupTable {
    fn eq(&self, other: &DedupTable) -> bool {
        self.horizon == other.horizon
            && self.sessions.len() == other.sessions.len()
            && self.sessions.iter().all(|it| other.session(it.id) == Some(it))
    }
}

impl Eq for DedupTable {}

impl Hash for DedupTable {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.horizon.hash(state);
        self.sorted().hash(state);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: no write is executed twice, however late a retry arrives.
    //! Method: records and lookups around `answered_below` and the horizon.

    use bytes::Bytes;
    use tandem_protocol::types::{EntryChange, Epoch, Revision};

    use super::*;

    fn origin(session: u128, number: u64, answered_below: u64, base: u64) -> Origin {
        Origin {
            session: SessionId(session),
            number: RequestNumber(number),
            answered_below: RequestNumber(answered_below),
            base: Revision { loss_epoch: LossEpoch(0), op: Op(base) },
        }
    }

    fn entry(op: u64, origin: Origin) -> ReplicationLogEntry {
        ReplicationLogEntry {
            epoch: Epoch(1),
            first_epoch: Epoch(1),
            op: Op(op),
            origin: Some(origin),
            key: Bytes::from_static(b"k"),
            change: EntryChange::Delete,
            written: Written::Stored,
        }
    }

    fn at_most(records: usize) -> DedupCapacity {
        DedupCapacity { records, recent_records: records }
    }

    #[test]
    fn a_table_grows_only_while_its_records_are_recent() {
        let capacity = DedupCapacity { records: 2, recent_records: 4 };
        let mut dedup = DedupTable::default();
        let mut write = |op: u64| {
            dedup.record(&entry(op, origin(op.into(), 1, 1, 0)), LossEpoch(0), capacity);
            dedup.records
        };
        assert_eq!([1, 2, 3, 4, 5, RECENT_OPS + 5].map(&mut write), [1, 2, 3, 4, 4, 2]);
    }

    #[test]
    fn a_retry_is_answered_from_its_record() {
        let mut dedup = DedupTable::default();
        assert_eq!(dedup.look_up(&origin(1, 1, 1, 0), LossEpoch(0)), DedupLookup::New);
        dedup.record(&entry(1, origin(1, 1, 1, 0)), LossEpoch(0), at_most(10));
        assert!(matches!(dedup.look_up(&origin(1, 1, 1, 0), LossEpoch(0)), DedupLookup::Done(..)));
        assert_eq!(dedup.look_up(&origin(2, 1, 1, 0), LossEpoch(0)), DedupLookup::New);
    }

    #[test]
    fn a_duplicate_of_an_answered_write_is_forgotten_not_new() {
        let mut dedup = DedupTable::default();
        dedup.record(&entry(1, origin(1, 1, 1, 0)), LossEpoch(0), at_most(10));
        dedup.record(&entry(2, origin(1, 2, 2, 0)), LossEpoch(0), at_most(10));
        assert_eq!(dedup.len(), 1);
        assert_eq!(dedup.look_up(&origin(1, 1, 1, 0), LossEpoch(0)), DedupLookup::Forgotten);
    }

    #[test]
    fn a_full_table_raises_the_horizon() {
        let mut dedup = DedupTable::default();
        for op in 1..=5 {
            dedup.record(&entry(op, origin(u128::from(op), 1, 1, 0)), LossEpoch(0), at_most(3));
        }
        assert_eq!(dedup.len(), 3);
        assert_eq!(dedup.look_up(&origin(1, 1, 1, 1), LossEpoch(0)), DedupLookup::Forgotten);
        assert_eq!(dedup.look_up(&origin(9, 1, 1, 0), LossEpoch(0)), DedupLookup::NoBase);
        assert_eq!(dedup.look_up(&origin(9, 1, 1, 2), LossEpoch(0)), DedupLookup::New);
        assert_eq!(dedup.look_up(&origin(9, 1, 1, 4), LossEpoch(1)), DedupLookup::Forgotten);
    }

    #[test]
    fn the_oldest_records_are_evicted_first() {
        // `listed` is the model: the expected records, by op.
        let (mut dedup, mut listed) = (DedupTable::default(), Vec::new());
        let mut random = 1_u64;
        let mut below = |limit: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (random >> 33) % limit
        };
        for op in 1..=2_000 {
            // Numbers of a session arrive out of order, but never twice.
            let (session, number) = (u128::from(below(40)), op ^ below(8));
            if listed.iter().any(|&(_, of, nth)| (of, nth) == (session, number)) {
                continue;
            }
            dedup.record(&entry(op, origin(session, number, 1, 0)), LossEpoch(0), at_most(64));
            listed.push((op, session, number));
            if listed.len() > 64 {
                listed.remove(0);
            }
            assert_eq!(dedup.len(), listed.len());
            if below(10) == 0 {
                dedup = DedupTable::from_snapshot(dedup.snapshot());
            }
        }
        let mut left: Vec<_> = dedup
            .snapshot()
            .records
            .iter()
            .map(|it| (it.position.op.0, it.session.0, it.number.0))
            .collect();
        left.sort_unstable();
        assert_eq!(left, listed);
    }

    #[test]
    fn late_writes_keep_their_records_in_a_snapshot() {
        // Both remaining records are below `answered_below`, because number 5 arrived before 4.
        let mut dedup = DedupTable::default();
        for (op, number, answered_below) in [(1, 3, 1), (2, 5, 9), (3, 4, 9)] {
            dedup.record(
                &entry(op, origin(1, number, answered_below, 0)),
                LossEpoch(0),
                at_most(10),
            );
        }
        assert_eq!(dedup.len(), 2);
        assert_eq!(DedupTable::from_snapshot(dedup.snapshot()), dedup);
    }

    #[test]
    fn a_snapshot_round_trips() {
        let mut dedup = DedupTable::default();
        for op in 1..=5 {
            dedup.record(
                &entry(op, origin(u128::from(op % 2), op, 2, 0)),
                LossEpoch(0),
                at_most(3),
            );
        }
        assert_eq!(DedupTable::from_snapshot(dedup.snapshot()), dedup);
    }

    #[test]
    fn memory_follows_the_number_of_records() {
        let mut dedup = DedupTable::default();
        let mut op = 0;
        for session in 0..60_000 {
            // Some sessions send a large batch before their last write.
            let last = if session % 100 == 0 { 200 } else { 1 };
            for number in 1..=last {
                op += 1;
                let origin = origin(session, number, if number == last { last } else { 1 }, 0);
                dedup.record(&entry(op, origin), LossEpoch(0), at_most(4_096));
            }
        }
        let rest: usize = dedup.sessions.iter().map(|it| it.rest.capacity()).sum();
        let bytes = dedup.sessions.allocation_size() + rest * size_of::<StoredReply>();
        assert!(bytes <= 1_100 << 10, "{bytes} bytes");
    }
}
