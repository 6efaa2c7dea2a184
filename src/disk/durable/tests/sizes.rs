//! Goal: the durable engine knows the size of each key set after writes, deletes, copies,
//! checkpoints and restarts, also if they happen during a recount.
//! Method: the real store, compared with the exact counters of the memory engine.

use tandem_protocol::row::Expiration;
use tandem_protocol::space::DataSize;
use tandem_protocol::system::IndexEntry;
use tandem_protocol::types::{EntryChange, Expiry, Key, KeySet, RowsChange, Value};
use tandem_replication::effect::StoreEffect;
use tempfile::tempdir;

use super::super::{CHECKPOINT_FILES, DurableEngine};
use super::model::{EffectGenerator, KINDS, Model};
use super::{FILE_BYTES, KEY_SETS, TestRng, log_entry, open_on_disk, revision};
use crate::durable::tests::crash_cycles::{WorkerRun, open};
use crate::durable::tests::sim_disk::SimDisk;

const SET: KeySet = KeySet(0);

fn recount(engine: &mut DurableEngine, set: KeySet) {
    while let Some(page) = engine.page_to_count(set) {
        engine.count_page(page.read().expect("the store is readable"));
    }
}

#[test]
fn sizes_agree_with_the_model_across_restarts_and_concurrent_writes() {
    let mut unknown = 0;
    for seed in 0..30 {
        let (disk, mut rng, mut model) = (SimDisk::default(), TestRng(seed), Model::new(KEY_SETS));
        for _ in 0..4 {
            let mut life = WorkerRun::of(open(&disk).expect("the disk is healthy"));
            model.restart();
            let mut generator = EffectGenerator::of(&model, KINDS);
            let mut in_flight = None;
            for _ in 0..200 {
                assert!(life.step(&mut rng, &mut generator, &mut model).is_ok());
                let set = KeySet(rng.below(KEY_SETS.into()) as u16);
                if rng.below(20) == 0 {
                    match in_flight.take() {
                        Some(page) => life.engine.count_page(page),
                        None => {
                            let page = life.engine.page_to_count(set);
                            in_flight = page.map(|it| it.read().expect("the store is readable"));
                        }
                    }
                }
                match life.engine.layers.size(set) {
                    Some(size) => {
                        assert_eq!(size, model.store.records().set_stats(set), "seed {seed}")
                    }
                    None => unknown += 1,
                }
            }
            for set in (0..KEY_SETS).map(KeySet) {
                recount(&mut life.engine, set);
                let expected = model.store.records().set_stats(set);
                assert_eq!(life.engine.layers.size(set), Some(expected));
            }
            life.shut_down();
        }
    }
    assert!(unknown > 1_000, "only {unknown} steps happened during a recount");
}

fn apply(engine: &mut DurableEngine, keys: std::ops::Range<u64>, change: &EntryChange) {
    for key in keys {
        let entry = log_entry(1, Key::copy_from_slice(&key.to_be_bytes()), change.clone());
        let revision = revision(1);
        let effect = StoreEffect::Apply { set: SET, revision, entry, keep_tombstone: false };
        engine.perform(effect).expect("the store is readable");
    }
}

fn checkpoint(engine: &mut DurableEngine) {
    let (_, mut checkpoint) = engine.begin_checkpoint(Model::new(KEY_SETS).holdings());
    checkpoint.write(1).expect("the disk has space");
    engine.end_checkpoint(1);
}

#[test]
fn a_large_key_set_is_estimated_and_becomes_exact_again_after_deletes() {
    let directory = tempdir().expect("a temporary directory");
    let mut engine = open_on_disk(directory.path()).engine;
    let put = EntryChange::Put(Value::from_static(b"12"));
    apply(&mut engine, 0..12_000, &put);
    checkpoint(&mut engine);
    let estimate = engine.layers.size(SET).expect("a new store needs no recount");
    assert!(estimate.keys.abs_diff(12_000) < 600 && estimate.bytes.abs_diff(120_000) < 6_000);
    drop(engine);

    let mut engine = open_on_disk(directory.path()).engine;
    assert_eq!(engine.layers.size(SET), None);
    recount(&mut engine, SET);
    assert_eq!(engine.layers.size(SET), Some(estimate));

    apply(&mut engine, 12_000..12_007, &put);
    apply(&mut engine, 1_500..12_000, &EntryChange::Delete);
    // The keys of this page are deleted and checkpointed before the page is counted.
    let stale = engine.page_to_count(SET).expect("the sample is depleted").read();
    apply(&mut engine, 0..100, &EntryChange::Delete);
    checkpoint(&mut engine);
    engine.count_page(stale.expect("the store is readable"));
    recount(&mut engine, SET);
    assert_eq!(engine.layers.size(SET), Some(DataSize { keys: 1_407, bytes: 14_070 }));
}

#[test]
fn many_small_rows_make_a_checkpoint_due_before_their_bytes_do() {
    let directory = tempdir().expect("a temporary directory");
    let mut engine = open_on_disk(directory.path()).engine;
    let mut rows = 0;
    while !engine.wants_checkpoint() {
        rows += 1;
        let expiration = Expiration::At(Expiry(rows));
        let index = IndexEntry { key: Key::from("key"), expiration };
        let change = RowsChange { rows: vec![index.put()], outcome: None };
        apply(&mut engine, 0..1, &EntryChange::Rows(Box::new(change)));
        assert!(rows * 32 < CHECKPOINT_FILES * FILE_BYTES, "{rows} rows in the memtable");
    }
    let size = engine.layers.size(SET).expect("a new store needs no recount");
    assert!(size.keys == 0 && size.bytes > 0, "index rows are not keys: {size:?}");
}
