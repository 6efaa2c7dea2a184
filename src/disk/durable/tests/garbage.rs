//! Goal: where no major compaction fits, garbage collection frees the space of deleted and
//! overwritten rows. It changes no read, even if it is interrupted, and ends no snapshot.
//! Method: a real store with small tables. After random checkpoints, compactions and collections it
//! is compared with a map.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use super::damaged_tables::copy_directory;
use super::*;
use crate::durable::store::incremental_sync::tables_directory;
use crate::durable::store::salvage::table_path;

const SMALL: StoreResourceLimits = StoreResourceLimits { table_bytes: 512 << 10, ..RESOURCES };
const KEYS: u64 = 4_000;
const VALUE_BYTES: usize = 1_000;

/// A store, and the op of the last write to each key that it should have.
struct ModelledStore {
    directory: TempDir,
    store: Arc<FjallStore>,
    ops: BTreeMap<(KeySet, [u8; 8]), u64>,
    last_op: u64,
}

fn value(op: u64) -> Vec<u8> {
    op.to_be_bytes().repeat(VALUE_BYTES / 8)
}

fn place(number: u64) -> (KeySet, [u8; 8]) {
    (KeySet((number % u64::from(KEY_SETS)) as u16), number.to_be_bytes())
}

fn open_small(directory: &Path) -> FjallStore {
    FjallStore::open(directory, SMALL).expect("the store opens")
}

fn collect(store: &FjallStore) {
    store.reclaim_by_table().expect("a collection");
}

impl ModelledStore {
    /// A store with all keys in the tables of its lowest level.
    fn filled() -> ModelledStore {
        let directory = tempdir().expect("a directory");
        let store = Arc::new(open_small(directory.path()));
        let mut filled = ModelledStore { directory, store, ops: BTreeMap::new(), last_op: 0 };
        for rest in 0..4 {
            filled.write(None, (rest..KEYS).step_by(4).map(|number| (number, true)));
        }
        filled.store.merge().expect("a compaction");
        assert_eq!(filled.store.runs(), 0);
        filled
    }

    /// Writes a checkpoint that clears a key set, and then puts (true) or deletes each key.
    fn write(&mut self, cleared: Option<KeySet>, keys: impl Iterator<Item = (u64, bool)>) {
        let mut changes = Overlay::new(KEY_SETS.into());
        if let Some(cleared) = cleared {
            changes.clear(cleared);
            self.ops.retain(|&(set, _), _| set != cleared);
        }
        for (number, is_put) in keys {
            self.last_op += 1;
            let ((set, key), op) = (place(number), self.last_op);
            changes.put(set, &key, is_put.then(|| value(op)).as_deref(), revision(op));
            match is_put {
                true => self.ops.insert((set, key), op),
                false => self.ops.remove(&(set, key)),
            };
        }
        let meta = CheckpointMeta { log_from: self.last_op, ..CheckpointMeta::default() };
        self.store.checkpoint(&changes, &meta).expect("a checkpoint");
    }

    fn delete_every(&mut self, step: usize) {
        self.write(None, (0..KEYS).step_by(step).map(|number| (number, false)));
    }

    /// Compares point reads, which follow the order of the runs, and scans, which follow the
    /// sequence numbers.
    fn assert_matches(&self, store: &FjallStore) {
        for (set, key) in (0..KEYS).map(place) {
            let found = store.get(set, &key).expect("a read").map(|row| row.value.to_vec());
            assert!(found == self.ops.get(&(set, key)).map(|&op| value(op)), "{key:?}");
        }
        let mut scanned = Vec::new();
        for set in (0..KEY_SETS).map(KeySet) {
            let page = store.range(set, Bound::Unbounded, ScanLimit::ALL).expect("a scan");
            scanned.extend(page.records.iter().map(|record| record.revision.op.0));
        }
        assert!(scanned.iter().eq(self.ops.values()));
        assert_eq!(store.meta().expect("the last checkpoint").log_from, self.last_op);
    }

    fn file_bytes(&self) -> u64 {
        assert!(!self.directory.path().join("replaced").exists());
        let files = fs::read_dir(tables_directory(self.directory.path())).expect("the tables");
        files.map(|file| file.and_then(|file| file.metadata()).expect("a table").len()).sum()
    }
}

#[test]
fn deleted_rows_are_freed_in_proportion() {
    for (step, percent_max) in [(8, 90), (2, 53), (1, 3)] {
        let mut modelled = ModelledStore::filled();
        let before = modelled.file_bytes();
        modelled.delete_every(step);
        collect(&modelled.store);
        let percent = modelled.file_bytes() * 100 / before;
        assert!(percent <= percent_max, "{percent}% remain without one in {step} keys");
        assert_eq!(modelled.store.runs(), 1, "no compaction has run");
        modelled.assert_matches(&modelled.store);
        let damaged = modelled.store.scrub(&mut |_| {}).expect("a scrub").damaged;
        assert!(damaged.is_empty(), "{damaged:?}");
    }
}

#[test]
fn tombstones_are_dropped_after_their_values() {
    let mut modelled = ModelledStore::filled();
    modelled.delete_every(1);
    collect(&modelled.store);
    assert!(modelled.store.tombstones() < 20, "only the emptied tables have one");
}

#[test]
fn little_garbage_rewrites_no_table() {
    let mut modelled = ModelledStore::filled();
    modelled.delete_every(100);
    let before = modelled.file_bytes();
    collect(&modelled.store);
    assert_eq!(modelled.file_bytes(), before);
}

