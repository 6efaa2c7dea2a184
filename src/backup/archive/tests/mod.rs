//! Goal: an archive restores the right data or reports an error, whatever happens to its files, and
//! deletes nothing that it does not own or still needs.
//! Method: small archives written by the real writer with given clock readings, then damaged.

mod size;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::{Duration, UNIX_EPOCH};

use tandem_client::engine::RowEvent;
use tandem_protocol::row::ValueKind;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, LossEpoch, Op, Record, Revision, Value};
use tandem_session::cut::TimeBounds;
use tempfile::TempDir;
use walkdir::WalkDir;

use super::super::file::{self, BLOCK_BYTES_MAX, BackupBlock};
use super::super::manifest::{BackupManifest, ManifestKeySet, path_of};
use super::directory::{self, ArchiveDirectory};
use super::log::{self, ArchiveRecord, ArchivedChange};
use super::report::ArchiveReport;
use super::retention;
use super::segment::{ArchiveSegment, SegmentState};
use super::survey::{SegmentEnd, SegmentScan};
use super::timeline::ClockReadings;
use super::writer::SegmentWriter;
use crate::context::testing::Silent;
use crate::format_time;
use crate::recovery_point::RecoveryPoint;
use crate::replay::RestoreTime;
use crate::row::{SavedExpiration, SavedRow};

/// All times of the tests are milliseconds after this one.
const T0: u64 = 1_800_000_000_000;
const SET: KeySet = KeySet(0);

/// Keys with their values and remaining TTLs.
type Keys = BTreeMap<Key, (Value, Option<u64>)>;

fn keys(entries: &[(&'static str, &'static str, Option<u64>)]) -> Keys {
    entries.iter().map(|&(key, value, ttl)| (key.into(), (value.into(), ttl))).collect()
}

fn revision(op: u64) -> Revision {
    Revision { loss_epoch: LossEpoch(0), op: Op(op) }
}

fn now(ms: u64) -> ClockReadings {
    ClockReadings { monotonic: Time(ms * 1_000_000), wall: i128::from(T0 + ms) * 1_000_000 }
}

fn time(ms: Option<u64>) -> RestoreTime {
    RestoreTime { at: ms.map(|ms| T0 + ms), by_timestamp: false }
}

fn put(op: u64, key: &'static str, value: impl Into<Value>, ms: u64) -> RowEvent {
    let at = UNIX_EPOCH + Duration::from_millis(T0 + ms);
    let (key, value) = (key.into(), Some(value.into()));
    RowEvent {
        set: SET,
        key,
        value,
        revision: revision(op),
        at,
        bounds: TimeBounds::UNKNOWN,
        ttl: None,
        lease: None,
        kind: ValueKind::String,
    }
}

fn append(writer: &mut SegmentWriter, change: RowEvent, ms: u64) {
    writer.append(change, now(ms)).expect("writable");
}

fn checkpoint(writer: &mut SegmentWriter, ms: u64) {
    writer.checkpoint(now(ms).monotonic, "position", now(ms)).expect("writable");
}

/// A segment that is restorable from `from` on. Its base backup is at op 1, and has `base`, and
/// `lock` with a TTL of 250 ms.
fn begin(archive: &Path, cluster: &str, from: u64) -> SegmentWriter {
    let mut writer = SegmentWriter::create(archive, cluster, now(from - 1)).expect("writable");
    let backup = writer.segment().backup();
    fs::create_dir(&backup).expect("writable");
    let mut file =
        file::BackupFileWriter::create_old(&path_of(&backup, SET), SET).expect("writable");
    let record =
        |key: &'static str| Record { key: key.into(), value: "0".into(), revision: revision(1) };
    file.write(&BackupBlock::Records(vec![record("base"), record("lock")])).expect("writable");
    file.write_ttls(vec![("lock".into(), 250)]).expect("writable");
    let bytes = file.end(revision(1)).expect("writable");
    let mut manifest =
        BackupManifest::new(cluster.to_owned(), vec![ManifestKeySet::new(SET, revision(1), bytes)]);
    manifest.format = 1;
    manifest.store(&backup).expect("writable");
    writer.end_base(now(from - 1));
    checkpoint(&mut writer, from);
    writer
}

