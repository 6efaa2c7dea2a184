//! Goal: the memory that a resync takes does not depend on the size of its key set (rule 60).
//! Method: store chunks while a checkpoint waits, and observe the capacity and the tombstones.

use tandem_protocol::types::{CopyRunId, Key, KeySet, Record, Value};
use tandem_replication::effect::{ResyncCapacity, StoreEffect};

use super::crash_cycles::open;
use super::model::Model;
use super::sim_disk::SimDisk;
use super::{KEY_SETS, revision};

const SET: KeySet = KeySet(0);

/// A first chunk with `keys` one-byte keys and empty values, which was read at op 5.
fn chunk(keys: u8) -> StoreEffect {
    let key = |byte| Key::from(vec![byte]);
    let record = |byte| Record { key: key(byte), value: Value::new(), revision: revision(1) };
    let records = (1..=keys).map(|byte| record(byte).into()).collect();
    let (run, through, read_at) = (CopyRunId(1), Some(key(keys)), revision(5));
    StoreEffect::StoreChunk { set: SET, run, after: None, through, read_at, records }
}

#[test]
fn tiny_rows_pause_resyncs_until_the_next_checkpoint_starts() {
    let mut engine = open(&SimDisk::default()).expect("an empty disk").engine;
    engine.set_lag_limit(8 << 20);
    engine.begin_checkpoint(Model::new(KEY_SETS).holdings());
    assert_eq!(engine.changed_resync_capacity(), Some(ResyncCapacity::Available(4)));
    assert_eq!(engine.changed_resync_capacity(), None);

    engine.perform(chunk(200)).expect("the store is readable");
    let logged = engine.next_batch().expect("a batch is due").payload.len() as u64;
    assert!(logged < engine.checkpoint_bytes / 2, "the log alone makes no checkpoint due");
    assert_eq!(engine.changed_resync_capacity(), Some(ResyncCapacity::Exhausted));
    engine.set_lag_limit(1);
    assert_eq!(engine.changed_resync_capacity(), Some(ResyncCapacity::Overloaded));

    engine.end_checkpoint(1);
    assert!(engine.wants_checkpoint());
    engine.begin_checkpoint(Model::new(KEY_SETS).holdings());
    assert_eq!(engine.changed_resync_capacity(), Some(ResyncCapacity::Available(1)));
}

#[test]
fn a_chunk_drops_the_older_tombstones_outside_its_range() {
    let mut engine = open(&SimDisk::default()).expect("an empty disk").engine;
    let tombstone = |key: &str, op| (Box::from(key.as_bytes()), revision(op));
    engine.layers.restore_tombstones(SET, [tombstone("old", 5), tombstone("new", 6)].into());
    engine.perform(chunk(1)).expect("the store is readable");
    assert_eq!(*engine.layers.tombstones(SET), [tombstone("new", 6)].into());
}
