//! Goal: whatever part of a store's files is damaged, no read returns a wrong row. Only a small
//! range of keys becomes unreadable, it stays so across restarts, and a repair restores it.
//! Method: a real engine with two checkpoints, of which the second overwrites and deletes keys of
//! the first. Copies of its directory are damaged in one place each, and compared with the model.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use tandem_protocol::damage::KeyRange;
use tandem_protocol::message::DedupSnapshot;
use tandem_protocol::row::Row;
use tandem_protocol::types::{CopyRunId, Key, Record, Value};
use tandem_replication::effect::{PageLimits, ReadToken, StoreEffect, StoreRead, WorkerInput};
use tandem_replication::recovered_replica::ReplicaSnapshots;
use tandem_store::reference::ReferenceStore;

use super::*;
use crate::durable::EngineOpenError;

const SET: KeySet = KeySet(0);
const KEYS: u32 = 400;
const LAST_OP: Op = Op(2);

/// An open engine, and the state that it should have.
pub struct Fixture {
    pub directory: TempDir,
    pub engine: DurableEngine,
    log: WriteAheadLog,
    pub model: ReferenceStore,
}

fn key(number: u32) -> Key {
    Key::from(format!("k{number:04}"))
}

pub fn copy_directory(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).expect("a directory").map(|it| it.expect("an entry")) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            fs::create_dir(&target).expect("a new directory");
            copy_directory(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("a copy");
        }
    }
}

impl Fixture {
    pub fn open(directory: TempDir, model: ReferenceStore) -> Result<Fixture, EngineOpenError> {
        let resources = StoreResourceLimits::new(0, 16);
        let store = Arc::new(FjallStore::open(&directory.path().join("store"), resources)?);
        let log = Box::new(FsLogDirectory::open(&directory.path().join("log")).expect("a log"));
        let RecoveredEngine { engine, log, .. } =
            DurableEngine::open(log, store, 1, &ServerLimits::default(), 128 << 10)?;
        Ok(Fixture { directory, engine, log, model })
    }

    /// The closed directory with both checkpoints.
    fn prepare() -> (TempDir, ReferenceStore) {
        let model = ReferenceStore::new(1, &ServerLimits::default(), 0);
        let mut fixture = Fixture::open(tempdir().expect("a directory"), model).expect("it is new");
        for op in [Op(1), LAST_OP] {
            let row = |number| {
                let value = Value::from(format!("{number}:{op};").repeat(12));
                Row::from(Record { key: key(number), value, revision: revision(op.0) })
            };
            let chosen = |rest| (0..KEYS).filter(move |number| number % 3 == rest);
            let (records, deleted) = match op {
                LAST_OP => (chosen(0).map(row).collect(), chosen(1).map(key).collect()),
                _ => ((0..KEYS).map(row).collect(), Vec::new()),
            };
            let (set, run, read_at) = (SET, CopyRunId(0), revision(op.0));
            fixture.perform(StoreEffect::Rebase { set, at: op, dedup: DedupSnapshot::default() });
            fixture.perform(StoreEffect::StoreChanges {
                set,
                run,
                through: None,
                read_at,
                records,
                deleted,
            });
            fixture.checkpoint();
        }
        let Fixture { directory, model, .. } = fixture;
        (directory, model)
    }

    fn copy_of(prepared: &TempDir) -> TempDir {
        let directory = tempdir().expect("a directory");
        copy_directory(prepared.path(), directory.path());
        directory
    }

    pub fn restart(self) -> Fixture {
        let Fixture { directory, engine, log, model } = self;
        drop((engine, log));
        Fixture::open(directory, model).expect("a salvaged store opens")
    }

    pub fn perform(&mut self, effect: StoreEffect) {
        self.model.apply(effect.clone());
        self.engine.perform(effect).expect("the effect succeeds");
    }

    pub fn checkpoint(&mut self) {
        let replicas = ReplicaSnapshots::of_model(self.model.recovered_replicas());
        let (batch, mut checkpoint) = self.engine.begin_checkpoint(replicas);
        self.log.append(&batch.payload.joined()).expect("an append");
        let log_from = self.log.cut().expect("a new file");
        checkpoint.write(log_from).expect("a checkpoint");
        self.log.remove_below(self.engine.end_checkpoint(log_from)).expect("a removal");
    }

