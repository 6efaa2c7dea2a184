//! Goal: no time of an archive restores a part of a transaction, however wrong its commit times
//! are, or reverses two writes. An invalid dependency does not hold back later times.
//! Method: archives of two key sets with handwritten entries, restored at every time.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use tandem_client::WatchPosition;
use tandem_client::engine::RowEvent;
use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::collections::{CollectionId, MemoryCollection, Operation};
use tandem_protocol::message::{SetRevision, TransactionId, TransactionNonce};
use tandem_protocol::row::{Expiration, RowChange};
use tandem_protocol::system::{Intent, PageKey, ResidentKey, ResidentRow};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Expiry, Key, KeySet, Op, Position, Revision};
use tandem_session::cut::{Cut, OrderedCut, ResidentState, TimeBounds};
use tempfile::TempDir;

use crate::archive::segment::ArchiveSegment;
use crate::archive::survey::SegmentScan;
use crate::archive::timeline::ClockReadings;
use crate::archive::writer::SegmentWriter;
use crate::file::{BackupBlock, BackupFileWriter};
use crate::manifest::{BackupManifest, ManifestKeySet, SYSTEM_FILE, path_of};
use crate::recovery_point::RecoveryPoint;
use crate::replay::RestoreTime;
use crate::row::SavedExpiration;
use crate::system::SystemRows;
use crate::transfer::local::CollectionView;
use crate::{collections, format_time};

/// The first recovery point. All other times are milliseconds after it.
const T0: u64 = 1_800_000_000_000;
const SETS: [KeySet; 2] = [KeySet(0), KeySet(1)];
const NONCE: TransactionNonce = TransactionNonce(1);

/// The TTL clock at `T0`, and the deadline of the participant's key.
const TTL_CLOCK: Expiry = Expiry(500);
const DEADLINE: Expiry = Expiry(1_500);

fn now(ms: u64) -> ClockReadings {
    ClockReadings { monotonic: Time((1 + ms) * 1_000_000), wall: i128::from(T0 + ms) * 1_000_000 }
}

fn before_t0() -> ClockReadings {
    ClockReadings { monotonic: Time(0), wall: now(0).wall - 1_000_000 }
}

fn revision(op: u64) -> Revision {
    Revision { op: Op(op), ..Revision::default() }
}

fn depends_on(set: u16, op: u64) -> RowChange {
    ResidentRow::Dependencies(vec![SetRevision { set: KeySet(set), revision: revision(op) }]).put()
}

fn put(key: &'static str) -> RowChange {
    RowChange::put(key.into(), "value".into())
}

fn intent() -> RowChange {
    let id = TransactionId { nonce: NONCE, record_set: SETS[1], start: revision(0) };
    let rows = vec![RowChange { expiration: Expiration::At(DEADLINE), ..put("participant") }];
    ResidentRow::Intent(Intent { id, timeout_ms: 1, shared: Vec::new(), rows }).put()
}

fn commit() -> [RowChange; 3] {
    let record = ResidentRow::Record { nonce: NONCE, intents: Vec::new() };
    [put("record"), record.put(), depends_on(0, 1)]
}

struct TestArchive {
    directory: TempDir,
    writer: SegmentWriter,
    ops: [u64; 2],
}

impl TestArchive {
    /// An archive whose first recovery point is `T0`.
    fn begin(has_intent: bool) -> TestArchive {
        let mut archive = TestArchive::during_base(has_intent);
        archive.writer.end_base(before_t0());
        archive.checkpoint(0);
        archive
    }

    /// The base backup has no keys. It may have the intent, as op 1 of key set 0.
    fn during_base(has_intent: bool) -> TestArchive {
        let directory = TempDir::new().expect("a temporary directory");
        let writer = SegmentWriter::create(directory.path(), "a", before_t0()).expect("writable");
        let (backup, ops) = (writer.segment().backup(), [has_intent.into(), 0]);
        std::fs::create_dir(&backup).expect("writable");
        let cut: Cut = ops.map(revision).into_iter().collect();
        let files = SETS.map(|set| {
            let file = BackupFileWriter::create(&path_of(&backup, set), set);
            let bytes = file.and_then(|it| it.end(cut[set])).expect("writable");
            ManifestKeySet::new(set, cut[set], bytes)
        });
        let mut resident = ResidentState::default();
        resident.on_change(SETS[0], &intent().key, intent().value.filter(|_| has_intent).as_ref());
        SystemRows { resident, ttl_clock: TTL_CLOCK }.store(&backup, &cut).expect("writable");
        let manifest = BackupManifest::new("a".to_owned(), files.into());
        manifest.store(&backup).expect("writable");
        TestArchive { directory, writer, ops }
    }

    fn append(&mut self, set: usize, ms: u64, changes: impl IntoIterator<Item = RowChange>) {
        self.ops[set] += 1;
        let (at, revision) = (UNIX_EPOCH + Duration::from_millis(T0 + ms), revision(self.ops[set]));
        for RowChange { key, value, kind, .. } in changes {
            let row = RowEvent {
                set: SETS[set],
                key,
                value,
                revision,
                at,
                bounds: TimeBounds::UNKNOWN,
                ttl: None,
                lease: None,
                kind,
            };
            self.writer.append(row, now(ms)).expect("writable");
        }
    }

