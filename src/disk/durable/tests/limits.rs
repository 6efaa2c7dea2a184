//! Goal: the store accepts everything that the limits allow. Level 0 never has more runs than the
//! manifest can record, and a store that already has too many is repaired.
//! Method: the largest allowed records are written, compacted, and read after a restart. Many small
//! checkpoints are written, with and without compaction.

use std::ops::Bound;
use std::sync::Arc;

use tandem_protocol::limits::KEY_BYTES_MAX;
use tandem_protocol::types::{Incarnation, KeySet, Op};
use tempfile::{TempDir, tempdir};

use super::super::base::{BaseStore as _, CheckpointMeta, MajorCompaction, ScanLimit};
use super::super::store::FjallStore;
use super::model::Model;
use super::{FILE_BYTES, KEY_SETS, Overlay, RESOURCES, new_store, revision};
use crate::durable::store::compaction::RUNS_MAX;
use crate::durable::store::tables::FjallDatabase;
use crate::durable::tests::sim_disk::SimDisk;

#[test]
fn the_longest_keys_are_kept() {
    let (directory, store) = new_store();
    let longest = |last| [vec![0xff; KEY_BYTES_MAX as usize - 1], vec![last]].concat();
    let keys: Vec<_> = (0..4).map(longest).collect();
    for (key, op) in keys.iter().zip(1..) {
        let mut changes = Overlay::new(1);
        changes.put(KeySet(0), key, Some(b"value"), revision(op));
        store.checkpoint(&changes, &CheckpointMeta::default()).expect("a checkpoint");
    }
    store.reclaim(MajorCompaction::default()).expect("the disk has space");
    drop(store);
    let store = FjallStore::open(directory.path(), RESOURCES).expect("the store reopens");
    for (key, op) in keys.iter().zip(1..) {
        let found = store.get(KeySet(0), key).expect("the read succeeds");
        assert_eq!(found.map(|it| it.revision), Some(revision(op)));
    }
    let page = store.range(KeySet(0), Bound::Unbounded, ScanLimit::ALL).expect("the read succeeds");
    assert!(page.records.iter().map(|record| &record.key[..]).eq(keys.iter().map(|key| &key[..])));
}

/// Changes one key that every checkpoint overwrites, and one key that is unique to `number`.
fn changes(number: u64) -> Overlay {
    let revision = revision(number);
    let mut changes = Overlay::new(1);
    changes.put(KeySet(0), b"every", Some(&number.to_be_bytes()), revision);
    changes.put(KeySet(0), &number.to_be_bytes(), Some(b"value"), revision);
    changes
}

/// Checks that all `count` changes are present, and that reads return the latest value.
fn check_complete(store: &FjallStore, count: u64) {
    let found = store.get(KeySet(0), b"every").expect("it can be read").map(|it| it.revision.op);
    assert_eq!(found, Some(Op(count)));
    let page = store.range(KeySet(0), Bound::Unbounded, ScanLimit::ALL).expect("the read succeeds");
    assert_eq!(page.records.len() as u64, count + 1);
    for number in 1..=count {
        let found = store.get(KeySet(0), &number.to_be_bytes()).expect("the read succeeds");
        assert_eq!(found.map(|it| it.revision.op), Some(Op(number)), "of {count}");
    }
}

/// A store that was never compacted, as earlier versions could leave it.
fn unmerged(count: u64) -> TempDir {
    let directory = tempdir().expect("a temporary directory");
    let (tables, _) =
        FjallDatabase::open(directory.path(), RESOURCES).expect("a new directory is usable");
    for number in 1..=count {
        tables.checkpoint(&changes(number), &CheckpointMeta::default()).expect("a checkpoint");
    }
    assert_eq!(tables.runs() as u64, count);
    directory
}

#[test]
fn runs_left_by_an_earlier_version_are_compacted() {
    const COUNT: u64 = u8::MAX as u64;
    let directory = unmerged(COUNT);
    let store =
        FjallStore::open(directory.path(), RESOURCES).expect("the run count fits in the manifest");
    check_complete(&store, COUNT);
    store.merge().expect("the disk has space");
    assert!(store.runs() < RUNS_MAX / 2, "{} runs are left", store.runs());
    check_complete(&store, COUNT);
}