#[test]
fn a_tombstone_is_kept_for_an_older_value_even_if_it_is_shadowed() {
    let mut modelled = ModelledStore::filled();
    // So few deletes leave the old tables unchanged.
    let keys = |is_put| {
        let others = (KEYS..2 * KEYS).map(|number| (number, true));
        (0..KEYS).step_by(100).map(move |number| (number, is_put)).chain(others)
    };
    modelled.write(None, keys(false));
    modelled.write(None, keys(true));
    let before = modelled.file_bytes();
    collect(&modelled.store);
    assert!(modelled.file_bytes() < before * 7 / 10);
    assert_eq!(modelled.store.tombstones(), KEYS / 100);
    modelled.assert_matches(&modelled.store);
}

#[test]
fn a_collection_without_space_asks_for_a_retry() {
    let mut modelled = ModelledStore::filled();
    modelled.delete_every(2);
    let ModelledStore { directory, store, .. } = modelled;
    drop(store);
    for stores in [1 << 32, 1] {
        let resources = StoreResourceLimits { stores, ..SMALL };
        let store = FjallStore::open(directory.path(), resources).expect("the store opens");
        collect(&store);
        assert_eq!(store.has_unreclaimed_tables(), stores > 1);
    }
}

#[test]
fn collections_between_random_checkpoints_change_no_read() {
    for seed in 0..3 {
        let (mut rng, mut modelled) = (TestRng(seed), ModelledStore::filled());
        for _ in 0..12 {
            for _ in 0..=rng.below(3) {
                let cleared = (rng.below(12) == 0).then(|| place(rng.below(KEYS)).0);
                let (first, puts) = (rng.below(KEYS), rng.below(5));
                let keys = (first..KEYS.min(first + 1_500)).step_by(1 + rng.below(3) as usize);
                modelled.write(cleared, keys.map(|number| (number, rng.below(4) < puts)));
            }
            collect(&modelled.store);
            modelled.assert_matches(&modelled.store);
            modelled.store.merge().expect("a compaction");
        }
    }
}

#[test]
fn checkpoints_continue_during_collections() {
    let mut modelled = ModelledStore::filled();
    let (store, is_over) = (modelled.store.clone(), Arc::new(AtomicBool::new(false)));
    let collector = std::thread::spawn({
        let is_over = is_over.clone();
        move || {
            while !is_over.load(Ordering::Relaxed) {
                collect(&store);
            }
        }
    });
    for round in 0..20 {
        let cleared = (round % 7 == 6).then_some(KeySet(1));
        modelled.write(cleared, (round % 5..KEYS).step_by(5).map(|number| (number, round % 3 > 0)));
        modelled.assert_matches(&modelled.store);
    }
    is_over.store(true, Ordering::Relaxed);
    collector.join().expect("the collections succeed");
}

#[test]
fn a_crash_before_or_after_the_new_manifest_changes_no_read() {
    let mut modelled = ModelledStore::filled();
    modelled.delete_every(2);
    let copy = |directory: &Path| {
        let copy = tempdir().expect("a directory");
        copy_directory(directory, copy.path());
        copy
    };
    let before = copy(modelled.directory.path());
    collect(&modelled.store);
    let after = copy(modelled.directory.path());
    // Both have the old and the new tables, and the copy of the old manifest.
    copy_directory(&tables_directory(after.path()), &tables_directory(before.path()));
    copy_directory(&tables_directory(before.path()), &tables_directory(after.path()));
    fs::copy(before.path().join("files.copy"), after.path().join("files.copy")).expect("a copy");
    fs::write(table_path(before.path(), 1_000), "an incomplete table").expect("a new file");
    let table_count = |crashed: &TempDir| {
        fs::read_dir(tables_directory(crashed.path())).expect("the tables").count()
    };
    for crashed in [before, after] {
        let store = open_small(crashed.path());
        modelled.assert_matches(&store);
        assert_eq!(store.repaired_at_open(), 0);
        assert_eq!(table_count(&crashed), table_count(&modelled.directory));
    }
}

#[test]
fn a_collection_waits_for_a_snapshot() {
    let mut modelled = ModelledStore::filled();
    let (set, before) = (KeySet(0), modelled.file_bytes());
    assert!(modelled.store.pin(set));
    modelled.delete_every(1);
    collect(&modelled.store);
    let page = modelled.store.pinned_range(set, Bound::Unbounded, ScanLimit::ALL);
    let rows = page.expect("a scan").expect("the snapshot is kept").records.len() as u64;
    assert_eq!(rows, KEYS.div_ceil(KEY_SETS.into()));
    modelled.store.unpin(set);
    modelled.store.merge().expect("a collection");
    assert!(modelled.file_bytes() < before / 10);
}

#[test]
fn a_damaged_table_is_salvaged_and_then_collected() {
    let mut modelled = ModelledStore::filled();
    let before = modelled.file_bytes();
    let tables = fs::read_dir(tables_directory(modelled.directory.path())).expect("the tables");
    let paths = tables.map(|file| file.expect("a table").path());
    let damaged = paths.max_by_key(|path| path.metadata().expect("a table").len());
    let damaged = damaged.expect("the store has tables");
    modelled.delete_every(2);
    let mut bytes = fs::read(&damaged).expect("the table");
    bytes[100_000] ^= 1;
    fs::write(&damaged, bytes).expect("the table");
    collect(&modelled.store);
    assert_eq!((modelled.store.salvaged_tables(), modelled.store.take_losses().len()), (1, 1));
    assert!(modelled.file_bytes() < before * 6 / 10);
}
