//! Goal: a read returns the current data despite concurrent writes and checkpoints, and the worker
//! does not read the base store itself if values may be large, or while reads reach the disk.
//! Method: the test runs the disk reads, interleaved with writes and checkpoints.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tandem_protocol::types::{EntryChange, Key, KeySet, Op, Record};
use tandem_replication::effect::{PageLimits, ReadToken, StoreRead, WorkerInput};
use tandem_store::ChunkRange;

use crate::durable::async_reads::{CACHED_STREAK, DiskReadQueue, READS_IN_FLIGHT_MAX};
use crate::durable::base::CheckpointMeta;
use crate::durable::layers::LayeredStore;
use crate::durable::tests::fake_disk::{BYTES_PER_READ, PROBE};
use crate::durable::tests::sim_disk::SimDisk;
use crate::durable::tests::sim_store::SimStore;
use crate::durable::tests::{log_entry, revision};

const SET: KeySet = KeySet(0);

struct Engine {
    reads: DiskReadQueue,
    layers: LayeredStore,
    disk_reads: usize,
}

impl Engine {
    fn new(allows_large: bool) -> Engine {
        let base = SimStore::open(SimDisk::default()).expect("an empty disk");
        let reads = DiskReadQueue::new(allows_large, PROBE);
        Engine { reads, layers: LayeredStore::new(1, Arc::new(base)), disk_reads: 0 }
    }

    fn put(&mut self, key: &'static str, op: u64) {
        self.layers.recent.put(SET, key.as_bytes(), Some(op.to_string().as_bytes()), revision(op));
    }

    fn checkpoint(&mut self) {
        let changes = self.layers.freeze();
        let meta = CheckpointMeta::default();
        self.layers.base.checkpoint(&changes, &meta).expect("the disk has space");
        self.layers.frozen = None;
        self.reads.invalidate();
    }

    fn begin(&mut self, token: u64, key: &'static str) -> Option<WorkerInput> {
        let read = StoreRead::Get { set: SET, token: ReadToken(token), key: key.into() };
        self.reads.begin(&self.layers, read).expect("the read succeeds")
    }

    fn scan(&mut self, token: u64) -> Option<WorkerInput> {
        let (set, token, prefix, after) = (SET, ReadToken(token), Key::new(), None);
        let size = PageLimits::new(10, 1_000);
        let read = StoreRead::Range { set, token, prefix, after, size };
        self.reads.begin(&self.layers, read).expect("the read succeeds")
    }

    /// Runs disk reads until none is pending.
    fn settle(&mut self) -> Vec<WorkerInput> {
        let mut answers = Vec::new();
        while let Some(lookup) = self.reads.next_lookup() {
            self.disk_reads += 1;
            let rows = lookup.read().expect("the read succeeds");
            answers.extend(self.reads.on_disk_read(&self.layers, rows).expect("the read succeeds"));
        }
        answers
    }
}