#[test]
fn a_manifest_with_an_overflowed_run_count_is_repaired() {
    for count in [256, 300, 520] {
        let directory = unmerged(count);
        let store =
            FjallStore::open(directory.path(), RESOURCES).expect("the manifest is repaired");
        check_complete(&store, count);
        store.merge().expect("the disk has space");
        check_complete(&store, count);
        drop(store);
        let store = FjallStore::open(directory.path(), RESOURCES).expect("the store reopens");
        check_complete(&store, count);
    }
}

#[test]
fn a_checkpoint_compacts_if_no_other_thread_does() {
    const COUNT: u64 = 3 * RUNS_MAX as u64;
    let (_directory, store) = new_store();
    for number in 1..=COUNT {
        store.checkpoint(&changes(number), &CheckpointMeta::default()).expect("a checkpoint");
        assert!(store.runs() <= RUNS_MAX, "{} runs after {number}", store.runs());
    }
    check_complete(&store, COUNT);
}

#[test]
fn writers_are_throttled_while_a_checkpoint_waits() {
    let found = super::open(&SimDisk::default()).expect("an empty disk");
    let mut engine = found.engine;
    engine.set_incarnation(Incarnation(1));
    let (_, waits) = engine.begin_checkpoint(Model::new(KEY_SETS).holdings());
    engine.set_lag_limit(8 * FILE_BYTES);
    // Log enough to make a checkpoint due, then half of the allowed lag, then the other half.
    for (bytes, strained) in [(0, 0..=0), (5, 0..=0), (4, 50..=100), (3, 100..=100)] {
        let mut written = 0;
        while written < bytes * FILE_BYTES {
            engine.set_incarnation(Incarnation(2));
            written += engine.next_batch().expect("a batch is due").payload.len() as u64;
        }
        let strain = (engine.strain() * 100.0) as u64;
        assert!(strained.contains(&strain), "{strain} % instead of {strained:?}");
    }
    drop(waits);
    engine.end_checkpoint(1);
    assert!(engine.strain() <= 0.0, "no checkpoint is in progress");
    engine.begin_checkpoint(Model::new(KEY_SETS).holdings());
    assert!(engine.strain() <= 0.0, "the next checkpoint resets the lag");
}

#[test]
fn deletes_add_a_run_to_a_full_level_0_only_if_the_remaining_data_fits() {
    for (runs, free_bytes, is_due) in
        [(RUNS_MAX, 0, true), (RUNS_MAX + 1, 0, false), (RUNS_MAX + 1, 1 << 20, true)]
    {
        let directory = unmerged(runs as u64);
        let store = FjallStore::open(directory.path(), RESOURCES).expect("the store reopens");
        let mut engine = super::open(&SimDisk::default()).expect("an empty disk").engine;
        engine.layers.sizes.record_write(KeySet(0), b"kept", Some(1_000));
        engine.layers.base = Arc::new(store);
        engine.pending_deletes.keys = 1;
        engine.set_low_on_space(Some(free_bytes));
        assert_eq!(engine.wants_checkpoint(), is_due, "{runs} runs, {free_bytes} bytes");
    }
}

#[test]
fn a_small_store_is_compacted_after_a_few_checkpoints() {
    let (_directory, store) = new_store();
    for number in 1..=20 {
        store.checkpoint(&changes(number), &CheckpointMeta::default()).expect("a checkpoint");
        store.merge().expect("the disk has space");
        assert!(store.runs() < 4, "{} runs after {number}", store.runs());
    }
    check_complete(&store, 20);
}

#[test]
fn small_checkpoints_over_a_large_store_are_compacted_within_level_0() {
    let (_directory, store) = new_store();
    let mut large = changes(1);
    large.put(KeySet(0), b"large", Some(&vec![1; 8 << 20]), revision(1));
    store.checkpoint(&large, &CheckpointMeta::default()).expect("a checkpoint");
    store.reclaim(MajorCompaction::default()).expect("the disk has space");
    for number in 2..=100 {
        store.checkpoint(&changes(number), &CheckpointMeta::default()).expect("a checkpoint");
        store.merge().expect("the disk has space");
        assert!(store.runs() <= RUNS_MAX / 2, "{} runs after {number}", store.runs());
        let found =
            store.get(KeySet(0), b"every").expect("it can be read").map(|it| it.revision.op);
        assert_eq!(found, Some(Op(number)), "the newest value wins");
    }
    assert!(store.runs() > 0, "the large table was not written again");
}
