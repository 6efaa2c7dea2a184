//! Goal: the engine behaves as documented, especially while a copy races with live writes.
//! Method: seeded random operations are compared with a plain list. Chunks and live writes reach a
//! learner in random interleavings, and the learner must always converge to its primary.

use std::collections::BTreeSet;

use tandem_protocol::row::{LeaseId, RowChange, ValueKind};
use tandem_protocol::system::IndexEntry;
use tandem_protocol::types::{EntryChange, Expiry, LossEpoch, RowsChange};
use tandem_protocol::types::{Epoch, Key, KeyChange, Written};

use super::record::COPIED_BYTES_MAX;
use super::*;

const SET: KeySet = KeySet(1);

/// A deterministic random number generator (xorshift64*).
struct TestRng(u64);

impl TestRng {
    fn new(seed: u64) -> TestRng {
        TestRng(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 32) % limit
    }

    /// One of 14 keys, some of which are prefixes of others or hold bytes 0 and 255.
    fn key(&mut self) -> Key {
        let letters: [u8; 2] = [0, 255];
        let length = self.below(3) + 1;
        (0..length).map(|_| letters[self.below(2) as usize]).collect::<Vec<u8>>().into()
    }

    fn value(&mut self) -> Value {
        vec![self.below(256) as u8; self.below(5) as usize].into()
    }

    fn change(&mut self) -> EntryChange {
        match self.below(4) {
            0 => EntryChange::Delete,
            1 => {
                let keys: BTreeSet<Key> = (0..self.below(4)).map(|_| self.key()).collect();
                let rows = keys.into_iter().map(|key| self.row_change(key)).collect();
                EntryChange::Rows(Box::new(RowsChange { rows, outcome: None }))
            }
            _ => EntryChange::Put(self.value()),
        }
    }

    fn row_change(&mut self, key: Key) -> RowChange {
        if self.below(3) == 0 {
            return RowChange::delete(key);
        }
        let value = self.value();
        let kind = ValueKind::ALL[value.len() % ValueKind::ALL.len()];
        RowChange { key, value: Some(value), expiration: self.expiration(), kind }
    }

    fn expiration(&mut self) -> Expiration {
        match self.below(4) {
            0 => Expiration::At(Expiry(u64::MAX >> self.below(64))),
            1 => Expiration::WithLease(LeaseId { set: KeySet(u16::MAX), nonce: u64::MAX }),
            _ => Expiration::Never,
        }
    }

    fn bound(&mut self) -> Option<Key> {
        (self.below(4) > 0).then(|| self.key())
    }
}

fn length(key: &[u8], value: &[u8]) -> u64 {
    (key.len() + value.len()) as u64
}

fn revision(op: u64) -> Revision {
    Revision { loss_epoch: LossEpoch(0), op: Op(op) }
}

fn plain(value: Value, op: u64) -> StoredValue {
    let revision = revision(op);
    StoredValue { value, revision, expiration: Expiration::Never, kind: ValueKind::String }
}

fn entry(op: u64, key: Key, change: EntryChange) -> ReplicationLogEntry {
    let no_op = ReplicationLogEntry::no_op(Epoch(1), Op(op));
    ReplicationLogEntry { key, change, written: Written::Stored, ..no_op }
}

fn everything(engine: &MemoryEngine) -> Vec<Row> {
    let page = engine.range(SET, b"", None, PageLimits::ALL);
    assert_eq!(page.through, None);
    page.records
}

type Content = (Value, Expiration, ValueKind);

/// A model store: an unordered list of `(key, value or tombstone, revision)`.
#[derive(Default)]
struct Model(Vec<(Key, Option<Content>, Revision)>);

impl Model {
    fn set(&mut self, key: &Key, value: Option<Content>, revision: Revision) {
        self.0.retain(|row| row.0 != key);
        self.0.push((key.clone(), value, revision));
    }

    fn apply(&mut self, revision: Revision, entry: &ReplicationLogEntry, keep_tombstone: bool) {
        for KeyChange { key, value, expiration, kind, .. } in entry.changes() {
            let newest = self.0.iter().find(|row| row.0 == key).map(|row| row.2);
            if keep_tombstone && newest >= Some(revision) {
                continue;
            }
            match value {
                Some(value) => self.set(key, Some((value.clone(), expiration, kind)), revision),
                None if keep_tombstone => self.set(key, None, revision),
                None => self.0.retain(|row| row.0 != key),
            }
        }
    }