/// The token of a read, and the ops of the records that it found.
fn found(answer: &WorkerInput) -> (u64, Vec<u64>) {
    match answer {
        WorkerInput::ReadDone { token, found, .. } => {
            (token.0, found.iter().map(|it| it.revision.op.0).collect())
        }
        WorkerInput::RangeDone { token, records, .. } => {
            (token.0, records.iter().map(|it| it.revision.op.0).collect())
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn reads_wait_for_the_store_and_not_for_each_other() {
    let mut engine = Engine::new(true);
    engine.put("a", 1);
    engine.put("b", 2);
    engine.checkpoint();
    engine.put("c", 3);
    assert!(engine.begin(1, "a").is_none(), "the worker read the store");
    assert!(engine.scan(2).is_none(), "the worker read the store");
    assert!(engine.begin(3, "none").is_none(), "the worker read the store");
    let answer = engine.begin(4, "c").expect("it is in memory");
    assert_eq!(found(&answer), (4, vec![3]));
    let answers: Vec<_> = engine.settle().iter().map(found).collect();
    assert_eq!(answers, [(1, vec![1]), (2, vec![1, 2, 3]), (3, vec![])]);
}

#[test]
fn results_read_before_a_checkpoint_ended_are_discarded() {
    let mut engine = Engine::new(true);
    engine.put("a", 1);
    engine.checkpoint();
    assert!(engine.scan(1).is_none());
    let before = engine.reads.next_lookup().expect("it waits").read().expect("the read succeeds");
    engine.put("a", 2);
    engine.put("b", 3);
    engine.checkpoint();
    let answers = engine.reads.on_disk_read(&engine.layers, before).expect("the read succeeds");
    assert!(answers.is_empty(), "an answer without the newest writes");
    assert_eq!(engine.settle().iter().map(found).collect::<Vec<_>>(), [(1, vec![2, 3])]);
}

#[test]
fn reads_are_offloaded_while_they_reach_the_disk() {
    let mut engine = Engine::new(false);
    engine.put("a", 1);
    engine.checkpoint();
    assert!(engine.begin(0, "a").is_some() && engine.begin(0, "a").is_some(), "slow but cached");
    BYTES_PER_READ.set(4_096);
    assert!(engine.begin(0, "a").is_some(), "this read finds out");
    for bytes in [4_096, 0] {
        BYTES_PER_READ.set(bytes);
        for _ in 0..CACHED_STREAK {
            assert!(engine.begin(1, "a").is_none(), "the worker read the store");
            assert_eq!(engine.settle().iter().map(found).collect::<Vec<_>>(), [(1, vec![1])]);
        }
    }
    assert!(engine.begin(0, "a").is_some(), "the data is cached again");
}

/// An engine that has started to offload its reads.
fn cold_engine() -> Engine {
    let mut engine = Engine::new(false);
    BYTES_PER_READ.set(4_096);
    assert!(engine.begin(0, "none").is_some());
    BYTES_PER_READ.set(0);
    engine
}

#[test]
fn a_bounded_number_of_reads_complete_in_any_order() {
    let mut engine = cold_engine();
    engine.put("a", 1);
    engine.checkpoint();
    for token in 0..40 {
        assert!(engine.begin(token, "a").is_none());
    }
    let mut lookups: Vec<_> = std::iter::from_fn(|| engine.reads.next_lookup()).collect();
    assert_eq!(lookups.len(), READS_IN_FLIGHT_MAX);
    let last = lookups.pop().expect("a read").read().expect("the read succeeds");
    let answers = engine.reads.on_disk_read(&engine.layers, last).expect("the read succeeds");
    assert_eq!(answers.iter().map(found).collect::<Vec<_>>(), [(lookups.len() as u64, vec![1])]);

    let stale: Vec<_> = lookups.into_iter().map(|it| it.read().expect("a result")).collect();
    engine.put("a", 2);
    engine.checkpoint();
    for rows in stale {
        assert!(engine.reads.on_disk_read(&engine.layers, rows).expect("a retry").is_empty());
    }
    let answers = engine.settle();
    assert_eq!(answers.len(), 39);
    assert!(answers.iter().all(|it| found(it).1 == [2]));
}

#[test]
fn long_reads_need_few_disk_reads() {
    const KEYS: u64 = 4_000;
    let mut engine = cold_engine();
    for op in 1..=KEYS {
        let entry = log_entry(op, op.to_string().into(), EntryChange::Put("v".into()));
        engine.layers.apply(SET, revision(op), &entry, false).expect("the store is readable");
    }
    engine.checkpoint();
    let (set, token, span) = (SET, ReadToken(1), (Op(0), Op(KEYS)));
    let size = PageLimits::new(10_000, 1 << 20);
    for read in [
        StoreRead::Range { set, token, prefix: Key::new(), after: None, size },
        StoreRead::Changes {
            set,
            token,
            span,
            after_key: None,
            items_max: 1_000,
            bytes_max: 1 << 20,
        },
    ] {
        let expected = engine.layers.answer(&engine.layers.base, &read).expect("an answer");
        assert!(engine.reads.begin(&engine.layers, read).expect("a read").is_none());
        engine.disk_reads = 0;
        assert_eq!(format!("{:?}", engine.settle()), format!("{:?}", [expected]));
        assert!(engine.disk_reads <= 5, "{} disk reads", engine.disk_reads);
    }
}

#[test]
fn storing_a_chunk_looks_up_none_of_its_keys() {
    let base = Arc::new(SimStore::open(SimDisk::default()).expect("an empty disk"));
    let mut engine = Engine { layers: LayeredStore::new(1, base.clone()), ..Engine::new(false) };
    engine.put("newer", 9);
    engine.put("older", 1);
    engine.checkpoint();
    let revision = revision(5);
    let keys = ["absent", "newer", "older"];
    let rows = keys.map(|key| Record { key: key.into(), value: "v".into(), revision }.into());
    let (range, before) =
        (ChunkRange { after: None, through: None }, base.lookups.load(Ordering::Relaxed));
    engine.layers.store_chunk(SET, range, revision, &rows).expect("the store can be read");
    assert_eq!(base.lookups.load(Ordering::Relaxed), before);
    let stored = |key: &str| engine.layers.get(SET, key.as_bytes()).expect("the read succeeds");
    assert_eq!(keys.map(|key| stored(key).map(|it| it.revision.op.0)), [Some(5), Some(9), Some(5)]);
}
