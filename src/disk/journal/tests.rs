//! Goal: after any crash, and after damage to one file, `open` returns exactly the rows of the last
//! successful `commit`. After worse damage, it returns a clear error.
//! Method: real files in a temporary directory. A copy of the file taken during a transaction
//! simulates a killed process. Corruption is written into the file. A simulated disk persists only
//! part of the data when a sync fails.

use std::cell::{Cell, RefCell};

use tandem_protocol::encoding::encode_after;
use tandem_protocol::records::{ClusterRow, PlacedRow, Recovery, RecoveryStep, ServerRow, SetRow};
use tandem_protocol::types::{
    ClusterId, Configuration, Epoch, Incarnation, KeySet, LossEpoch, Member, Op, RecoveryId,
    ServerId, ViewVersion,
};
use tandem_protocol::view::{ServerEntry, SetState};
use tempfile::{TempDir, tempdir};

use super::copy::FILE_COPY;
use super::*;

thread_local! {
    /// The number of writes and extensions until this thread's disk is full. `None` means
    /// unlimited.
    static WRITES_LEFT: Cell<Option<u32>> = const { Cell::new(None) };
}

/// Consumes the space for one write.
pub(super) fn consume_space() -> io::Result<()> {
    match WRITES_LEFT.get() {
        None => Ok(()),
        Some(0) => Err(io::ErrorKind::StorageFull.into()),
        Some(left) => {
            WRITES_LEFT.set(Some(left - 1));
            Ok(())
        }
    }
}

fn member(server: u16, incarnation: u64) -> Member {
    Member { server: ServerId(server), incarnation: Incarnation(incarnation) }
}

fn cluster(incarnation_last: u64) -> MetaRecord {
    MetaRecord::Cluster(ClusterRow {
        cluster: ClusterId([7; 16]),
        sets: 256,
        replicas: 2,
        incarnation_last: Incarnation(incarnation_last),
        recovery_last: RecoveryId(3),
        version: ViewVersion(5),
        initialized: true,
    })
}

fn server(id: u16, process: u32) -> MetaRecord {
    let workers = vec!["127.0.0.1:7101".parse().expect("an address")];
    let entry = ServerEntry { id: ServerId(id), incarnation: Incarnation(9), workers };
    let (dead, fenced, leaving, inherits) = (false, false, false, Vec::new());
    MetaRecord::Server(ServerRow { entry, dead, fenced, leaving, process, inherits })
}

fn set(number: u16, epoch: u64) -> MetaRecord {
    let configuration = Configuration {
        loss_epoch: LossEpoch(1),
        epoch: Epoch(epoch),
        primary: member(1, 4),
        secondaries: vec![member(2, 5)],
    };
    MetaRecord::Set(SetRow {
        set: KeySet(number),
        configuration: Some(configuration),
        state: SetState::Available,
        target: vec![ServerId(1), ServerId(2)],
        refused: vec![(member(1, 4), 17)],
        ex_member: Some((member(3, 6), Op(99))),
    })
}

fn recovery(id: u64, step: RecoveryStep) -> MetaRecord {
    MetaRecord::Recovery(Recovery {
        id: RecoveryId(id),
        failed: member(3, 6),
        primary_of: vec![KeySet(1)],
        secondary_of: vec![KeySet(2)],
        step,
        took_ms: [Some(210), None, None, None],
        dropped: 0,
    })
}

fn new_journal() -> (TempDir, Journal) {
    let scratch = tempdir().expect("a temporary directory");
    let (journal, _) = Journal::open(scratch.path()).expect("opens");
    (scratch, journal)
}

fn records(dir: &Path) -> Vec<MetaRecord> {
    Journal::open(dir).expect("an intact journal opens").1
}

#[test]
fn a_new_journal_is_empty_and_opens_again() {
    let scratch = tempdir().expect("a temporary directory");
    let dir = scratch.path().join("made/on/the/way");
    assert_eq!(records(&dir), []);
    assert_eq!(records(&dir), []);
}

#[test]
fn an_optional_row_is_kept_outside_the_tables_of_earlier_versions() {
    let (scratch, mut journal) = new_journal();
    let placed = |set| {
        MetaRecord::Placed(PlacedRow { cluster: ClusterId([7; 16]), sets: [KeySet(set)].into() })
    };
    journal.commit(&[cluster(4), placed(1)]).expect("commits");
    journal.commit(&[placed(2)]).expect("commits");
    let database = journal.database.as_ref().expect("it is open");
    let transaction = database.begin_read().expect("readable");
    let extensions = transaction.open_multimap_table(EXTENSIONS).expect("it exists");
    assert_eq!(extensions.iter().expect("readable").count(), 0);
    drop((extensions, transaction, journal));
    let database = open_file(&scratch.path().join(FILE)).expect("it opens");
    assert_eq!(read(&database, scratch.path()).expect("readable"), [cluster(4), placed(2)]);
}