    fn store_chunk(&mut self, range: ChunkRange<'_>, read_at: Revision, records: &[Row]) {
        self.0.retain(|row| row.1.is_some() && !range.contains(&row.0) || row.2 > read_at);
        for record in records {
            let newer = self.0.iter().any(|row| row.0 == record.key);
            if range.contains(&record.key) && !newer {
                let content = (record.value.clone(), record.expiration, record.kind);
                self.set(&record.key, Some(content), record.revision);
            }
        }
    }

    fn records(&self) -> Vec<Row> {
        let live = self.0.iter().filter_map(|(key, value, revision)| {
            let (key, (value, expiration, kind)) = (key.clone(), value.clone()?);
            Some(Row { key, value, revision: *revision, expiration, kind })
        });
        let mut records: Vec<Row> = live.collect();
        records.sort_by(|a, b| a.key.cmp(&b.key));
        records
    }

    /// A range read by its definition: as many of the first matching records as fit.
    fn range(&self, prefix: &[u8], after: Option<&[u8]>, size: PageLimits) -> RangeReadPage {
        let mut matching = self.records();
        matching.retain(|record| record.key.starts_with(prefix));
        matching.retain(|record| after.is_none_or(|after| after < &record.key[..]));
        if size.keys_only {
            matching.iter_mut().for_each(|record| record.value = Value::new());
        }
        let fits = |count: usize| {
            let sum: u64 =
                matching[..count].iter().map(|record| length(&record.key, &record.value)).sum();
            count <= size.items_max as usize && sum <= u64::from(size.bytes_max)
        };
        let count = (1..=matching.len()).take_while(|&count| fits(count)).count();
        let count = count.max(1).min(matching.len());
        let more = count < matching.len();
        matching.truncate(count);
        let last = matching.last().filter(|_| more);
        RangeReadPage { through: last.map(|last| last.key.clone()), records: matching }
    }
}

fn compare(engine: &MemoryEngine, model: &Model, rng: &mut TestRng, case: &str) {
    assert_eq!(everything(engine), model.records(), "{case}");
    let key = rng.key();
    let expected = model.records().into_iter().find(|record| record.key == key);
    let expected = expected.map(StoredValue::from);
    assert_eq!(engine.get(SET, &key), expected, "{case}: get {key:?}");

    let prefix = if rng.below(2) == 0 { Key::new() } else { rng.key() };
    let after = rng.bound();
    let (items_max, bytes_max) = (rng.below(6) as u32, rng.below(24) as u32);
    let size = PageLimits { items_max, bytes_max, keys_only: rng.below(4) == 0 };
    let page = engine.range(SET, &prefix, after.as_deref(), size);
    let expected = model.range(&prefix, after.as_deref(), size);
    assert_eq!(page, expected, "{case}: range {prefix:?} after {after:?}, {size:?}");

    let bytes = model.records().iter().map(|record| length(&record.key, &record.value)).sum();
    let stats = DataSize { keys: model.records().len() as u64, bytes };
    assert_eq!(engine.set_stats(SET), stats, "{case}");
    assert_eq!(engine.stats(), stats, "{case}: the other key sets are empty");
    let tombstones = model.0.iter().filter(|row| row.1.is_none()).count();
    assert_eq!(engine.contents(SET).tombstones.len(), tombstones, "{case}");
}

#[test]
fn random_operations_equal_the_model() {
    for seed in 0..200 {
        let mut rng = TestRng::new(seed);
        let mut engine = MemoryEngine::new(3);
        let mut model = Model::default();
        for step in 0..150 {
            let at = revision(rng.below(40) + 1);
            match rng.below(20) {
                0 => {
                    engine.clear(SET, Op(0));
                    model.0.clear();
                }
                1 => {
                    engine.drop_tombstones(SET);
                    model.0.retain(|row| row.1.is_some());
                }
                2..6 => {
                    let (after, through) = (rng.bound(), rng.bound());
                    let range = ChunkRange { after: after.as_deref(), through: through.as_deref() };
                    let keys: BTreeSet<Key> = (0..rng.below(6)).map(|_| rng.key()).collect();
                    let row = |key| {
                        let row = Row::new(key, plain(rng.value(), at.op.0));
                        Row { expiration: rng.expiration(), ..row }
                    };
                    let records: Vec<Row> = keys.into_iter().map(row).collect();
                    engine.store_chunk(SET, range, at, &records);
                    model.store_chunk(range, at, &records);
                }
                _ => {
                    let entry = entry(at.op.0, rng.key(), rng.change());
                    let keep_tombstone = rng.below(2) == 0;
                    engine.apply(SET, at, &entry, keep_tombstone);
                    model.apply(at, &entry, keep_tombstone);
                }
            }
            compare(&engine, &model, &mut rng, &format!("seed {seed}, step {step}"));
        }
    }
}