/// A segment with a write in each of three periods of 100 ms.
fn filled(archive: &Path, cluster: &str, from: u64) -> SegmentWriter {
    let mut writer = begin(archive, cluster, from);
    for step in 1..=3 {
        let ms = from + 100 * step;
        append(&mut writer, put(1 + step, "count", ms.to_string(), ms - 50), ms - 50);
        checkpoint(&mut writer, ms);
    }
    writer
}

/// An archive with a closed segment for each cluster, at 1,000 ms, 2,000 ms, and so on.
fn archive(clusters: &[&str]) -> TempDir {
    let archive = TempDir::new().expect("a temporary directory");
    lock(archive.path()).mark().expect("writable");
    for (number, cluster) in (1..).zip(clusters) {
        let is_last = number == clusters.len();
        let state = if is_last { SegmentState::Closed } else { SegmentState::Superseded };
        filled(archive.path(), cluster, 1_000 * number as u64).close(state).expect("writable");
    }
    archive
}

fn to_format_1(archive: &Path) {
    for path in files(archive) {
        if path.ends_with("tandem-archive") || path.to_string_lossy().contains("segment.json") {
            fs::remove_file(path).expect("writable");
        }
    }
}

fn lock(archive: &Path) -> ArchiveDirectory {
    ArchiveDirectory::lock(archive).unwrap_or_else(|failure| panic!("{}", failure.message))
}

/// Performs an archiver's startup steps.
fn start(archive: &Path, since: u64) {
    let directory = lock(archive);
    retention::apply(&directory, T0 + since, &AtomicBool::new(false), &Silent).expect("readable");
    directory.mark().expect("writable");
}

fn segments(archive: &Path) -> Vec<ArchiveSegment> {
    directory::segments(archive).ok().flatten().expect("an archive")
}

fn report(archive: &Path) -> ArchiveReport {
    ArchiveReport::of(&segments(archive), &Silent)
}

fn numbers(archive: &Path) -> Vec<u32> {
    segments(archive).iter().map(|it| it.number).collect()
}

fn files(path: &Path) -> Vec<PathBuf> {
    let entries = WalkDir::new(path).sort_by_file_name().into_iter();
    let entries = entries.map(|it| it.expect("readable"));
    entries.filter(|it| !it.file_type().is_dir()).map(|it| it.into_path()).collect()
}

fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("readable");
    change(&mut bytes);
    fs::write(path, bytes).expect("writable");
}

fn restore_with_warnings(path: &Path, at: Option<u64>) -> Result<(Keys, Vec<String>), String> {
    let (mut keys, mut warnings) = (Keys::new(), Vec::new());
    let point = RecoveryPoint::open(path, time(at), &mut |it| warnings.push(it));
    let point = point.map_err(|it| it.message)?;
    let mut source = point.source(&point.manifest.sets[0]).map_err(|it| it.message)?;
    loop {
        let block = match source.next().map_err(|it| it.message)?.0 {
            BackupBlock::Ttls(ttls) => {
                for (key, ttl) in ttls {
                    keys.get_mut(&key).expect("a TTL follows its key").1 = Some(ttl);
                }
                continue;
            }
            BackupBlock::End { .. } => return Ok((keys, warnings)),
            block => block,
        };
        for SavedRow { key, value, expiration, .. } in block.into_rows() {
            let ttl = if let SavedExpiration::After(ttl) = expiration { Some(ttl) } else { None };
            match value {
                Some(value) => keys.insert(key, (value, ttl)),
                None => keys.remove(&key),
            };
        }
    }
}

fn restore(path: &Path, at: Option<u64>) -> Result<Keys, String> {
    restore_with_warnings(path, at).map(|(keys, _)| keys)
}

/// Calls `check` with each byte of the file flipped, and with each shorter length.
fn damage_everywhere(path: &Path, mut check: impl FnMut(&str)) {
    let intact = fs::read(path).expect("readable");
    for index in 0..intact.len() {
        // The lowest bit keeps a digit a digit, and the highest one makes a length huge.
        for bit in [0x01, 0x80] {
            let mut flipped = intact.clone();
            flipped[index] ^= bit;
            fs::write(path, flipped).expect("writable");
            check(&format!("{path:?} flipped by {bit:#x} at {index}"));
        }
        fs::write(path, &intact[..index]).expect("writable");
        check(&format!("{path:?} truncated to {index}"));
    }
    fs::remove_file(path).expect("writable");
    check(&format!("{path:?} deleted"));
    fs::write(path, intact).expect("writable");
}

