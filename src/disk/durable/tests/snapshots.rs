//! Goal: a snapshot has exactly the old rows of all layers, however the key set is overwritten and
//! compacted. Its release frees its tables, and a restart finds no trace of it.
//! Method: a real engine whose rows are in tables and in the memtable, compared with the model.

use tandem_protocol::message::DedupSnapshot;
use tandem_protocol::row::Row;
use tandem_protocol::types::{CopyRunId, Record};
use tandem_replication::effect::{PageLimits, StoreEffect, WorkerInput};
use tandem_store::reference::ReferenceStore;

use super::damaged_tables::Fixture;
use super::*;
use crate::durable::files::held;

const SET: KeySet = KeySet(0);
const RUN: CopyRunId = CopyRunId(1);

/// Writes the even keys of `keys` with 1 KiB of random bytes, and deletes the odd ones.
fn write(fixture: &mut Fixture, op: u64, keys: impl Iterator<Item = u64>) {
    let (mut rng, read_at) = (TestRng(op), revision(op));
    let (mut records, mut deleted) = (Vec::new(), Vec::new());
    for number in keys {
        let key = Key::from(format!("{:04}", number / 2));
        if number.is_multiple_of(2) {
            let value: Vec<u8> = (0..128).flat_map(|_| rng.below(u64::MAX).to_le_bytes()).collect();
            records.push(Row::from(Record { key, value: value.into(), revision: read_at }));
        } else {
            deleted.push(key);
        }
    }
    let (set, run, through) = (SET, RUN, None);
    fixture.perform(StoreEffect::StoreChanges { set, run, through, read_at, records, deleted });
}

fn clear(fixture: &mut Fixture, op: u64) {
    fixture.perform(StoreEffect::Clear { set: SET, at: Op(op), dedup: DedupSnapshot::default() });
}

/// 400 rows in tables, of which the memtable overwrites and deletes some.
fn prepare() -> Fixture {
    let model = ReferenceStore::new(1, &ServerLimits::default(), 0);
    let mut fixture = Fixture::open(tempdir().expect("a directory"), model).expect("it is new");
    write(&mut fixture, 1, (0..800).step_by(2));
    fixture.checkpoint();
    write(&mut fixture, 2, (0..900).step_by(7));
    fixture
}

/// Takes a snapshot, and returns the rows that it must have.
fn take_snapshot(fixture: &mut Fixture) -> Vec<Row> {
    fixture.perform(StoreEffect::TakeSnapshot { set: SET });
    fixture.model.records().range(SET, b"", None, PageLimits::ALL).records
}

fn snapshot_rows(fixture: &mut Fixture) -> Option<Vec<Row>> {
    let (mut rows, mut after) = (Vec::new(), None);
    loop {
        let size = PageLimits::new(50, 8 << 10);
        fixture.perform(StoreEffect::ReadSnapshot { set: SET, run: RUN, after, size });
        let page = match fixture.engine.synced(u64::MAX).last() {
            Some(WorkerInput::SnapshotRead { page, .. }) => page?,
            other => panic!("unexpected {other:?}"),
        };
        rows.extend(page.records);
        after = page.through;
        if after.is_none() {
            return Some(rows);
        }
    }
}

#[test]
fn a_snapshot_outlasts_a_full_resync_and_compactions() {
    let mut fixture = prepare();
    let old = take_snapshot(&mut fixture);
    write(&mut fixture, 3, (0..900).step_by(5));
    assert_eq!(snapshot_rows(&mut fixture).as_ref(), Some(&old));
    clear(&mut fixture, 3);
    write(&mut fixture, 4, (0..20).step_by(2));
    fixture.checkpoint();
    let base = fixture.engine.base();
    base.reclaim(MajorCompaction::default()).expect("the disk has space");
    assert_eq!(snapshot_rows(&mut fixture), Some(old));

    let store = fixture.directory.path().join("store");
    let pinned = held(&store).expect("a directory");
    fixture.perform(StoreEffect::ReleaseSnapshot { set: SET });
    base.merge().expect("the disk has space");
    let left = held(&store).expect("a directory");
    assert!(left + (300 << 10) < pinned, "{pinned} bytes became {left}");
    assert_eq!(snapshot_rows(&mut fixture), None);
}

#[test]
fn a_snapshot_includes_the_checkpoint_in_progress() {
    for is_cleared in [false, true] {
        let mut fixture = prepare();
        if is_cleared {
            clear(&mut fixture, 2);
            write(&mut fixture, 3, (0..100).step_by(2));
        }
        fixture.engine.layers.freeze();
        write(&mut fixture, 4, (0..100).step_by(3));
        let old = take_snapshot(&mut fixture);
        clear(&mut fixture, 4);
        assert_eq!(snapshot_rows(&mut fixture), Some(old), "cleared: {is_cleared}");
    }
}

#[test]
fn snapshots_do_not_exceed_the_memory_budget() {
    let mut fixture = prepare();
    fixture.engine.set_lag_limit(1 << 10);
    take_snapshot(&mut fixture);
    assert_eq!(snapshot_rows(&mut fixture), None);
}

#[test]
fn a_restart_finds_only_the_new_rows() {
    let mut fixture = prepare();
    take_snapshot(&mut fixture);
    clear(&mut fixture, 2);
    write(&mut fixture, 3, (0..20).step_by(2));
    fixture.checkpoint();
    let mut fixture = fixture.restart();
    let expected = fixture.model.records().range(SET, b"", None, PageLimits::ALL);
    let found = fixture.engine.layers().range(SET, b"", None, PageLimits::ALL);
    assert_eq!(found.expect("the store is intact"), expected);
    assert_eq!(snapshot_rows(&mut fixture), None);
}