#[test]
fn reopening_returns_the_latest_value_of_each_row() {
    let (scratch, mut journal) = new_journal();
    let first = [set(258, 1), set(2, 1), server(2, 10), server(1, 11), cluster(4)];
    journal.commit(&first).expect("commits");
    journal
        .commit(&[recovery(1, RecoveryStep::Done), recovery(2, RecoveryStep::Invalidate)])
        .expect("commits");
    let forgotten = MetaRecord::RecoveryForgotten(RecoveryId(1));
    let both = [set(2, 5), set(2, 6), forgotten.clone(), recovery(2, RecoveryStep::Resume)];
    journal.commit(&both).expect("commits");
    journal.commit(&[forgotten]).expect("forgetting twice is harmless");
    drop(journal);
    let expected = [
        cluster(4),
        server(1, 11),
        server(2, 10),
        set(2, 6),
        set(258, 1),
        recovery(2, RecoveryStep::Resume),
    ];
    assert_eq!(records(scratch.path()), expected);
}

#[test]
fn an_uncommitted_batch_changes_nothing() {
    let (scratch, mut journal) = new_journal();
    let image = tempdir().expect("a temporary directory");
    journal.commit(&[cluster(1), set(1, 1)]).expect("commits");
    let database = journal.database.as_ref().expect("it was opened");
    let transaction = database.begin_write().expect("begins");
    let batch: Vec<MetaRecord> = (1..=256).map(|number| set(number, 2)).collect();
    fill(&transaction, &batch).expect("fills");
    fs::copy(journal.path(), image.path().join(FILE)).expect("the image of a killed process");
    drop(transaction);
    drop(journal);
    assert_eq!(records(scratch.path()), [cluster(1), set(1, 1)]);
    assert_eq!(records(image.path()), [cluster(1), set(1, 1)]);
}

#[test]
fn a_kill_after_the_commit_loses_nothing() {
    let (_scratch, mut journal) = new_journal();
    let image = tempdir().expect("a temporary directory");
    let mut batch = vec![cluster(1)];
    batch.extend((1..=256).map(|number| set(number, 2)));
    journal.commit(&batch).expect("commits");
    fs::copy(journal.path(), image.path().join(FILE)).expect("the image of a killed process");
    assert_eq!(records(image.path()), batch);
}

#[test]
fn an_interrupted_first_start_is_repeated() {
    let scratch = tempdir().expect("a temporary directory");
    fs::write(scratch.path().join(FILE_NEW), b"half a file").expect("writes");
    assert_eq!(records(scratch.path()), []);
}

#[test]
fn a_second_metaserver_is_refused() {
    let scratch = tempdir().expect("a temporary directory");
    let first = Journal::open(scratch.path()).expect("opens");
    let error = Journal::open(scratch.path()).expect_err("the journal is locked");
    assert!(matches!(error, MetaStoreError::InUse { .. }), "{error}");
    assert!(error.to_string().contains("stop that metaserver first"), "{error}");
    drop(first);
    assert_eq!(records(scratch.path()), []);
}

#[test]
fn corruption_is_reported_with_file_and_remedy() {
    let (scratch, mut journal) = new_journal();
    journal.commit(&[cluster(1), set(1, 1)]).expect("commits");
    drop(journal);
    fs::remove_file(scratch.path().join(FILE_COPY)).expect("the copy exists");
    let path = scratch.path().join(FILE);
    let intact = fs::read(&path).expect("reads");
    // Flip one bit in every copy of a row, located by the cluster's UUID.
    let mut flipped = intact.clone();
    let needle = [7_u8; 16];
    for position in 0..flipped.len() - needle.len() {
        if flipped[position..].starts_with(&needle) {
            flipped[position] ^= 1;
        }
    }
    assert_ne!(flipped, intact);
    let garbage = b"not a database at all".repeat(400);
    let half = intact[..intact.len() / 2].to_vec();
    for corrupt in [Vec::new(), garbage, half, flipped] {
        fs::write(&path, &corrupt).expect("writes");
        let error = Journal::open(scratch.path()).expect_err("corruption must be detected");
        assert!(matches!(error, MetaStoreError::Corrupt { .. }), "{error:?}");
        let text = error.to_string();
        assert!(text.contains(FILE) && text.contains("restore an intact copy"), "{text}");
        assert_eq!(fs::read(&path).expect("reads").is_empty(), corrupt.is_empty());
    }
    fs::write(&path, &intact).expect("writes");
    assert_eq!(records(scratch.path()), [cluster(1), set(1, 1)]);
}