#[test]
fn any_damage_gives_the_right_data_or_an_error() {
    let archive = archive(&["a", "a"]);
    let path = archive.path();
    let backup = path.join("000002/backup");
    let restores = [(path, None), (path, Some(2_160)), (path, Some(1_160)), (&backup, None)];
    let expected = [
        keys(&[("base", "0", None), ("count", "2300", None)]),
        keys(&[("base", "0", None), ("count", "2200", None), ("lock", "0", Some(90))]),
        keys(&[("base", "0", None), ("count", "1200", None), ("lock", "0", Some(90))]),
        keys(&[("base", "0", None), ("lock", "0", Some(250))]),
    ];
    assert_eq!(restores.map(|(path, at)| restore(path, at)), expected.clone().map(Ok));
    for file in files(&path.join("000002")) {
        let mut detected = 0;
        damage_everywhere(&file, |damage| {
            let mut has_failed = false;
            for ((path, at), expected) in restores.iter().zip(&expected) {
                match restore(path, *at) {
                    Ok(found) => assert_eq!(&found, expected, "{damage}, at {at:?}"),
                    Err(error) => {
                        assert!(error.contains("000002"), "{damage}: {error}");
                        assert_ne!(*at, Some(1_160), "{damage}: {error}");
                        has_failed = true;
                    }
                }
            }
            assert_eq!(!report(path).damage.is_empty(), has_failed, "{damage}");
            detected += u32::from(has_failed);
        });
        assert_eq!(detected > 0, !file.ends_with(".segment.json.new"), "{file:?}");
    }
}

#[test]
fn format_1_distinguishes_corruption_from_a_torn_tail() {
    let archive = archive(&["a"]);
    let path = archive.path();
    to_format_1(path);
    damage_everywhere(&path.join("000001/changes.tandem"), |damage| {
        let segments = segments(path);
        let survey = SegmentScan::of(&segments[0]);
        let restored = restore_with_warnings(path, None);
        let Some(range) = survey.range.filter(|_| damage.contains("truncated")) else {
            assert!(survey.is_damaged() && restored.is_err(), "{damage}: {:?}", survey.end);
            return;
        };
        let (found, warnings) = restored.expect(damage);
        let count = (range.to > T0 + 1_000).then(|| (range.to - T0).to_string().into());
        assert_eq!(found.get("count".as_bytes()).map(|it| it.0.clone()), count, "{damage}");
        let is_reported = warnings.iter().any(|it| it.contains(&format_time(range.to)));
        assert_eq!(is_reported, survey.end != SegmentEnd::Unknown, "{damage}");
    });
}

#[test]
fn recovery_points_before_the_damage_need_an_explicit_time() {
    let archive = archive(&["a"]);
    let path = archive.path();
    edit(&path.join("000001/changes.tandem"), |log| *log.last_mut().expect("a byte") ^= 1);
    let error = restore(path, None).expect_err("the newest recovery point is lost");
    assert!(error.contains("changes.tandem is corrupt at byte"), "{error}");
    assert!(error.ends_with(&format!("--at {}", format_time(T0 + 1_200))), "{error}");
    assert_eq!(restore(path, Some(1_200)).expect("intact")["count".as_bytes()].0, "1200");
    assert!(restore(path, Some(1_201)).is_err_and(|it| it.contains("is corrupt")));
}

#[test]
fn a_torn_tail_is_reported_and_discarded_on_resume() {
    let archive = archive(&[]);
    let path = archive.path();
    drop(filled(path, "a", 1_000));
    edit(&path.join("000001/changes.tandem"), |log| log.extend([9, 0, 0, 0, 1, 2, 3]));
    let (_, warnings) = restore_with_warnings(path, None).expect("nothing is lost");
    let report = report(path);
    assert_eq!((&report.warnings, report.damage.len()), (&warnings, 0));
    assert!(warnings[0].contains("torn tail of 7 bytes"), "{warnings:?}");
    assert!(warnings[0].ends_with(&format_time(T0 + 1_300)), "{warnings:?}");

    let segment = segments(path).remove(0);
    let last = SegmentScan::of(&segment).checkpoint.expect("a checkpoint");
    let mut writer =
        SegmentWriter::resume(segment, &last, T0 + 1_300, now(2_000)).expect("writable");
    append(&mut writer, put(5, "count", "resumed", 1_500), 2_000);
    checkpoint(&mut writer, 2_001);
    let expected = keys(&[("base", "0", None), ("count", "resumed", None)]);
    assert_eq!(restore_with_warnings(path, Some(1_500)), Ok((expected, Vec::new())));
}