    fn checkpoint(&mut self, ms: u64) {
        let positions = self.ops.map(|op| Position { op: Op(op), ..Position::default() });
        let position = WatchPosition::of_key_sets(SETS.into_iter().zip(positions).collect());
        self.writer
            .checkpoint(now(ms).monotonic, &position.to_string(), now(ms))
            .expect("writable");
    }

    fn restore(&self, ms: u64) -> BTreeMap<Key, SavedExpiration> {
        TestArchive::keys(&open(self.directory.path(), Some(T0 + ms)).expect("restorable"))
    }

    fn keys(point: &RecoveryPoint) -> BTreeMap<Key, SavedExpiration> {
        let mut keys = BTreeMap::new();
        for file in &point.manifest.sets {
            let mut source = point.source(file).expect("readable");
            while let (BackupBlock::Rows(rows), _) = source.next().expect("readable") {
                keys.extend(rows.into_iter().map(|it| (it.key, it.expiration)));
            }
        }
        keys
    }
}

fn open(path: &Path, at: Option<u64>) -> Result<RecoveryPoint, String> {
    RecoveryPoint::open(path, RestoreTime { at, by_timestamp: false }, &mut |it| panic!("{it}"))
        .map_err(|it| it.message)
}

#[test]
fn a_transaction_is_atomic_for_any_order_of_its_commit_times() {
    for order in 0..16 {
        let [prepared, committed, resolved, deleted] = [0, 1, 2, 3].map(|it| 1 + (order >> it & 1));
        let mut archive = TestArchive::begin(false);
        archive.append(0, prepared, [intent()]);
        archive.append(1, committed, commit());
        let resolution =
            [put("participant"), ResidentKey::Intent(NONCE).delete(), depends_on(1, 1)];
        archive.append(0, resolved, resolution);
        archive.append(1, deleted, [ResidentKey::Record(NONCE).delete(), depends_on(0, 2)]);
        archive.checkpoint(3);
        for ms in 0..=3 {
            let expected = if prepared.max(committed) <= ms { 2 } else { 0 };
            assert_eq!(archive.restore(ms).len(), expected, "order {order} at {ms}");
        }
    }
}

#[test]
fn an_intent_of_the_base_backup_is_applied_with_its_ttl_once_it_has_a_record() {
    let mut archive = TestArchive::begin(true);
    archive.append(1, 100, commit());
    archive.checkpoint(2_000);
    assert!(archive.restore(99).is_empty());
    assert_eq!(archive.restore(300)[&b"participant"[..]], SavedExpiration::After(700));
}

#[test]
fn a_collection_is_read_from_its_latest_pages_and_a_missing_page_is_detected() {
    let (mut archive, mut list) = (TestArchive::begin(false), MemoryCollection::default());
    let page_key = |page| PageKey { collection: CollectionId::default(), page }.encode();
    let mut digests = Vec::new();
    // The pages exceed the memory of a spool.
    for ms in [10, 20] {
        let elements = (0..1_000).map(|it| format!("{it:020}").into()).collect();
        list.execute(&Operation::List(ListOperation::push(ListEnd::Left, elements)))
            .expect("valid");
        let (kind, header) = list.header.clone().expect("the list exists");
        let pages = list.pages.iter().map(|(page, it)| RowChange::put(page_key(*page), it.clone()));
        let header = RowChange { kind, ..RowChange::put("list".into(), header) };
        archive.append(0, ms, pages.chain([header]));
    }
    archive.append(0, 30, [RowChange::delete(page_key(3))]);
    archive.checkpoint(40);
    for ms in [15, 25, 35] {
        let point = open(archive.directory.path(), Some(T0 + ms)).expect("restorable");
        let source = || point.source(&point.manifest.sets[0]).expect("readable");
        let (mut blocks, mut rows) = (source(), Vec::new());
        while let (BackupBlock::Rows(more), _) = blocks.next().expect("readable") {
            rows.extend(more);
        }
        let row = rows.into_iter().rfind(|it| it.kind.is_collection()).expect("it is restored");
        let header = row.value.expect("it is a put");
        let pages = &collections::spool_pages(source(), [&header]).expect("readable");
        let digest =
            collections::check(&row.key, &CollectionView { kind: row.kind, header, pages });
        digests.push(digest.map(|it| it.bytes).map_err(|it| it.message));
    }
    let damaged = "the backup is damaged: the list \"list\" lacks some of its pages".to_owned();
    assert_eq!(digests, [Ok(22_000), Ok(44_000), Err(damaged)]);
}

#[test]
fn an_invalid_dependency_holds_back_only_the_last_checkpoint() {
    let mut archive = TestArchive::begin(false);
    archive.append(1, 10, [put("faulty"), depends_on(0, u64::MAX)]);
    archive.append(1, 20, [put("later")]);
    archive.checkpoint(100);
    assert!(archive.restore(50).is_empty());
    archive.checkpoint(200);
    assert_eq!((archive.restore(15).len(), archive.restore(200).len()), (1, 2));
}