    /// Runs a read as a worker does, with the work of the other threads.
    pub fn read(&mut self, read: StoreRead) -> WorkerInput {
        let mut done = self.engine.read(read).expect("damage is no error");
        while let Some(lookup) = self.engine.next_lookup() {
            let rows = lookup.read().expect("damage is no error");
            done = self.engine.on_disk_read(rows).expect("damage is no error").pop();
        }
        if let Some(task) = self.engine.next_count() {
            done = self.engine.on_counted(task.answers().expect("damage is no error")).pop();
        }
        done.expect("the read has completed")
    }

    /// Compares all keys with the model, by point reads and by a scan. Returns the damaged ones.
    fn unreadable_keys(&mut self) -> Vec<Key> {
        let (set, token) = (SET, ReadToken(0));
        let (mut scanned, mut after) = (BTreeMap::new(), None);
        loop {
            let size = PageLimits::new(100, u32::MAX);
            let read = StoreRead::Range { set, token, prefix: Key::new(), after, size };
            after = match self.read(read) {
                WorkerInput::RangeDone { records, through, .. } => {
                    scanned.extend(records.into_iter().map(|row| (row.key, row.value)));
                    through
                }
                WorkerInput::ReadDamaged(failed) => failed.page.expect("a page").through,
                other => panic!("unexpected {other:?}"),
            };
            if after.is_none() {
                break;
            }
        }
        let mut unreadable = Vec::new();
        for key in (0..KEYS).map(key) {
            let expected = self.model.records().get(SET, &key);
            let listed = scanned.remove(&key);
            match self.read(StoreRead::Get { set, token, key: key.clone() }) {
                WorkerInput::ReadDone { found, .. } => {
                    assert_eq!(found, expected, "{key:?}");
                    let is_skipped = self.engine.layers().damage(SET).hides(&key, None);
                    assert!(is_skipped || listed == expected.map(|it| it.value), "{key:?}");
                }
                WorkerInput::ReadDamaged(_) => {
                    assert!(listed.is_none() || listed == expected.map(|it| it.value), "{key:?}");
                    unreadable.push(key);
                }
                other => panic!("unexpected {other:?}"),
            }
        }
        unreadable
    }

    fn repair(&mut self) {
        let rows = self.model.records().range(SET, b"", None, PageLimits::ALL).records;
        for range in self.engine.layers().damage(SET).clone().iter() {
            let (keys, as_of) = (range.keys.clone(), revision(LAST_OP.0));
            self.perform(StoreEffect::Repair { set: SET, keys, as_of, rows: rows.clone() });
        }
    }

    fn assert_intact(&mut self) {
        assert_eq!(self.unreadable_keys(), Vec::<Key>::new());
        let count = || StoreRead::Count { set: SET, token: ReadToken(u64::MAX) };
        assert_eq!(self.read(count()), self.model.records().read(count()));
    }
}

/// The two tables, oldest first.
fn tables(directory: &TempDir) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory.path().join("store/keyspaces/1/tables")).expect("tables");
    let mut tables: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    tables.sort();
    assert_eq!(tables.len(), 2);
    tables
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("the file exists");
    change(&mut bytes);
    fs::write(path, bytes).expect("the file is writable");
}

fn flip_value_of(path: &Path, number: u32) {
    let text = format!(";{number}:");
    edit(path, |bytes| {
        let at = bytes.windows(text.len()).position(|it| it == text.as_bytes());
        bytes[at.expect("the table has the key")] ^= 1;
    });
}

