//! Goal: a read returns the current data despite concurrent writes and checkpoints, and the worker
//! never reads the base store itself.
//! Method: the test runs the disk reads, interleaved with writes and checkpoints.

use std::sync::Arc;

use tandem_protocol::types::{Key, KeySet, LossEpoch, Op, Revision};
use tandem_replication::effect::{PageLimits, ReadToken, StoreRead, WorkerInput};

use crate::durable::async_reads::DiskReadQueue;
use crate::durable::base::CheckpointMeta;
use crate::durable::layers::LayeredStore;
use crate::durable::tests::sim_disk::SimDisk;
use crate::durable::tests::sim_store::SimStore;

const SET: KeySet = KeySet(0);

struct Engine {
    reads: DiskReadQueue,
    layers: LayeredStore,
}

impl Engine {
    fn new() -> Engine {
        let base = SimStore::open(SimDisk::default()).expect("an empty disk");
        let (reads, base) = DiskReadQueue::new(Arc::new(base));
        Engine { reads, layers: LayeredStore::new(1, base) }
    }

    fn put(&mut self, key: &'static str, op: u64) {
        let revision = Revision { loss_epoch: LossEpoch(0), op: Op(op) };
        self.layers.recent.put(SET, key.as_bytes(), Some(op.to_string().as_bytes()), revision);
    }

    fn checkpoint(&mut self) {
        let changes = self.layers.freeze();
        self.layers
            .base
            .checkpoint(&changes, &CheckpointMeta::default())
            .expect("the disk has space");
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
    let mut engine = Engine::new();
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
    let mut engine = Engine::new();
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