#[test]
fn a_missing_corrupt_or_foreign_system_file_is_rejected() {
    let [own, other] = [true, false].map(TestArchive::begin);
    let [path, foreign] = [&own, &other].map(|it| it.writer.segment().backup().join(SYSTEM_FILE));
    let intact = std::fs::read(&path).expect("readable");
    let truncated = (0..intact.len()).map(|length| intact[..length].to_vec());
    let flipped = (0..intact.len()).map(|index| {
        let mut bytes = intact.clone();
        bytes[index] ^= 0x10;
        bytes
    });
    let is_rejected = || open(own.directory.path(), None).is_err_and(|it| it.contains(SYSTEM_FILE));
    assert!(!is_rejected());
    for bytes in truncated.chain(flipped).chain([std::fs::read(foreign).expect("readable")]) {
        std::fs::write(&path, &bytes).expect("writable");
        assert!(is_rejected(), "{bytes:?}");
    }
    std::fs::remove_file(&path).expect("writable");
    assert!(is_rejected());
}

/// An archive whose timestamps reverse two writes, and that has a cut only after both.
fn reversed_writes(lacks_holds: bool) -> TestArchive {
    let mut archive = TestArchive::begin(false);
    archive.append(0, 2_000, [put("first")]);
    archive.append(1, 100, [put("second")]);
    let advanced = SETS.map(|set| SetRevision { set, revision: revision(1) }).into();
    let cuts = [OrderedCut { at: now(2_010).monotonic.into(), advanced }];
    archive.writer.append_cuts_as(&cuts, lacks_holds, now(3_000)).expect("writable");
    archive.checkpoint(3_000);
    archive
}

/// The number of keys, the reported time and the number of warnings.
fn outcome(
    archive: &TestArchive,
    ms: u64,
    by_timestamp: bool,
) -> Result<(usize, String, usize), String> {
    let (time, mut warnings) = (RestoreTime { at: Some(T0 + ms), by_timestamp }, 0);
    let point = RecoveryPoint::open(archive.directory.path(), time, &mut |_| warnings += 1);
    let point = point.map_err(|failure| failure.message)?;
    Ok((TestArchive::keys(&point).len(), point.at().expect("an archive has times"), warnings))
}

#[test]
fn a_restore_ends_at_an_ordered_cut_and_reports_its_time() {
    let (archive, time) = (reversed_writes(false), |ms| format_time(T0 + ms));
    assert_eq!(outcome(&archive, 99, false), Ok((0, time(99), 0)));
    assert_eq!(outcome(&archive, 140, false), Ok((0, time(99), 0)));
    assert_eq!(outcome(&archive, 1_000, false), Ok((0, time(99), 1)));
    let refusal = outcome(&archive, 1_500, false).expect_err("the last cut is too early");
    let remedy = format!("use --at {} or --at {}", time(99), time(2_010));
    assert!(refusal.contains(&remedy), "{refusal}");
    assert_eq!(outcome(&archive, 1_500, true), Ok((1, time(1_500), 0)));
    assert_eq!(outcome(&archive, 2_010, false), Ok((2, time(2_010), 0)));
}

#[test]
fn a_cut_before_the_end_of_the_base_backup_is_reported_with_its_own_time() {
    let (mut archive, time) = (TestArchive::during_base(false), |ms| format_time(T0 + ms));
    archive.append(0, 100, [put("first")]);
    archive.append(1, 110, [put("second")]);
    archive.writer.end_base(now(1_999));
    let advanced = SETS.map(|set| SetRevision { set, revision: revision(1) }).into();
    let cuts = [OrderedCut { at: now(2_100).monotonic.into(), advanced }];
    archive.writer.append_cuts(&cuts, now(3_000)).expect("writable");
    archive.checkpoint(3_000);
    assert_eq!(outcome(&archive, 2_010, false), Ok((0, time(99), 1)));
    assert_eq!(outcome(&archive, 2_100, false), Ok((2, time(2_100), 0)));
    let requested = RestoreTime { at: Some(T0 + 2_010), by_timestamp: false };
    let point = RecoveryPoint::open(archive.directory.path(), requested, &mut drop);
    assert_eq!(point.expect("restorable").selected_by(), Some(time(2_000)));
}

#[test]
fn the_times_that_a_restore_refuses_are_reported() {
    for (lacks_holds, expected) in [(false, Some(T0 + 99..T0 + 2_010)), (true, None)] {
        let archive = reversed_writes(lacks_holds);
        let segments = ArchiveSegment::list(archive.directory.path()).expect("readable");
        assert_eq!(SegmentScan::of(&segments[0]).unordered, Vec::from_iter(expected));
    }
}

#[test]
fn a_time_without_a_cut_of_older_servers_is_restored_by_timestamp_with_a_warning() {
    assert_eq!(outcome(&reversed_writes(true), 1_500, false), Ok((1, format_time(T0 + 1_500), 1)));
}