#[test]
fn damage_anywhere_in_a_table_is_confined_and_repairable() {
    let (prepared, model) = Fixture::prepare();
    let mut losses = 0;
    for (index, table) in tables(&prepared).into_iter().enumerate() {
        let length = fs::metadata(table).expect("a table").len() as usize;
        // The last kilobytes have the index, the filter, the properties and the trailer.
        let places = [0, length / 2, length - 1_700, length - 1_100, length - 120, length - 1];
        for (kind, at) in (0..3).cycle().skip(index).zip(places) {
            let directory = Fixture::copy_of(&prepared);
            edit(&tables(&directory)[index], |bytes| {
                let sector = at / 512 * 512..(at / 512 * 512 + 512).min(length);
                match kind {
                    0 => bytes[at] ^= 0x40,
                    1 => bytes[sector].fill(0),
                    _ => bytes.copy_within(4_096..4_096 + sector.len(), sector.start),
                }
            });
            let mut fixture = Fixture::open(directory, model.clone()).expect("the store opens");
            let unreadable = fixture.unreadable_keys();
            assert!(unreadable.len() <= KEYS as usize * 2 / 3, "{} at {at}", unreadable.len());
            losses += unreadable.len();
            fixture.engine.base().scrub(&mut |_| {}).expect("a scrub");
            fixture.engine.new_damage();
            fixture.repair();
            fixture.checkpoint();
            fixture.engine.base().reclaim(MajorCompaction::default()).expect("a compaction");
            fixture.assert_intact();
        }
    }
    assert!(losses > 0, "no data block was hit");
}

#[test]
fn damage_survives_restarts_until_it_is_repaired() {
    let (directory, model) = Fixture::prepare();
    // The old rows of these keys show through the gap.
    flip_value_of(&tables(&directory)[1], 3);
    let mut fixture = Fixture::open(directory, model).expect("the store opens");
    let unreadable = fixture.unreadable_keys();
    assert!(unreadable.contains(&key(3)) && unreadable.contains(&key(4)), "{unreadable:?}");
    assert!(fixture.engine.wants_checkpoint());
    for has_checkpoint in [false, true] {
        if has_checkpoint {
            fixture.checkpoint();
            assert!(!fixture.directory.path().join("store/lost-rows").exists());
        }
        fixture = fixture.restart();
        assert!(matches!(fixture.engine.new_damage()[..], [WorkerInput::Damaged { set: SET, .. }]));
        assert_eq!(fixture.unreadable_keys(), unreadable);
    }
    fixture.repair();
    let batch = fixture.engine.next_batch().expect("a repair is synced soon");
    fixture.log.append(&batch.payload.joined()).and_then(|()| fixture.log.sync()).expect("a sync");
    fixture.restart().assert_intact();
}

#[test]
fn compactions_and_scrubs_find_damage_that_no_read_meets() {
    let (prepared, model) = Fixture::prepare();
    for is_scrub in [false, true] {
        let mut fixture =
            Fixture::open(Fixture::copy_of(&prepared), model.clone()).expect("it opens");
        let (base, table) = (fixture.engine.base(), tables(&fixture.directory).remove(0));
        assert_eq!(base.scrub(&mut |_| {}).expect("a scrub").damaged, Vec::<PathBuf>::new());
        flip_value_of(&table, 200);
        if is_scrub {
            assert_eq!(base.scrub(&mut |_| {}).expect("a scrub").damaged, [table]);
            assert_eq!(base.scrub(&mut |_| {}).expect("a scrub").damaged, Vec::<PathBuf>::new());
        } else {
            base.reclaim(MajorCompaction::default()).expect("a compaction");
        }
        assert_eq!(fixture.engine.new_damage().len(), 1);
        let unreadable = fixture.unreadable_keys();
        assert!(unreadable.contains(&key(200)) && unreadable.len() < 100, "{unreadable:?}");
    }
}

#[test]
fn a_lost_table_or_tail_falls_back_to_the_previous_checkpoint() {
    let (prepared, model) = Fixture::prepare();
    for kept in [0, 5_000] {
        let directory = Fixture::copy_of(&prepared);
        edit(&tables(&directory)[1], |bytes| bytes.truncate(kept));
        fs::remove_file(directory.path().join("store/states.copy")).expect("the copy exists");
        let mut fixture = Fixture::open(directory, model.clone()).expect("the store opens");
        assert_ne!(fixture.unreadable_keys(), Vec::<Key>::new());
        let damage = fixture.engine.layers().damage(SET).iter().next().expect("a range").clone();
        assert_eq!((damage.keys == KeyRange::ALL, damage.newest), (kept == 0, revision(LAST_OP.0)));
        fixture.repair();
        fixture.checkpoint();
        fixture.assert_intact();
    }
}