#[test]
fn a_damaged_or_missing_segment_is_neither_skipped_nor_deleted() {
    for is_format_1 in [false, true] {
        for is_missing in [false, true] {
            let archive = archive(&["a", "a"]);
            let path = archive.path();
            if is_format_1 {
                to_format_1(path);
            }
            let based = path.join("000002/based.json");
            let damaged = if is_missing { fs::remove_file(based) } else { fs::write(based, "{") };
            damaged.expect("writable");
            for _ in 0..2 {
                assert!(restore(path, None).is_err_and(|it| it.contains("based.json")));
                start(path, 9_000);
                assert_eq!(numbers(path), [1, 2]);
            }
        }
    }
    let archive = archive(&["a", "a"]);
    fs::remove_dir_all(archive.path().join("000002")).expect("writable");
    assert!(restore(archive.path(), None).is_err_and(|it| it.contains("000001 is missing")));
    assert!(restore(&archive.path().join("000001"), None).is_ok());
}

#[test]
fn a_recovery_point_has_complete_transactions_and_no_newer_base() {
    let archive = archive(&[]);
    let path = archive.path();
    let mut writer = begin(path, "a", 1_000);
    // The base backup has this one, whatever its time.
    append(&mut writer, put(1, "base", "0", 1_090), 1_100);
    // A transaction in two records, with two times.
    append(&mut writer, put(2, "x", vec![0; 1 << 20], 1_010), 1_100);
    append(&mut writer, put(2, "y", "2", 1_030), 1_100);
    append(&mut writer, put(3, "z", "3", 1_020), 1_100);
    checkpoint(&mut writer, 1_100);
    // Format 1 could end with a checkpoint inside a transaction.
    append(&mut writer, put(4, "half", "4", 1_200), 1_200);
    checkpoint(&mut writer, 1_200);
    let names = |at| restore(path, at).map(|keys| keys.into_keys().collect::<Vec<_>>());
    assert_eq!(names(Some(1_029)).expect("restorable"), ["base", "lock"]);
    for at in [Some(1_030), Some(1_200), None] {
        assert_eq!(names(at).expect("restorable"), ["base", "lock", "x", "y", "z"]);
    }
    assert!(names(Some(999)).is_err_and(|it| it.contains("does not cover")));
}

#[test]
fn ttls_are_as_of_the_recovery_point() {
    let archive = archive(&[]);
    let mut writer = begin(archive.path(), "a", 1_000);
    let ttl = Some(Duration::from_millis(100));
    append(&mut writer, RowEvent { ttl, ..put(2, "base", "2", 1_100) }, 1_100);
    append(&mut writer, put(3, "lock", "3", 1_240), 1_240);
    checkpoint(&mut writer, 1_300);
    let at = |ms| restore(archive.path(), Some(ms)).expect("restorable");
    assert_eq!(at(1_199), keys(&[("base", "2", Some(1)), ("lock", "0", Some(51))]));
    assert_eq!(at(1_200), keys(&[("lock", "0", Some(50))]));
    assert_eq!(at(1_300), keys(&[("lock", "3", None)]));
}

#[test]
fn times_do_not_follow_the_wall_clock_backwards() {
    const HOUR_MS: u64 = 3_600_000;
    let archive = archive(&[]);
    let mut writer = filled(archive.path(), "a", 1_000);
    assert!(!writer.has_clock_stepped());
    let stepped =
        |ms| ClockReadings { wall: now(ms).wall - i128::from(HOUR_MS) * 1_000_000, ..now(ms) };
    let change = put(5, "count", "after the step", 1_350);
    let change = RowEvent { at: change.at - Duration::from_millis(HOUR_MS), ..change };
    writer.append(change, stepped(1_360)).expect("writable");
    writer.checkpoint(now(1_400).monotonic, "position", stepped(1_400)).expect("writable");
    assert!(writer.has_clock_stepped());
    let count = |at| restore(archive.path(), at).expect("restorable")["count".as_bytes()].0.clone();
    let counts = [Some(1_349), Some(1_350), None].map(count);
    assert_eq!(counts, ["1300", "after the step", "after the step"]);
}