/// A chunk in flight from the primary to the learner.
struct Chunk {
    after: Option<Key>,
    through: Option<Key>,
    read_at: Revision,
    records: Vec<Row>,
}

/// Copies a key set chunk by chunk to a learner with stale content, while the primary keeps
/// writing. Returns the primary and the learner.
fn race(seed: u64) -> (MemoryEngine, MemoryEngine) {
    let mut rng = TestRng::new(seed);
    let mut primary = MemoryEngine::new(2);
    let mut learner = MemoryEngine::new(2);
    let mut log: Vec<ReplicationLogEntry> = Vec::new();
    let mut chunks: Vec<Chunk> = Vec::new();
    let before_run = rng.below(30);
    let (mut fed, mut stored) = (usize::MAX, 0);
    let mut cursor: Option<Option<Key>> = Some(None);
    while cursor.is_some() || stored < chunks.len() || fed < log.len() {
        let op = log.len() as u64 + 1;
        if fed == usize::MAX && op > before_run {
            // The learner has a stale replica up to some op. The live feed starts with the window.
            for old in log.iter().take(rng.below(op) as usize) {
                learner.apply(SET, revision(old.op.0), old, false);
            }
            fed = log.len().saturating_sub(rng.below(4) as usize);
        }
        let running = fed != usize::MAX;
        match rng.below(4) {
            0 if running && cursor.is_some() => {
                let after = cursor.take().flatten();
                let items = rng.below(3) as u32 + 1;
                let size = PageLimits::new(items, u32::MAX);
                let RangeReadPage { records, through } =
                    primary.range(SET, b"", after.as_deref(), size);
                cursor = through.clone().map(Some);
                let read_at = revision(op - 1);
                chunks.push(Chunk { after, through, read_at, records });
            }
            1 if stored < chunks.len() => {
                let Chunk { after, through, read_at, records } = &chunks[stored];
                let range = ChunkRange { after: after.as_deref(), through: through.as_deref() };
                learner.store_chunk(SET, range, *read_at, records);
                stored += 1;
            }
            2 if running && fed < log.len() => {
                let entry = &log[fed];
                learner.apply(SET, revision(entry.op.0), entry, true);
                fed += 1;
            }
            _ if log.len() < 80 => {
                let entry = entry(op, rng.key(), rng.change());
                primary.apply(SET, revision(op), &entry, false);
                log.push(entry);
            }
            _ => {}
        }
    }
    learner.drop_tombstones(SET);
    (primary, learner)
}

#[test]
fn a_copy_that_races_writes_ends_up_equal() {
    for seed in 0..3000 {
        let (primary, learner) = race(seed);
        assert_eq!(everything(&primary), everything(&learner), "seed {seed}");
        assert_eq!(primary, learner, "seed {seed}");
    }
}

#[test]
fn a_late_chunk_neither_overwrites_nor_resurrects() {
    let mut engine = MemoryEngine::new(2);
    let put = |op, key, value| entry(op, Key::from_static(key), EntryChange::Put(value));
    let new = Value::from_static(b"new");
    engine.apply(SET, revision(7), &put(7, b"written", new.clone()), true);
    let delete = entry(8, Key::from_static(b"deleted"), EntryChange::Delete);
    engine.apply(SET, revision(8), &delete, true);
    let old = |key: &'static [u8]| Row::new(Key::from_static(key), plain("old".into(), 3));
    let chunk = [old(b"deleted"), old(b"untouched"), old(b"written")];
    let all = ChunkRange { after: None, through: None };
    engine.store_chunk(SET, all, revision(6), &chunk);
    assert_eq!(engine.get(SET, b"written"), Some(plain(new, 7)));
    assert_eq!(engine.get(SET, b"deleted"), None);
    let untouched = Some(plain(Value::from_static(b"old"), 3));
    assert_eq!(engine.get(SET, b"untouched"), untouched);

    engine.drop_tombstones(SET);
    engine.store_chunk(SET, all, revision(6), &chunk);
    assert!(engine.get(SET, b"deleted").is_some(), "only the tombstone blocked it");
}