#[test]
fn repairs_at_a_start_are_counted() {
    let (directory, model) = Fixture::prepare();
    edit(&directory.path().join("store/keyspaces/1/current"), |bytes| bytes[9] ^= 1);
    edit(&tables(&directory)[0], |bytes| bytes.truncate(5_000));
    let fixture = Fixture::open(directory, model).expect("the store opens");
    assert_eq!(fixture.engine.base().repaired_at_open(), 2);
    assert_eq!(fixture.restart().engine.base().repaired_at_open(), 0);
}

/// Damages the replica states in the newest table.
fn flip_replica_states(directory: &TempDir) {
    let entries = fs::read_dir(directory.path().join("store/keyspaces/1/tables")).expect("tables");
    let newest = entries.map(|entry| entry.expect("an entry").path()).max().expect("a table");
    edit(&newest, |bytes| {
        // The key of the counts is the first of the metadata.
        let at = bytes.windows(3).position(|it| it == [2, 0xff, 0xfe]);
        bytes[at.expect("the table has metadata") + 1] ^= 1;
    });
}

#[test]
fn the_only_replica_states_are_taken_from_their_copy() {
    let (directory, model) = Fixture::prepare();
    let fixture = Fixture::open(directory, model).expect("the store opens");
    fixture.engine.base().reclaim(MajorCompaction::default()).expect("a compaction");
    // The next start writes the copy, as after an upgrade.
    fs::remove_file(fixture.directory.path().join("store/states.copy")).expect("the copy exists");
    let fixture = fixture.restart();
    flip_replica_states(&fixture.directory);
    let mut fixture = fixture.restart().restart();
    assert_eq!(fixture.log.write_loss(), None);
    assert!(fixture.unreadable_keys().len() < 100);
    fixture.repair();
    fixture.checkpoint();
    fixture.restart().assert_intact();
}

#[test]
fn a_damaged_range_survives_the_loss_of_the_states_that_record_it() {
    for has_copy in [true, false] {
        let (directory, model) = Fixture::prepare();
        flip_value_of(&tables(&directory)[1], 3);
        let mut fixture = Fixture::open(directory, model).expect("the store opens");
        let unreadable = fixture.unreadable_keys();
        fixture.checkpoint();
        flip_replica_states(&fixture.directory);
        if !has_copy {
            fs::remove_file(fixture.directory.path().join("store/states.copy")).expect("a copy");
        }
        assert_eq!(fixture.restart().unreadable_keys(), unreadable);
    }
}

/// The files of a store other than the tables of its rows.
fn small_files(store: &Path, below: &Path) -> Vec<PathBuf> {
    if store.join(below).is_file() {
        return vec![below.to_owned()];
    }
    let entries = fs::read_dir(store.join(below)).expect("a directory");
    let paths = entries.map(|entry| below.join(entry.expect("an entry").file_name()));
    let paths = paths.filter(|path| !path.ends_with("1/tables"));
    paths.flat_map(|path| small_files(store, &path)).collect()
}

#[test]
fn no_small_file_of_a_closed_store_costs_a_row() {
    let (prepared, model) = Fixture::prepare();
    // The second start truncates the large, sparse journal.
    let Fixture { directory: prepared, engine, log, .. } =
        Fixture::open(prepared, model.clone()).expect("the store opens");
    drop((engine, log));
    let names = small_files(prepared.path(), Path::new("store"));
    assert!(names.len() >= 9, "{names:?}");
    for (name, is_removed) in names.iter().flat_map(|name| [(name, false), (name, true)]) {
        let directory = Fixture::copy_of(&prepared);
        let path = directory.path().join(name);
        match is_removed {
            true => fs::remove_file(path).expect("the file exists"),
            false => edit(&path, |bytes| bytes.last_mut().into_iter().for_each(|it| *it ^= 1)),
        }
        let opened = Fixture::open(directory, model.clone());
        let mut fixture = opened.unwrap_or_else(|error| panic!("{name:?}: {error}"));
        assert_eq!(fixture.log.write_loss(), None, "{name:?}");
        assert_eq!(fixture.engine.base().scrub(&mut |_| {}).expect("a scrub").damaged.len(), 0);
        fixture.assert_intact();
    }
}