#[test]
fn a_segment_does_not_claim_the_times_that_the_wall_clock_skipped() {
    let archive = archive(&[]);
    let mut writer = filled(archive.path(), "a", 1_000);
    let stepped = ClockReadings { wall: now(3_600_000).wall, ..now(1_400) };
    writer.checkpoint(stepped.monotonic, "position", stepped).expect("writable");
    assert!(writer.has_clock_stepped());
    assert_eq!(writer.complete_ms(), Some(T0 + 1_400));
    let policy = super::RetentionPolicy {
        keep: Duration::from_secs(1),
        full_every: Duration::MAX,
        bytes_max: None,
    };
    assert_eq!(policy.since_ms(now(0), stepped), T0 + 400, "retention does not follow it either");
}

#[test]
fn no_op_entries_of_another_key_set_do_not_cut_a_restore_short() {
    let archive = archive(&[]);
    let mut writer = begin(archive.path(), "a", 1_000);
    append(&mut writer, put(9, "kept", "1", 1_010), 1_010);
    append(&mut writer, RowEvent { value: None, ..put(3, "", "", 1_090) }, 1_090);
    checkpoint(&mut writer, 1_100);
    let restored = restore(archive.path(), Some(1_050)).expect("restorable");
    assert!(restored.contains_key("kept".as_bytes()));
}

#[test]
fn an_open_log_is_not_reopened() {
    let archive = archive(&[]);
    let writer = filled(archive.path(), "a", 1_000);
    let path = writer.segment().log();
    assert!(log::ArchiveLogWriter::reopen(&path, log::START..log::START).is_err());
}

#[test]
fn a_deleted_log_fails_the_next_checkpoint() {
    let archive = archive(&[]);
    let mut writer = filled(archive.path(), "a", 1_000);
    fs::remove_file(writer.segment().log()).expect("writable");
    assert!(writer.checkpoint(now(1_400).monotonic, "position", now(1_400)).is_err());
}

#[test]
fn a_segment_is_not_deleted_during_its_restore() {
    let archive = archive(&["a", "a"]);
    let oldest = ArchiveSegment::list(archive.path()).expect("readable").remove(0);
    let point =
        RecoveryPoint::open(archive.path(), time(Some(1_200)), &mut drop).expect("restorable");
    assert!(oldest.delete().is_err() && oldest.log().exists());
    drop(point);
    oldest.delete().expect("no restore reads it");
}

#[test]
fn records_are_bounded_and_larger_ones_of_format_1_are_read() {
    let archive = archive(&[]);
    let mut writer = begin(archive.path(), "a", 1_000);
    let value = Value::from(vec![7; 600 << 10]);
    (2..6).for_each(|op| append(&mut writer, put(op, "large", value.clone(), 1_050), 1_050));
    checkpoint(&mut writer, 1_100);
    let mut reader = log::ArchiveLogReader::open(&writer.segment().log()).expect("readable");
    let counts = std::iter::from_fn(|| reader.next().expect("intact")).map(|it| match it {
        ArchiveRecord::Changes { changes, .. } => changes.len(),
        _ => 0,
    });
    assert_eq!(counts.collect::<Vec<_>>(), [0, 1, 1, 1, 1, 0]);

    let path = archive.path().join("large");
    let value = Some(Value::from(vec![7; BLOCK_BYTES_MAX as usize]));
    let change =
        ArchivedChange { key: "k".into(), value, revision: revision(2), at: 0, lifetime_ms: None };
    let record = ArchiveRecord::Changes { set: SET, changes: vec![change] };
    let mut log = log::ArchiveLogWriter::create(&path).expect("writable");
    log.append(&record).and_then(|()| log.sync()).expect("writable");
    let read = log::ArchiveLogReader::open(&path).and_then(|mut it| it.read_at(log::START));
    assert!(read.expect("intact") == record);
}