/// The files of a journal with two batches, as a killed process leaves them: the journal before and
/// after the second batch, and the copy.
fn killed_after(batches: [&[MetaRecord]; 2]) -> [Vec<u8>; 3] {
    let (scratch, mut journal) = new_journal();
    let [earlier, latest] = batches.map(|batch| {
        journal.commit(batch).expect("commits");
        fs::read(journal.path()).expect("reads")
    });
    [earlier, latest, fs::read(scratch.path().join(FILE_COPY)).expect("reads")]
}

fn records_of(journal: Option<&[u8]>, copy: &[u8]) -> Vec<MetaRecord> {
    let scratch = tempdir().expect("a temporary directory");
    journal.inspect(|bytes| fs::write(scratch.path().join(FILE), bytes).expect("writes"));
    fs::write(scratch.path().join(FILE_COPY), copy).expect("writes");
    let found = records(scratch.path());
    fs::remove_file(scratch.path().join(FILE)).expect("the journal exists");
    assert_eq!(records(scratch.path()), found, "the copy is current again");
    found
}

#[test]
fn damage_to_the_journal_or_its_copy_loses_no_batch() {
    let expected = [cluster(1), set(1, 2)];
    let [earlier, intact, copy] = killed_after([&[cluster(1), set(1, 1)], &[set(1, 2)]]);
    for journal in [None, Some(&[][..]), Some(&intact[..intact.len() / 2]), Some(&earlier)] {
        assert_eq!(records_of(journal, &copy), expected);
    }
    let is_written = |&at: &usize| intact[at..].iter().take(8).any(|&byte| byte != 0);
    let pages = (4_096..intact.len()).step_by(4_096).filter(is_written);
    for at in (0..320).step_by(8).chain(pages) {
        let mut journal = intact.clone();
        journal[at] ^= 1;
        assert_eq!(records_of(Some(&journal), &copy), expected, "byte {at}");
    }
    assert_eq!(records_of(Some(&intact), &copy[1..]), expected);
}

#[test]
fn an_outdated_copy_is_not_used() {
    let [_, _, outdated] = killed_after([&[cluster(1)], &[cluster(2)]]);
    let [_, journal, _] = killed_after([&[cluster(2)], &[cluster(3)]]);
    assert_eq!(records_of(Some(&journal), &outdated), [cluster(3)]);
    for migrated in [FILE_MIGRATED, FILE_RETIRED] {
        let scratch = tempdir().expect("a temporary directory");
        fs::write(scratch.path().join(migrated), &journal).expect("writes");
        fs::write(scratch.path().join(FILE_COPY), &outdated).expect("writes");
        assert_eq!(records(scratch.path()), []);
    }
}

#[test]
fn rows_with_a_wrong_format_or_key_are_rejected() {
    let scratch = tempdir().expect("a temporary directory");
    let encoded = |format: u8, record: &MetaRecord| encode_after(vec![format], record);
    let mut long = encoded(FORMAT, &set(1, 1));
    long.push(0);
    let forgotten = encoded(FORMAT, &MetaRecord::RecoveryForgotten(RecoveryId(1)));
    let cases = [
        ((3, 1), encoded(FORMAT + 1, &set(1, 1)), "has format 3"),
        (
            (3, 2),
            encoded(FORMAT, &set(1, 1)),
            "row 2 of kind 3 contains the record of a different row",
        ),
        ((3, 1), long, "has trailing bytes"),
        ((3, 1), vec![FORMAT, 200], "cannot be decoded"),
        ((3, 1), Vec::new(), "is empty"),
        ((4, 1), forgotten, "is not a row"),
    ];
    for (key, value, message) in cases {
        let (journal, _) = Journal::open(scratch.path()).expect("opens");
        let database = journal.database.as_ref().expect("it was opened");
        let transaction = database.begin_write().expect("begins");
        transaction.delete_table(ROWS).expect("empties");
        let mut rows = transaction.open_table(ROWS).expect("opens");
        rows.insert(key, value.as_slice()).expect("inserts");
        drop(rows);
        transaction.commit().expect("commits");
        drop(journal);
        fs::remove_file(scratch.path().join(FILE_COPY)).expect("the copy exists");
        let error = Journal::open(scratch.path()).expect_err(message).to_string();
        assert!(error.contains(message), "{error}");
        fs::remove_file(scratch.path().join(FILE)).expect("the journal exists");
    }
}