#[test]
fn an_open_store_salvages_despite_a_damaged_manifest_and_scrubs_its_copies() {
    let (directory, model) = Fixture::prepare();
    let mut fixture = Fixture::open(directory, model).expect("the store opens");
    let store = fixture.directory.path().join("store");
    edit(&store.join("keyspaces/1/current"), |bytes| bytes[9] ^= 1);
    flip_value_of(&tables(&fixture.directory)[0], 200);
    assert!(fixture.unreadable_keys().contains(&key(200)));
    let (base, copies) = (fixture.engine.base(), ["files.copy", "states.copy"]);
    let copies = copies.map(|name| store.join(name));
    copies.iter().for_each(|path| edit(path, |bytes| bytes[0] ^= 1));
    assert_eq!(base.scrub(&mut |_| {}).expect("a scrub").damaged, copies);
    fixture.checkpoint();
    assert_eq!(base.scrub(&mut |_| {}).expect("a scrub").damaged.len(), 0);
}

#[test]
fn a_start_frees_the_space_of_an_interrupted_salvage() {
    let (directory, model) = Fixture::prepare();
    let unfinished = directory.path().join("store/salvaged.new");
    fs::write(&unfinished, "half a table").expect("the directory is writable");
    let _open = Fixture::open(directory, model).expect("the store opens");
    assert!(!unfinished.exists());
}

#[test]
fn an_outdated_copy_of_the_manifest_is_not_used() {
    let (directory, model) = Fixture::prepare();
    let copy = directory.path().join("store/files.copy");
    let outdated = fs::read(&copy).expect("the copy exists");
    let mut fixture = Fixture::open(directory, model.clone()).expect("the store opens");
    fixture.checkpoint();
    let Fixture { directory, engine, log, .. } = fixture;
    drop((engine, log));
    fs::write(copy, outdated).expect("the copy is writable");
    Fixture::open(Fixture::copy_of(&directory), model.clone()).expect("it opens").assert_intact();
    edit(&directory.path().join("store/keyspaces/1/current"), |bytes| bytes[9] ^= 1);
    assert!(Fixture::open(directory, model).is_err_and(|error| error.is_damage()));
}

#[test]
fn without_copies_small_files_are_restored_while_open_and_refused_when_closed() {
    let (prepared, model) = Fixture::prepare();
    let remove_copy = |directory: &TempDir| {
        fs::remove_file(directory.path().join("store/files.copy")).expect("the copy exists");
    };
    remove_copy(&prepared);
    for name in ["keyspaces/0/current", "keyspaces/1/current"] {
        let flip =
            |directory: &TempDir| edit(&directory.path().join("store").join(name), |it| it[9] ^= 1);
        let mut fixture =
            Fixture::open(Fixture::copy_of(&prepared), model.clone()).expect("it opens");
        remove_copy(&fixture.directory);
        flip(&fixture.directory);
        assert_eq!(fixture.engine.base().scrub(&mut |_| {}).expect("a scrub").damaged.len(), 1);
        fixture.checkpoint();
        fixture.restart().assert_intact();

        let directory = Fixture::copy_of(&prepared);
        flip(&directory);
        assert!(Fixture::open(directory, model.clone()).is_err_and(|error| error.is_damage()));

        let directory = Fixture::copy_of(&prepared);
        let store = directory.path().join("store");
        fs::remove_file(store.join(name)).expect("the file exists");
        let resources = StoreResourceLimits::new(0, 16);
        assert!(FjallStore::open(&store, resources).is_err());
        assert_eq!(tables(&directory).len(), 2, "the rows are kept");
    }
}
