//! Goal: the engine lists every key that has changed since an op, across checkpoints and restarts.
//! If a file is damaged, or belongs to another history, it lists none rather than some.
//! Method: a real engine with several times the changes that it keeps in memory, and the model.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::rc::Rc;

use tandem_protocol::message::DedupSnapshot;
use tandem_protocol::types::{EntryChange, Epoch, Key, ReplicationLogEntry, Written};
use tandem_replication::effect::{ReadToken, StoreEffect, StoreRead, WorkerInput};
use tandem_store::reference::ReferenceStore;

use super::damaged_tables::Fixture;
use super::*;

const SET: KeySet = KeySet(0);
const OPS_PER_CHECKPOINT: u64 = 600;
const LAST: u64 = 4 * OPS_PER_CHECKPOINT;

/// Every third op changes one of a few hot keys.
fn key(op: u64) -> Key {
    Key::from(format!("{:0300}", if op.is_multiple_of(3) { op % 7 } else { op }))
}

fn write(fixture: &mut Fixture, ops: impl Iterator<Item = u64>) {
    for op in ops {
        let (change, written) = match op % 5 {
            0 => (EntryChange::Delete, Written::Deleted),
            _ => (EntryChange::Put("value".into()), Written::Stored),
        };
        let no_op = ReplicationLogEntry::no_op(Epoch(1), Op(op));
        let entry = Rc::new(ReplicationLogEntry { key: key(op), change, written, ..no_op });
        let revision = revision(op);
        fixture.perform(StoreEffect::Append { set: SET, entries: vec![entry.clone()] });
        fixture.perform(StoreEffect::Apply { set: SET, revision, entry, keep_tombstone: false });
        if op.is_multiple_of(OPS_PER_CHECKPOINT) {
            fixture.checkpoint();
        }
    }
}

fn prepare() -> Fixture {
    let model = ReferenceStore::new(1, &ServerLimits::default(), 0);
    let mut fixture = Fixture::open(tempdir().expect("a directory"), model).expect("it is new");
    write(&mut fixture, 1..=LAST);
    fixture
}

/// Whether the changes of the ops `(after, last]` are known. If so, they must be complete.
fn knows_changes(fixture: &mut Fixture, after: u64, last: u64) -> bool {
    let (mut listed, mut next) = (BTreeSet::new(), Op(after));
    while next < Op(last) {
        let (set, token, span) = (SET, ReadToken(0), (next, Op(last)));
        let read = StoreRead::Changes {
            set,
            token,
            span,
            after_key: None,
            items_max: 64,
            bytes_max: 1 << 20,
        };
        let WorkerInput::ChangesDone { found: Some(found), .. } = fixture.read(read) else {
            return false;
        };
        assert!(found.through > next, "no progress after {next}");
        next = found.through;
        assert!(found.deleted.iter().all(|key| fixture.model.records().get(SET, key).is_none()));
        listed.extend(found.records.into_iter().map(|row| row.key).chain(found.deleted));
    }
    assert!(listed == (after + 1..=last).map(key).collect(), "wrong keys after {after}");
    true
}

/// The files, oldest first.
fn files(fixture: &Fixture) -> Vec<PathBuf> {
    let entries = fs::read_dir(fixture.directory.path().join("store/changes")).expect("files");
    let mut files: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    files.sort_by_key(|path| (path.as_os_str().len(), path.clone()));
    files
}

#[test]
fn changes_outlive_checkpoints_and_restarts() {
    let mut fixture = prepare().restart();
    let last = LAST + OPS_PER_CHECKPOINT - 1;
    write(&mut fixture, LAST + 1..=last);
    for offloads in [false, true] {
        if offloads {
            fixture.engine.always_offload_reads();
        }
        for after in [0, 1, 599, 600, 1_234, LAST - 1, LAST, LAST + 1] {
            assert!(knows_changes(&mut fixture, after, last), "after {after}");
        }
    }
}

#[test]
fn a_new_history_hides_the_saved_changes() {
    let mut fixture = prepare();
    let at = LAST - 100;
    fixture.perform(StoreEffect::Rebase { set: SET, at: Op(at), dedup: DedupSnapshot::default() });
    assert!(!knows_changes(&mut fixture, 0, at));
    write(&mut fixture, at + 1..=LAST);
    assert!(!knows_changes(&mut fixture, 0, at));
    let mut fixture = fixture.restart();
    assert!(!knows_changes(&mut fixture, at - 1, LAST));
    assert!(knows_changes(&mut fixture, at, LAST));
}

#[test]
fn a_damaged_file_loses_its_changes_and_the_older_ones() {
    for (is_scrubbed, is_in_index) in [(false, false), (true, false), (false, true)] {
        let fixture = prepare();
        let damaged = files(&fixture).remove(1);
        let mut bytes = fs::read(&damaged).expect("a file");
        let at = if is_in_index { bytes.len() - 20 } else { 100 };
        bytes[at] ^= 1;
        fs::write(&damaged, bytes).expect("the file is writable");
        let mut fixture = fixture.restart();
        if is_scrubbed {
            let check = fixture.engine.base().scrub(&mut |_| {}).expect("a scrub");
            assert_eq!(check.damaged, [damaged]);
        }
        assert!(!knows_changes(&mut fixture, 0, LAST));
        assert!(knows_changes(&mut fixture, 2 * OPS_PER_CHECKPOINT, LAST));
        assert_eq!(files(&fixture).len(), 2);
    }
}

#[test]
fn a_failure_that_is_no_damage_removes_no_file() {
    let mut fixture = prepare();
    let (base, file) = (fixture.engine.base(), files(&fixture).remove(1));
    let (meta, aside) =
        (base.meta().expect("a checkpoint"), fixture.directory.path().join("aside"));
    // Opening a link to itself fails with `ELOOP`.
    fs::rename(&file, &aside).and_then(|()| symlink(&file, &file)).expect("the file exists");
    assert!(base.saved_changes(SET, Op(OPS_PER_CHECKPOINT)).is_err());
    assert!(base.scrub(&mut |_| {}).is_ok_and(|it| !it.is_complete && it.damaged.is_empty()));
    assert!(base.load_changes(&meta).is_err());
    fs::rename(&aside, &file).expect("the file exists");
    assert!(knows_changes(&mut fixture, 0, LAST));
}