#[test]
fn gaps_and_clusters_are_reported() {
    let archive = archive(&["a", "b"]);
    let ranges = report(archive.path()).ranges;
    let found: Vec<_> = ranges.iter().map(|it| (it.cluster.as_str(), it.gap_from)).collect();
    assert_eq!(found, [("a", None), ("b", Some(T0 + 1_300))]);
    let (_, warnings) = restore_with_warnings(archive.path(), None).expect("restorable");
    assert!(warnings[0].contains("also contains cluster a"), "{warnings:?}");
    assert!(restore(archive.path(), Some(1_301)).is_err_and(|it| it.contains("does not cover")));
}

#[test]
fn retention_keeps_an_intact_base_before_the_oldest_recovery_point() {
    let archive = archive(&["a", "b", "b", "b"]);
    let path = archive.path();
    edit(&path.join("000003/backup/set-00000.tandem"), |file| file[30] ^= 1);
    let steps: [(u64, &[u32]); 4] =
        [(1_999, &[1, 2, 3, 4]), (2_000, &[2, 3, 4]), (3_999, &[2, 3, 4]), (9_000, &[4])];
    for (since, expected) in steps {
        start(path, since);
        assert_eq!(numbers(path), expected, "since {since}");
    }
    // After the wall clock stepped back, the older segment has the later recovery points.
    filled(path, "b", 100).close(SegmentState::Closed).expect("writable");
    start(path, 3_000);
    assert_eq!(numbers(path), [4, 5]);
}

#[test]
fn other_directories_are_refused_unchanged() {
    for name in ["20261224/manifest.json", "000001/backup/manifest.json", "000001", "lock"] {
        let directory = TempDir::new().expect("a temporary directory");
        let file = directory.path().join(name);
        fs::create_dir_all(file.parent().expect("a parent")).expect("writable");
        fs::write(&file, "mine").expect("writable");
        let refused = ArchiveDirectory::lock(directory.path()).err().expect(name).message;
        assert!(refused.contains("is not an archive"), "{refused}");
        assert_eq!(fs::read_to_string(&file).expect("readable"), "mine");
        assert_eq!(files(directory.path()), [file]);
    }
}

#[test]
fn links_copies_and_foreign_files_are_never_deleted() {
    let (archive, outside) = (archive(&["a"; 5]), archive(&[]));
    let (path, outside) = (archive.path(), outside.path());
    for (name, target) in [("000001", "segment"), ("000002/backup", "backup")] {
        fs::rename(path.join(name), outside.join(target)).expect("writable");
        symlink(outside.join(target), path.join(name)).expect("writable");
    }
    fs::rename(path.join("000003"), path.join("20261224")).expect("writable");
    let notes = path.join("000004/backup/notes.txt");
    fs::write(&notes, "mine").expect("writable");
    let before = (files(outside), files(&path.join("20261224")));
    start(path, 9_000);
    assert_eq!(numbers(path), [1, 5]);
    assert_eq!((files(outside), files(&path.join("20261224"))), before);
    assert_eq!(files(&path.join("000004")), std::slice::from_ref(&notes));

    fs::remove_file(path.join("lock")).expect("writable");
    symlink(&notes, path.join("lock")).expect("writable");
    assert!(ArchiveDirectory::lock(path).is_err());
    assert_eq!(fs::read_to_string(&notes).expect("readable"), "mine");
}

#[test]
fn an_interrupted_deletion_is_completed() {
    let archive = archive(&["a", "a"]);
    let segment = archive.path().join("000001");
    fs::rename(segment.join("segment.json"), segment.join("tandem-segment.deleting"))
        .and_then(|()| fs::remove_file(segment.join("backup/manifest.json")))
        .expect("writable");
    assert_eq!(report(archive.path()).damage, [""; 0]);
    start(archive.path(), 0);
    assert!(!segment.exists());
}

#[test]
fn format_1_is_adopted_even_without_a_finished_backup() {
    let archive = archive(&["a", "a", "a"]);
    to_format_1(archive.path());
    start(archive.path(), 2_500);
    assert_eq!(numbers(archive.path()), [2, 3]);
    assert!(segments(archive.path()).iter().all(ArchiveSegment::is_owned));

    let unfinished = TempDir::new().expect("a temporary directory");
    let path = unfinished.path();
    fs::create_dir_all(path.join("000001/backup")).expect("writable");
    for name in ["lock", "000001/changes.tandem", "000001/backup/set-00000.tandem"] {
        fs::write(path.join(name), "").expect("writable");
    }
    start(path, 0);
    assert_eq!(files(path), [path.join("lock"), path.join("tandem-archive")]);
}
