//! Goal: the log is compressed across changes, and the size limit deletes the oldest history, keeps
//! the latest recovery point, and says what it has done.
//! Method: the archives of the parent module, and passes of the limiter with a given free space.

use std::io::Write as _;
use std::sync::Mutex;

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::*;
use crate::archive::budget::DiskSpace;
use crate::archive::limiter::SizeLimiter;
use crate::archive::{ArchiveStatus, LimitStatus, RetentionPolicy};
use crate::omissions::Omission;
use crate::{BackupError, Frontend, Progress, SignalCheck, Stage, Verified};

const ROOMY: DiskSpace = DiskSpace { total: 1 << 40, available: 1 << 39 };
const KEEP_MS: u64 = 100_000;

#[derive(Default)]
struct Warnings(Mutex<Vec<String>>);

impl Frontend for Warnings {
    fn warn(&self, message: &str) {
        self.0.lock().expect("no panic").push(message.to_owned());
    }

    fn start(&self, stage: Stage, total: Option<u64>) -> Progress {
        Silent.start(stage, total)
    }

    fn catch_signals(&self) -> Result<SignalCheck, BackupError> {
        Silent.catch_signals()
    }
}

/// Runs two passes of a new limiter at the time `ms`. Returns the status and the warnings.
fn limit(
    archive: &Path,
    bytes_max: Option<u64>,
    disk: DiskSpace,
    ms: u64,
    prepare: impl FnOnce(&SizeLimiter<'_>),
) -> (ArchiveStatus, Vec<String>) {
    let keep = Duration::from_millis(KEEP_MS);
    let policy = RetentionPolicy { keep, full_every: Duration::MAX, bytes_max };
    let (directory, warnings, status) = (lock(archive), Warnings::default(), Mutex::default());
    let limiter = SizeLimiter::new(&directory, policy, now(ms), &warnings, &status);
    prepare(&limiter);
    let before = size_of_segments(archive);
    for _ in 0..2 {
        let available = disk.available + before - size_of_segments(archive);
        limiter.pass(DiskSpace { available, ..disk }, now(ms)).expect("readable");
    }
    assert!(!limiter.is_freeing_space());
    assert_eq!(limiter.take_has_deleted(), size_of_segments(archive) < before);
    (status.into_inner().expect("no panic"), warnings.0.into_inner().expect("no panic"))
}

fn size_of_segments(archive: &Path) -> u64 {
    let files = segments(archive).into_iter().flat_map(|it| files(&it.path));
    files.map(|it| fs::metadata(it).expect("readable").len()).sum()
}

fn listed_warnings(archive: &Path) -> Vec<String> {
    let Ok(Verified::Archive(report)) = crate::verify(archive, &Silent) else {
        panic!("unreadable")
    };
    report.warnings
}

#[test]
fn the_oldest_segments_go_first_and_the_shorter_retention_is_reported() {
    let archive = archive(&["a"; 4]);
    let (path, size) = (archive.path(), size_of_segments(archive.path()));
    let (status, warnings) = limit(path, None, ROOMY, 5_000, |_| ());
    assert_eq!((status.bytes, warnings.len(), numbers(path).len()), (size, 0, 4));
    assert_eq!((status.oldest_ms, status.latest_ms), (Some(T0 + 1_000), Some(T0 + 4_300)));

    // Three segments would fit, but not together with the next base backup.
    let bytes_max = Some(size * 3 / 4 + 20);
    let (status, warnings) = limit(path, bytes_max, ROOMY, 5_000, |_| ());
    assert_eq!(numbers(path), [3, 4]);
    assert_eq!((status.limit.shortened_to_ms, status.limit.is_exceeded), (Some(T0 + 3_000), false));
    let [warning] = &warnings[..] else { panic!("{warnings:?}") };
    assert!(warning.contains("--max-size") && warning.contains(&format_time(T0 + 3_000)));
    assert_eq!(listed_warnings(path), warnings);

    // A restarted archiver reports it until the deleted history would have expired.
    for (ms, is_shortened) in [(KEEP_MS + 2_999, true), (KEEP_MS + 3_000, false)] {
        let (status, _) = limit(path, bytes_max, ROOMY, ms, |_| ());
        assert_eq!(status.limit.shortened_to_ms.is_some(), is_shortened);
        assert_eq!(listed_warnings(path).len(), usize::from(is_shortened));
    }
}

#[test]
fn by_default_a_twentieth_of_the_disk_stays_free() {
    let archive = archive(&["a"; 3]);
    let path = archive.path();
    for (available, expected) in [(51_000, &[1, 2, 3][..]), (50_000, &[2, 3])] {
        let (status, _) =
            limit(path, None, DiskSpace { total: 1_000_000, available }, 5_000, |_| ());
        assert!(status.limit.is_set_by_disk && !status.limit.is_exceeded);
        assert_eq!(numbers(path), expected);
    }
}

#[test]
fn the_latest_intact_segment_stays_even_if_the_limit_cannot_be_met() {
    let archive = archive(&["a"; 3]);
    let path = archive.path();
    edit(&path.join("000003/backup/set-00000.tandem"), |file| file[30] ^= 1);
    let (status, warnings) = limit(path, Some(1), ROOMY, 5_000, |it| it.on_disk_full());
    assert_eq!(numbers(path), [2, 3]);
    assert!(status.limit.is_exceeded && warnings[1].contains("cannot stay within"), "{warnings:?}");
    assert_eq!(LimitStatus::load(path), Some(status.limit));
    assert!(restore(path, Some(2_300)).is_ok());
}

#[test]
fn a_new_cluster_does_not_displace_the_last_segment_of_its_predecessor() {
    let archive = archive(&["a", "a", "b", "b"]);
    let path = archive.path();
    let (status, _) = limit(path, Some(1), ROOMY, 5_000, |it| it.on_disk_full());
    assert_eq!((numbers(path), status.limit.is_exceeded), (vec![2, 4], true));
    assert!(restore(path, Some(2_300)).is_ok());

    // It expires as if the new cluster's first segment still existed.
    for (ms, expected) in [(KEEP_MS + 2_999, &[2, 4][..]), (KEEP_MS + 3_000, &[4])] {
        limit(path, Some(1), ROOMY, ms, |_| ());
        assert_eq!(numbers(path), expected);
    }
}

#[test]
fn a_base_backup_that_omits_keys_does_not_displace_the_last_complete_one() {
    let archive = archive(&["a"; 4]);
    let path = archive.path();
    for segment in &segments(path)[2..] {
        let backup = segment.backup();
        let Ok(mut manifest) = BackupManifest::load(&backup) else { panic!("unreadable") };
        manifest.omitted.push(Omission::key(b"damaged"));
        manifest.store(&backup).expect("writable");
    }
    let (status, _) = limit(path, Some(1), ROOMY, 5_000, |_| ());
    assert_eq!((numbers(path), status.limit.is_exceeded), (vec![2, 4], true));
}

#[test]
fn a_failed_write_frees_one_segment_even_if_the_disk_seems_to_have_room() {
    let archive = archive(&["a"; 3]);
    let (status, _) = limit(archive.path(), None, ROOMY, 5_000, |it| it.on_disk_full());
    assert_eq!((numbers(archive.path()), status.limit.is_disk_full), (vec![2, 3], true));
}

#[test]
fn the_limit_spares_segments_that_are_being_written_or_restored() {
    let archive = archive(&["a"; 3]);
    let path = archive.path();
    let _unfinished = SegmentWriter::create(path, "a", now(5_000)).expect("writable");
    let point = RecoveryPoint::open(path, time(Some(1_200)), &mut drop).expect("restorable");
    let (status, warnings) = limit(path, Some(1), ROOMY, 5_000, |_| ());
    assert_eq!((numbers(path), status.limit.is_exceeded), (vec![1, 2, 3, 4], true));
    assert!(warnings[0].contains("a restore is reading it"), "{warnings:?}");
    drop(point);
    limit(path, Some(1), ROOMY, 5_000, |it| it.set_current(Some(2)));
    assert_eq!(numbers(path), [2, 3, 4]);
}

#[test]
fn versions_of_a_page_are_compressed_together_although_key_sets_alternate() {
    let archive = archive(&[]);
    let mut writer = begin(archive.path(), "a", 1_000);
    // No version is compressible on its own.
    let mut page = Vec::from_iter((0..1_000_u32).map(|it| xxh3_64(&it.to_le_bytes()) as u8));
    for op in 2..402 {
        page[op as usize] ^= 1;
        let set = KeySet(op as u16 % 4);
        append(&mut writer, RowEvent { set, ..put(op, "page", page.clone(), 1_050) }, 1_050);
    }
    checkpoint(&mut writer, 1_100);
    let mut reader = log::ArchiveLogReader::open(&writer.segment().log()).expect("readable");
    assert!(reader.length() < 400 * 1_000 / 20, "{}", reader.length());
    let records = std::iter::from_fn(|| reader.next().expect("intact"));
    let rows = Vec::from_iter(records.filter_map(ArchiveRecord::into_rows).flat_map(|it| it.1));
    assert_eq!(rows.len(), 400);
    let last = rows.iter().find(|it| it.change.revision == revision(401)).expect("it is logged");
    assert_eq!(last.change.value, Some(page.into()));
}

#[test]
fn the_changes_in_memory_are_bounded_with_many_key_sets() {
    let archive = archive(&[]);
    let mut writer = begin(archive.path(), "a", 1_000);
    let value =
        Value::from_iter((0..1_u32 << 16).flat_map(|it| xxh3_64(&it.to_le_bytes()).to_le_bytes()));
    for set in (0..32).map(KeySet) {
        append(&mut writer, RowEvent { set, ..put(2, "key", value.clone(), 1_050) }, 1_050);
    }
    assert!(fs::metadata(writer.segment().log()).expect("readable").len() > 8 << 20);
}

#[test]
fn any_damage_of_a_compressed_record_is_reported() {
    let archive = archive(&[]);
    let path = archive.path();
    let mut writer = begin(path, "a", 1_000);
    append(&mut writer, put(2, "large", vec![7; 10_000], 1_050), 1_050);
    checkpoint(&mut writer, 1_100);
    assert_eq!(restore(path, None).expect("intact")["large".as_bytes()].0, vec![7; 10_000]);
    damage_everywhere(&writer.segment().log(), |damage| {
        assert!(restore(path, None).is_err_and(|it| it.contains("changes.tandem")), "{damage}");
    });

    // A valid checksum shows that the record was written completely, so this is no torn tail.
    let mut log = fs::File::options().append(true).open(writer.segment().log()).expect("writable");
    let (offset, payload) = (log.metadata().expect("readable").len(), [127, 1, 2, 3]);
    let sum = xxh3_64_with_seed(&payload, offset).to_le_bytes();
    log.write_all(&[&4_u32.to_le_bytes()[..], &sum, &payload].concat()).expect("writable");
    let error = restore(path, None).expect_err("it is damaged");
    assert!(error.contains(&format!("at byte {offset} (cannot decode the record")), "{error}");
}
