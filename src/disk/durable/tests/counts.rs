//! Goal: a count is exact as of its start, whenever it completes, across checkpoints, clears,
//! resyncs, restarts and rollbacks. It scans only if the stored counts are unknown.
//! Method: random effects, with counts that complete late, are compared with a scan of the model.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::database::Database;
use tandem_protocol::key_counts::KeyCounts;
use tandem_protocol::keyspace::{Keyspace, NamespaceId, NamespacePrefix};
use tandem_protocol::types::{EntryChange, Key, KeySet, Revision, Value};
use tandem_replication::effect::{PageLimits, ReadToken, StoreEffect, StoreRead, WorkerInput};
use tempfile::tempdir;

use super::crash_cycles::{WorkerRun, open};
use super::fake_disk::{BYTES_PER_READ, PROBE};
use super::model::{EffectGenerator, KINDS, Model};
use super::sim_disk::SimDisk;
use super::{KEY_SETS, TestRng, log_entry, open_on_disk};
use crate::durable::base::{CheckpointMeta, StoredCounts};
use crate::durable::counts::{KeyCounter, SEAL_DISK_BYTES_MAX};
use crate::durable::store::rows::KEY_MAX;
use crate::durable::{DurableEngine, RecoveredEngine};

const SET: KeySet = KeySet(0);

/// Runs the waiting counts.
fn finish(engine: &mut DurableEngine) -> Vec<WorkerInput> {
    let answers = engine.next_count().map(|it| it.answers().expect("the store is readable"));
    answers.into_iter().flatten().map(WorkerInput::from).collect()
}

/// Makes the counts of all key sets unknown, as after a checkpoint of an older version.
fn forget_counts(engine: &mut DurableEngine) {
    let unknown = (0..KEY_SETS).map(|set| (KeySet(set), None)).collect();
    engine.counter = KeyCounter::new(engine.base(), KEY_SETS, Some(unknown), PROBE);
}

/// Runs random effects and counts through several restarts.
fn compare_with_model(seed: u64, open: impl Fn() -> RecoveredEngine) {
    let (mut rng, mut model) = (TestRng(seed), Model::new(KEY_SETS));
    for _ in 0..4 {
        let mut run = WorkerRun::of(open());
        if rng.below(3) == 0 {
            forget_counts(&mut run.engine);
        }
        model.restart();
        let mut generator = EffectGenerator::of(&model, KINDS);
        let (mut expected, mut answers) = (BTreeMap::new(), Vec::new());
        let period = 1 + rng.below(40);
        for token in (0..300).map(ReadToken) {
            assert!(run.step(&mut rng, &mut generator, &mut model).is_ok(), "the disk is healthy");
            if rng.below(period) == 0 {
                let set = KeySet(rng.below(KEY_SETS.into()) as u16);
                let rows = model.store.records().range(set, b"", None, PageLimits::ALL).records;
                expected.insert(token, rows.iter().map(|it| &it.key).collect::<KeyCounts>());
                answers.extend(run.engine.read(StoreRead::Count { set, token }).expect("a count"));
            }
            if rng.below(20) == 0 {
                answers.extend(finish(&mut run.engine));
            }
        }
        answers.extend(finish(&mut run.engine));
        for answer in answers {
            let WorkerInput::CountDone { token, counts, .. } = answer else { panic!("{answer:?}") };
            assert_eq!(Some(*counts), expected.remove(&token), "seed {seed}, {token:?}");
        }
        assert!(expected.is_empty(), "seed {seed}: unanswered counts");
        run.shut_down();
    }
}

#[test]
fn counts_agree_with_the_model() {
    for seed in 0..100 {
        let disk = SimDisk::default();
        compare_with_model(seed, || open(&disk).expect("the disk is healthy"));
    }
}

#[test]
fn counts_of_the_real_store_agree_with_the_model() {
    let directory = tempdir().expect("a temporary directory");
    compare_with_model(7, || open_on_disk(directory.path()));
}

/// Applies a put or a delete without logging it, so that only a checkpoint preserves it.
fn write(engine: &mut DurableEngine, key: impl Into<Key>, is_put: bool) {
    let change = if is_put { EntryChange::Put(Value::from("v")) } else { EntryChange::Delete };
    let entry = log_entry(1, key.into(), change);
    let revision = Revision::default();
    let effect = StoreEffect::Apply { set: SET, revision, entry, keep_tombstone: false };
    engine.perform(effect).expect("the store is readable");
}

