//! Goal: after any power failure, kill or failed sync, the recovered state contains everything that
//! was synced, and possibly further complete batches in order. Recovered state is never lost later.
//! Corrupt data is never served.
//! Method: random effects, like those of replicas, run on the real engine and log. The simulated
//! disk loses or tears unsynced data. After each crash, the recovered state must equal the
//! reference store after some prefix of the effects. Planted bugs and a disk that ignores syncs
//! prove that the check can fail. `fjall` only works on real files, so a simple base store replaces
//! it here, and `store_and_model_agree` compares the real one with the model.

mod async_reads;
mod change_files;
mod counts;
mod crash_cycles;
mod damaged_tables;
mod fake_disk;
mod garbage;
mod golden;
mod interrupted_creation;
mod limits;
mod log_damage;
mod log_recovery;
mod memory;
mod model;
mod sim_disk;
mod sim_store;
mod sizes;
mod snapshots;
mod table_layout;

use std::cell::Cell;
use std::ops::Bound;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::types::{
    EntryChange, Epoch, Key, KeySet, LossEpoch, Op, ReplicationLogEntry, Revision, Written,
};
use tempfile::{TempDir, tempdir};

use self::crash_cycles::{FaultMode, WorkerRun, open, run_crash_cycles};
use self::model::{EffectGenerator, KINDS, KINDS_WITHOUT_CHANGES, Model};
use self::sim_disk::SimDisk;
use super::base::{BaseStore, CheckpointMeta, MajorCompaction, ScanLimit};
use super::files::FsLogDirectory;
use super::log::{InjectedLogBug, LogError, WriteAheadLog};
use super::store::FjallStore;
use super::{DurableEngine, Overlay, RecoveredEngine, StoreResourceLimits};

const KEY_SETS: u16 = 3;
const RESOURCES: StoreResourceLimits = StoreResourceLimits::new(1 << 20, 32);
/// Small, so that there are many files.
const FILE_BYTES: u64 = 4 << 10;

/// A deterministic random number generator (SplitMix64).
pub struct TestRng(u64);