#[test]
fn a_commit_succeeds_after_a_full_disk_has_space_again() {
    let first: Vec<MetaRecord> = (0..200).map(|number| set(number, 1)).collect();
    let second: Vec<MetaRecord> = (0..2_000).map(|number| set(number, 2)).collect();
    for writes in 0.. {
        let (scratch, mut journal) = new_journal();
        journal.commit(&first).expect("commits");
        WRITES_LEFT.set(Some(writes));
        let outcome = journal.commit(&second);
        WRITES_LEFT.set(None);
        if let Err(error) = &outcome {
            assert!(matches!(error, MetaStoreError::Full { .. }), "{error:?}");
            assert_eq!(journal.records(), first);
            // Another attempt on a full disk changes nothing.
            WRITES_LEFT.set(Some(0));
            assert!(journal.commit(&second).is_err());
            WRITES_LEFT.set(None);
            journal.commit(&second).expect("the disk has space");
        }
        assert_eq!(journal.records(), second);
        drop(journal);
        assert_eq!(records(scratch.path()), second);
        if outcome.is_ok() {
            assert!(writes > 10, "only {writes} writes were refused");
            return;
        }
    }
}

#[test]
fn space_is_reserved_for_a_full_disk() {
    let (_scratch, mut journal) = new_journal();
    assert!(journal.release_reserve().expect("it can be removed"));
    assert!(!journal.release_reserve().expect("it is gone"));
    journal.commit(&[cluster(1)]).expect("commits");
    assert!(journal.release_reserve().expect("the commit reserved it again"));
}

/// A disk for a journal that is being rewritten. A failed sync persists a random subset of the
/// pending sectors.
struct FailingDisk {
    disk: RefCell<Vec<u8>>,
    waiting: RefCell<Vec<(usize, Vec<u8>)>>,
    syncs_left: Cell<u32>,
    rng: Cell<u64>,
}

impl FailingDisk {
    fn survives(&self) -> bool {
        let next = self.rng.get().wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        self.rng.set(next);
        next >> 63 == 0
    }
}

impl backend::RewritableFile for FailingDisk {
    fn put(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let position = |index| offset as usize + index * 512;
        let sectors =
            bytes.chunks(512).enumerate().map(|(index, it)| (position(index), it.to_vec()));
        self.waiting.borrow_mut().extend(sectors);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let left = self.syncs_left.get().checked_sub(1);
        self.syncs_left.set(left.unwrap_or(0));
        for (position, sector) in self.waiting.take() {
            if left.is_some() || self.survives() {
                self.disk.borrow_mut()[position..position + sector.len()].copy_from_slice(&sector);
            }
        }
        left.map(|_| ()).ok_or_else(|| io::Error::other("power failure"))
    }
}

#[test]
fn an_open_makes_cached_rows_durable_and_may_be_interrupted() {
    let (scratch, mut journal) = new_journal();
    let first: Vec<MetaRecord> = (0..200).map(|number| set(number, 1)).collect();
    journal.commit(&first).expect("commits");
    let durable = fs::read(journal.path()).expect("reads");
    let second: Vec<MetaRecord> = (0..200).map(|number| set(number, 2)).collect();
    journal.commit(&second).expect("commits");
    // The sync of this commit failed, but the next process reads it from the page cache.
    let cached = fs::read(journal.path()).expect("reads");
    drop(journal);
    let mut before = 0;
    for seed in 0..60 {
        let mut disk = durable.clone();
        disk.resize(cached.len(), 0);
        let failing = FailingDisk {
            disk: RefCell::new(disk),
            waiting: RefCell::default(),
            syncs_left: Cell::new(0),
            rng: Cell::new(seed),
        };
        // The failed commit, which reached the disk only in part.
        backend::RewritableFile::put(&failing, 0, &cached).expect("takes it");
        backend::RewritableFile::sync(&failing).expect_err("it fails");
        failing.syncs_left.set((seed % 3) as u32);
        let renewed = backend::renew(&failing, &cached);
        assert_eq!(renewed.is_ok(), seed % 3 == 2);
        fs::write(scratch.path().join(FILE), failing.disk.take()).expect("writes");
        fs::remove_file(scratch.path().join(FILE_COPY)).expect("the copy exists");
        let found = records(scratch.path());
        let is_old = found == first;
        assert!(is_old || found == second, "seed {seed}: neither commit was recovered");
        assert!(!is_old || renewed.is_err(), "seed {seed}: it was renewed");
        before += u32::from(is_old);
    }
    assert!(before > 5, "too few runs recovered the old commit: {before}");
}

#[test]
fn a_journal_with_a_table_of_a_later_version_is_refused() {
    let (scratch, journal) = new_journal();
    let database = journal.database.as_ref().expect("it was opened");
    let transaction = database.begin_write().expect("begins");
    let later = TableDefinition::<u8, u8>::new("later");
    drop(transaction.open_table(later).expect("makes it"));
    transaction.commit().expect("commits");
    drop(journal);
    let error = Journal::open(scratch.path()).expect_err("unknown content is rejected");
    assert!(matches!(error, MetaStoreError::Unknown { .. }), "{error}");
    assert!(error.to_string().contains("run that version"), "{error}");
}