/// Writes a checkpoint, and returns its counts.
fn checkpoint(RecoveredEngine { engine, log, .. }: &mut RecoveredEngine) -> Option<StoredCounts> {
    let (_, mut checkpoint) = engine.begin_checkpoint(Model::new(KEY_SETS).holdings());
    let from = log.cut().expect("the disk has space");
    checkpoint.write(from).expect("the disk has space");
    engine.end_checkpoint(from);
    engine.base().meta().expect("the store is readable").counts
}

fn count(engine: &mut DurableEngine) -> KeyCounts {
    let inline = engine.read(StoreRead::Count { set: SET, token: ReadToken(0) }).expect("a count");
    match inline.or_else(|| finish(engine).pop()) {
        Some(WorkerInput::CountDone { counts, .. }) => *counts,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_counts_of_namespaces_survive_a_restart() {
    let directory = tempdir().expect("a temporary directory");
    let prefix = NamespacePrefix::new(NamespaceId([1; 6]), Some(SET));
    let in_namespace =
        Database::ALL.map(|it| Keyspace::Namespace(prefix).qualify(&it.key(&Key::from("a"))));
    let mut keys = vec![Key::from("a"), in_namespace[0].clone(), in_namespace[15].clone()];
    let mut found = open_on_disk(directory.path());
    keys.iter().for_each(|key| write(&mut found.engine, key.clone(), true));
    while let Some(last) = keys.last().cloned() {
        let expected = KeyCounts::from_iter(&keys);
        checkpoint(&mut found);
        drop(found);
        found = open_on_disk(directory.path());
        assert_eq!(checkpoint(&mut found), Some(vec![(SET, Some(expected.clone()))]));
        assert_eq!(count(&mut found.engine), expected);
        write(&mut found.engine, last, false);
        keys.pop();
    }
}

#[test]
fn stored_counts_are_ignored_after_a_checkpoint_of_an_older_version() {
    let directory = tempdir().expect("a temporary directory");
    let numbered = Database::ALL[3].key(&Key::from("a"));
    let mut found = open_on_disk(directory.path());
    write(&mut found.engine, "a", true);
    write(&mut found.engine, numbered.clone(), true);
    let both = KeyCounts::from_iter([&b"a"[..], &numbered[..]]);
    assert_eq!(checkpoint(&mut found), Some(vec![(SET, Some(both))]));

    write(&mut found.engine, "a", false);
    let log_from = found.log.cut().expect("the disk has space");
    let older = CheckpointMeta { log_from, ..CheckpointMeta::default() };
    let changes = found.engine.layers.freeze();
    found.engine.base().checkpoint(&changes, &older).expect("the disk has space");
    drop(found);

    let mut found = open_on_disk(directory.path());
    assert_eq!(found.engine.base().meta().expect("the store is readable").counts, None);
    let one = KeyCounts::from_iter([&numbered]);
    assert_eq!(count(&mut found.engine), one);
    assert!(checkpoint(&mut found).is_some_and(|it| it.contains(&(SET, Some(one)))));
}

#[test]
fn a_checkpoint_stops_counting_if_that_reads_too_much() {
    let mut found = open(&SimDisk::default()).expect("an empty disk");
    found.engine.counter = KeyCounter::new(found.engine.base(), KEY_SETS, None, PROBE);
    write(&mut found.engine, "500", true);
    checkpoint(&mut found);
    BYTES_PER_READ.set(SEAL_DISK_BYTES_MAX / 2);
    for number in 0..1_000 {
        write(&mut found.engine, number.to_string(), true);
    }
    assert_eq!(checkpoint(&mut found), Some(vec![(SET, None)]));
    write(&mut found.engine, "0", false);
    let counts = count(&mut found.engine);
    assert_eq!(counts.total(), 999);
    assert_eq!(checkpoint(&mut found), Some(vec![(SET, Some(counts))]));
    BYTES_PER_READ.set(0);
}

#[test]
fn a_checkpoint_keeps_counting_for_a_key_set_that_is_being_counted() {
    let mut found = open(&SimDisk::default()).expect("an empty disk");
    found.engine.counter = KeyCounter::new(found.engine.base(), KEY_SETS, None, PROBE);
    write(&mut found.engine, "500", true);
    checkpoint(&mut found);
    BYTES_PER_READ.set(SEAL_DISK_BYTES_MAX / 2);
    assert_eq!(count(&mut found.engine).total(), 1);
    let keys = || (0..1_000).map(|number| number.to_string());
    for expected in [Some(KeyCounts::from_iter(keys())), None] {
        keys().for_each(|key| write(&mut found.engine, key, true));
        assert_eq!(checkpoint(&mut found), Some(vec![(SET, expected)]));
    }
    BYTES_PER_READ.set(0);
}

#[test]
fn a_checkpoint_does_not_wait_for_a_scan() {
    let directory = tempdir().expect("a temporary directory");
    let mut found = open_on_disk(directory.path());
    let key = |number: u32| format!("{number:05}");
    let mut keys: BTreeSet<u32> = (0..20_000).step_by(2).collect();
    keys.iter().for_each(|&number| write(&mut found.engine, key(number), true));
    checkpoint(&mut found);
    forget_counts(&mut found.engine);

    // Each round starts a count, and scans one page during a checkpoint and one after it. The
    // checkpoint changes keys on both sides of the scan's position.
    let (mut rng, mut expected) = (TestRng(1), Vec::new());
    let RecoveredEngine { engine, log, .. } = &mut found;
    for token in (0..3).map(ReadToken) {
        expected.push(keys.len() as u64);
        assert!(engine.read(StoreRead::Count { set: SET, token }).expect("a count").is_none());
        let task = engine.next_count().expect("the count is queued");
        for _ in 0..3_000 {
            let (number, is_put) = (rng.below(20_000) as u32, rng.below(3) > 0);
            write(engine, key(number), is_put);
            keys.remove(&number);
            keys.extend(is_put.then_some(number));
        }
        let (_, mut checkpoint) = engine.begin_checkpoint(Model::new(KEY_SETS).holdings());
        let from = log.cut().expect("the disk has space");
        checkpoint.write(from).expect("the disk has space");
        let stored = engine.base().meta().expect("the store is readable").counts;
        assert!(stored.is_some_and(|it| it.contains(&(SET, None))), "the scan has not ended");
        assert!(task.scan_page().expect("the store is readable"));
        engine.end_checkpoint(from);
        drop(checkpoint);
        assert!(task.scan_page().expect("the store is readable"));
    }
    expected.push(keys.len() as u64);
    assert!(engine.read(StoreRead::Count { set: SET, token: ReadToken(3) }).is_ok());
    let total = |answer| match answer {
        WorkerInput::CountDone { counts, .. } => counts.total(),
        other => panic!("{other:?}"),
    };
    assert_eq!(Vec::from_iter(finish(engine).into_iter().map(total)), expected);
    let counts = KeyCounts::from_iter(keys.into_iter().map(key));
    assert!(checkpoint(&mut found).is_some_and(|it| it.contains(&(SET, Some(counts)))));
}

#[test]
fn an_oversized_key_is_counted_once() {
    let directory = tempdir().expect("a temporary directory");
    let long = Key::from(vec![b'k'; KEY_MAX + 1]);
    let mut found = open_on_disk(directory.path());
    for _ in 0..2 {
        write(&mut found.engine, long.clone(), true);
        checkpoint(&mut found);
        assert_eq!(count(&mut found.engine).total(), 1);
    }
    drop(found);
    let mut found = open_on_disk(directory.path());
    assert_eq!(count(&mut found.engine).total(), 1);
    write(&mut found.engine, long, false);
    assert_eq!(count(&mut found.engine).total(), 0);
}

#[test]
fn counts_are_exact_at_the_edges_of_a_gap() {
    let key = |number: u32| format!("{number:04}");
    for (stored, expected) in [(999, 501), (1_000, 500), (1_499, 500), (1_500, 501)] {
        for tombstone in [None, Some(1_001)] {
            let directory = tempdir().expect("a temporary directory");
            let mut found = open_on_disk(directory.path());
            write(&mut found.engine, key(stored), true);
            tombstone.into_iter().for_each(|it| write(&mut found.engine, key(it), false));
            checkpoint(&mut found);
            (1_000..1_500).for_each(|it| write(&mut found.engine, key(it), true));
            checkpoint(&mut found);
            assert_eq!(count(&mut found.engine).total(), expected, "{stored}, {tombstone:?}");
        }
    }
}