impl TestRng {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

thread_local! {
    static PLANTED: Cell<Option<InjectedLogBug>> = const { Cell::new(None) };
}

/// Whether this bug is planted in this thread's logs.
pub(super) fn is_planted(bug: InjectedLogBug) -> bool {
    PLANTED.get() == Some(bug)
}

/// The number of crash cycles to run, each with a few dozen writes, syncs and checkpoints.
/// `TANDEM_POWER_CUTS` overrides it.
fn cycle_count(default: u64) -> u64 {
    let cycle_count = std::env::var("TANDEM_POWER_CUTS").ok();
    cycle_count.and_then(|it| it.parse().ok()).unwrap_or(default)
}

fn revision(op: u64) -> Revision {
    Revision { loss_epoch: LossEpoch(0), op: Op(op) }
}

fn log_entry(op: u64, key: Key, change: EntryChange) -> Rc<ReplicationLogEntry> {
    let no_op = ReplicationLogEntry::no_op(Epoch(1), Op(op));
    Rc::new(ReplicationLogEntry { key, change, written: Written::Stored, ..no_op })
}

/// Opens an engine with the real store and log.
fn open_on_disk(directory: &Path) -> RecoveredEngine {
    let store = FjallStore::open(&directory.join("store"), RESOURCES).expect("a usable directory");
    let log = FsLogDirectory::open(&directory.join("log")).expect("a usable directory");
    let limits = ServerLimits::default();
    let found = DurableEngine::open(Box::new(log), Arc::new(store), KEY_SETS, &limits, FILE_BYTES);
    found.expect("the data is intact")
}

/// Opens a log, and returns the payloads that it replays.
fn open_log(disk: &SimDisk) -> Result<(WriteAheadLog, Vec<Vec<u8>>), LogError> {
    let mut found = Vec::new();
    let log = WriteAheadLog::open(Box::new(disk.clone()), 1, FILE_BYTES, |payload| {
        found.push(payload.to_vec());
        Ok(())
    })?;
    Ok((log, found))
}

fn new_store() -> (TempDir, FjallStore) {
    let directory = tempdir().expect("a temporary directory");
    let store = FjallStore::open(directory.path(), RESOURCES).expect("a new directory is usable");
    (directory, store)
}

fn assert_recovers(seed: u64, mode: FaultMode, kinds: u64) {
    run_crash_cycles(seed, mode, kinds).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
}

#[test]
fn synced_data_survives_power_cuts() {
    for seed in 0..cycle_count(400) / 4 {
        assert_recovers(seed, FaultMode::PowerFailures, KINDS);
    }
}

#[test]
fn an_intermittently_full_disk_loses_nothing() {
    for seed in 0..cycle_count(400) / 4 {
        assert_recovers(seed, FaultMode::FullDisk, KINDS);
    }
}

/// Mixes kills that preserve the page cache, failed syncs that mark it clean, full disks and power
/// failures.
#[test]
fn recovered_state_survives_every_kind_of_failure() {
    let threads = std::thread::available_parallelism().map_or(1, |it| it.get() as u64);
    std::thread::scope(|scope| {
        for first in 0..threads {
            scope.spawn(move || {
                for seed in (first..cycle_count(2_000) / 4).step_by(threads as usize) {
                    assert_recovers(seed, FaultMode::AllFaults, KINDS);
                }
            });
        }
    });
}

/// Damages a file of the log after each kill or power failure.
#[test]
fn damage_to_the_log_is_repaired_or_reported() {
    for seed in 0..cycle_count(1_000) / 4 {
        assert_recovers(seed, FaultMode::Damage, KINDS);
    }
}

#[test]
fn planted_bugs_are_found() {
    for (bug, mode) in [
        (InjectedLogBug::NotSyncedAtOpen, FaultMode::AllFaults),
        (InjectedLogBug::SyncTriedAgain, FaultMode::AllFaults),
        (InjectedLogBug::DamageCountsAsTornTail, FaultMode::Damage),
    ] {
        PLANTED.set(Some(bug));
        let found = (0..1_000).find(|&seed| run_crash_cycles(seed, mode, KINDS).is_err());
        PLANTED.set(None);
        assert!(found.is_some(), "{bug:?} was not found");
    }
}

/// Seed 574: a checkpoint during a copy must keep the tombstones that protect against later chunks.
/// Seeds 1380 and 2204: the model must drop the tombstones of a copy from before a restart, because
/// chunks of that copy cannot arrive.
#[test]
fn regression_seeds() {
    assert_recovers(574, FaultMode::PowerFailures, KINDS_WITHOUT_CHANGES);
    assert_recovers(1380, FaultMode::PowerFailures, KINDS);
    assert_recovers(2204, FaultMode::FullDisk, KINDS);
}

#[test]
fn a_disk_that_ignores_syncs_is_detected() {
    let found_out = (0..40)
        .filter(|&seed| run_crash_cycles(seed, FaultMode::IgnoredSyncs, KINDS).is_err())
        .count();
    assert!(found_out > 20, "only {found_out} of 40 ignored syncs were detected");
}

#[test]
fn corrupt_data_is_never_served() {
    let mut found = 0;
    for seed in 0..cycle_count(200) / 2 {
        let mut rng = TestRng(seed);
        let disk = SimDisk::default();
        let mut all = Model::new(KEY_SETS);
        let mut generator = EffectGenerator::of(&all, KINDS);
        let mut run = WorkerRun::of(open(&disk).expect("an empty disk opens"));
        for _ in 0..80 {
            assert!(run.step(&mut rng, &mut generator, &mut all).is_ok(), "the disk is healthy");
        }
        run.shut_down();
        let location = disk.flip(&mut rng);
        match open(&disk) {
            Err(_) => found += 1,
            Ok(opened) if opened.log.write_loss().is_some() => found += 1,
            Ok(opened) => {
                assert!(
                    all.matches_recovered(&opened),
                    "seed {seed}: {location} changed the recovered state"
                );
            }
        }
    }
    assert!(found > 20, "too few flipped bits were detected: {found}");
}

/// Reopens the real store repeatedly.
#[test]
fn store_and_model_agree() {
    let directory = tempdir().expect("a temporary directory");
    let mut rng = TestRng(7);
    let mut all = Model::new(KEY_SETS);
    for _ in 0..6 {
        let found = open_on_disk(directory.path());
        assert!(all.matches_recovered(&found), "a restart recovers the synced data");
        let mut run = WorkerRun::of(found);
        let mut generator = EffectGenerator::of(&all, KINDS);
        for _ in 0..200 {
            assert!(run.step(&mut rng, &mut generator, &mut all).is_ok(), "the disk is healthy");
        }
        run.shut_down();
    }
}

/// Once the preallocated space is used up, a full disk rejects a batch atomically. The batch can be
/// appended when space is available again.
#[test]
fn a_full_disk_rejects_batches_atomically_and_loses_none() {
    let disk = SimDisk::default();
    let open = || open_log(&disk).expect("the data is intact");
    let (mut log, _) = open();
    disk.fill(true);
    let mut taken = Vec::new();
    let refused = loop {
        let payload = vec![taken.len() as u8; 1_000];
        match log.append(&payload) {
            Ok(()) => taken.push(payload),
            Err(error) => break error,
        }
    };
    assert!(matches!(refused, LogError::Full { .. }), "{refused}");
    assert_eq!(log.number(), 2, "the second file had its space");
    assert!(matches!(log.cut(), Err(LogError::Full { .. })));
    log.preallocate().expect("a full disk is not an error");
    assert!(!log.can_cut());
    disk.fill(false);
    log.preallocate().expect("the disk has space");
    assert!(log.can_cut());
    taken.push(b"after the failure".to_vec());
    log.append(b"after the failure").expect("the disk has space");
    log.sync().expect("the disk is healthy");
    assert_eq!(open().1, taken, "every batch is replayed once, in order");
}

/// A store with 200 records of 4 KiB in each of two key sets, in a temporary directory.
fn filled_store() -> (TempDir, FjallStore) {
    let (directory, store) = new_store();
    let mut changes = Overlay::new(2);
    let mut rng = TestRng(1);
    for number in 0..400_u64 {
        let value: Vec<u8> = (0..512).flat_map(|_| rng.below(u64::MAX).to_le_bytes()).collect();
        let key = number.to_be_bytes();
        changes.put(KeySet((number % 2) as u16), &key, Some(&value), revision(number + 1));
    }
    store.checkpoint(&changes, &CheckpointMeta::default()).expect("a checkpoint");
    (directory, store)
}

#[test]
fn reclaim_frees_the_space_of_deleted_records() {
    let (_directory, store) = filled_store();
    let before = store.bytes();
    let mut changes = Overlay::new(2);
    changes.clear(KeySet(0));
    for number in (1..200_u64).step_by(2) {
        changes.put(KeySet(1), &number.to_be_bytes(), None, revision(500));
    }
    store.checkpoint(&changes, &CheckpointMeta::default()).expect("a checkpoint");
    assert!(store.bytes() >= before, "deletes are rows too");
    store.reclaim(MajorCompaction::default()).expect("the disk has space");
    let after = store.bytes();
    assert!(after < before / 3, "a quarter of {before} bytes is left: {after}");
    let left = |set| store.range(KeySet(set), Bound::Unbounded, ScanLimit::ALL).expect("records");
    assert_eq!(left(1).records.len(), 100);
    assert_eq!(left(0).records, []);
}

#[test]
fn compactions_leave_no_files_behind() {
    let (directory, store) = filled_store();
    for _ in 0..10 {
        store.reclaim(MajorCompaction::default()).expect("the disk has space");
    }
    let (stored, held) =
        (store.bytes(), super::files::held(directory.path()).expect("a temporary directory"));
    assert!(held < stored * 3 / 2, "{held} bytes on the disk for {stored}");
}

#[test]
fn tables_of_a_cleared_key_set_are_removed_at_once() {
    const LARGE: usize = 1 << 20;
    let (directory, store) = new_store();
    let mut changes = Overlay::new(3);
    let mut rng = TestRng(2);
    for (set, count) in [(0, 4_u64), (1, 150), (2, 4)] {
        for number in 0..count {
            let text = (0..LARGE / 8).flat_map(|_| rng.below(u64::MAX).to_le_bytes());
            let value: Vec<u8> = text.collect();
            changes.put(KeySet(set), &number.to_be_bytes(), Some(&value), revision(1));
        }
    }
    store.checkpoint(&changes, &CheckpointMeta::default()).expect("a checkpoint");
    let before = store.bytes();
    let mut changes = Overlay::new(3);
    changes.clear(KeySet(1));
    store.checkpoint(&changes, &CheckpointMeta::default()).expect("a checkpoint");
    let after = store.bytes();
    assert!(after < before * 7 / 10, "{before} bytes became {after}");
    let held = super::files::held(directory.path()).expect("a temporary directory");
    assert!(held < before * 7 / 10, "{held} bytes on the disk");
    for (set, count) in [(0, 4), (1, 0), (2, 4)] {
        let left = store.range(KeySet(set), Bound::Unbounded, ScanLimit::ALL).expect("records");
        assert_eq!(left.records.len(), count, "of key set {set}");
    }
}