#[test]
fn small_values_are_copied_for_readers_and_large_ones_shared() {
    let mut engine = MemoryEngine::new(2);
    let batch = Value::from(vec![7_u8; 1 << 16]);
    let lengths = [0, 10, COPIED_BYTES_MAX, COPIED_BYTES_MAX + 1, COPIED_BYTES_MAX, 3, 3];
    for (length, op) in lengths.into_iter().zip(1..) {
        let value = batch.slice(100..100 + length);
        let key = Key::from_static(b"k");
        engine.apply(SET, revision(op), &entry(op, key, EntryChange::Put(value)), false);
        assert!(batch.is_unique(), "the stored value keeps the batch alive");
        let StoredValue { value: first, revision: at, .. } =
            engine.get(SET, b"k").expect("just stored");
        let second = engine.get(SET, b"k").expect("just stored").value;
        assert_eq!((at, &first), (revision(op), &second));
        assert_eq!(first.len(), length);
        let shared = first.as_ptr() == second.as_ptr();
        assert_eq!(shared, length > COPIED_BYTES_MAX || length == 0, "of {length} bytes");
        assert_eq!(engine.set_stats(SET), DataSize { keys: 1, bytes: 1 + length as u64 });
    }
}

#[test]
fn system_rows_count_as_bytes_but_not_as_keys() {
    let mut engine = MemoryEngine::new(2);
    let (key, expiration) = (Key::from("key"), Expiration::At(Expiry(5)));
    let index = IndexEntry { key: key.clone(), expiration };
    let mut apply = |op, rows| {
        let change = EntryChange::Rows(Box::new(RowsChange { rows, outcome: None }));
        engine.apply(SET, revision(op), &entry(op, Key::new(), change), false);
        engine.set_stats(SET)
    };
    let put =
        RowChange { key, value: Some(Value::from("value")), expiration, kind: ValueKind::String };
    let bytes = 8 + index.row_key().len() as u64;
    assert_eq!(apply(1, vec![put, index.put()]), DataSize { keys: 1, bytes });
    assert_eq!(apply(2, vec![index.delete()]), DataSize { keys: 1, bytes: 8 });
}

#[test]
fn the_change_log_grows_with_the_data() {
    let known_from = |value_bytes: usize| {
        let mut engine = MemoryEngine::new(2);
        let value = Value::from(vec![0; value_bytes]);
        for op in 1..=10_000 {
            let put = entry(op, format!("{op:040}").into(), EntryChange::Put(value.clone()));
            engine.apply(SET, revision(op), &put, false);
        }
        engine.contents(SET).change_log.known_from()
    };
    assert!(known_from(1) > Op(5_000));
    assert_eq!(known_from(1_000), Op(0));
}

#[test]
fn a_key_of_any_length_is_stored() {
    // A peer's frame may contain a key that exceeds the cluster's limit for clients. The engine
    // must not panic.
    let mut engine = MemoryEngine::new(2);
    let key = Key::from(vec![7_u8; 1 << 17]);
    let put = EntryChange::Put(Value::from_static(b"v"));
    engine.apply(SET, revision(1), &entry(1, key.clone(), put), false);
    assert_eq!(engine.get(SET, &key), Some(plain(Value::from_static(b"v"), 1)));
}

#[test]
fn prefetching_any_keys_changes_nothing() {
    let mut engine = MemoryEngine::new(2);
    let (here, gone, large) = (b"here", b"gone", b"large");
    for (op, key, bytes) in [(1, &here[..], 3), (2, gone, 0), (3, large, COPIED_BYTES_MAX + 1)] {
        let put = EntryChange::Put(Value::from(vec![1; bytes]));
        engine.apply(SET, revision(op), &entry(op, Key::from_static(key), put), false);
    }
    let delete = entry(4, Key::from_static(gone), EntryChange::Delete);
    engine.apply(SET, revision(4), &delete, true);
    let before = engine.clone();
    // A key set without records, and one that this engine was not created for.
    let other: [(KeySet, &[u8]); 2] = [(KeySet(0), here), (KeySet(9), here)];
    let keys = [&here[..], gone, large, b"never"].map(|key| (SET, key));
    engine.prefetch_keys(&[&keys[..], &other].concat());
    engine.prefetch_keys(&[]);
    assert_eq!(engine, before);
}

#[test]
fn a_slot_of_a_record_takes_32_bytes() {
    // With ten million keys, each additional byte costs 10 MB per replica.
    assert_eq!(size_of::<StoredRecord>(), 32);
}
