//! Goal: files of another version are rejected and left unchanged. Files that an earlier version
//! may not have synced are durable after an open, and a torn write at their end is not corruption.
//! Method: explicitly constructed files on the simulated disk.

use super::super::files::LogDirectory;
use super::super::log::{LogError, ReplayError, WriteAheadLog};
use super::{FILE_BYTES, TestRng, open_log};
use crate::durable::log::frames::{HEADER_BYTES, encode, header_with_flags};
use crate::durable::tests::crash_cycles;
use crate::durable::tests::sim_disk::SimDisk;

/// Writes a file like the version that had no `PREDECESSORS_SYNCED` flag.
fn put_old_file(disk: &SimDisk, number: u64, end_before: u64, payloads: &[&[u8]]) -> u64 {
    let mut file = disk.create("new", FILE_BYTES).expect("the disk has space");
    file.write_at(0, &header_with_flags(number, end_before, 0)).expect("the write succeeds");
    file.sync().expect("the sync succeeds");
    disk.rename("new", &format!("{number:016x}.log")).expect("the file exists");
    LogDirectory::sync(disk).expect("the sync succeeds");
    let mut end = HEADER_BYTES as u64;
    for payload in payloads {
        let frame = encode(number, end, payload);
        file.write_at(end, &frame).expect("the write succeeds");
        end += frame.len() as u64;
    }
    end
}

fn read(disk: &SimDisk) -> Result<Vec<Vec<u8>>, LogError> {
    open_log(disk).map(|(_, payloads)| payloads)
}

const PAYLOADS: [&[u8]; 3] = [b"one", b"two", b"three"];

#[test]
fn unsynced_files_of_an_earlier_version_are_durable_after_an_open() {
    for seed in 0..50 {
        let disk = SimDisk::default();
        let end = put_old_file(&disk, 1, 0, &PAYLOADS[..2]);
        put_old_file(&disk, 2, end, &PAYLOADS[2..]);
        assert_eq!(read(&disk).expect("the log is intact"), PAYLOADS);
        disk.crash(&mut TestRng(seed));
        assert_eq!(read(&disk).expect("the log is intact"), PAYLOADS, "seed {seed}");
    }
}

/// The power fails after an earlier version has started a new file without syncing the previous
/// one.
#[test]
fn a_truncated_file_is_not_corrupt_if_nothing_depends_on_it() {
    let mut cut = 0;
    for seed in 0..50 {
        let disk = SimDisk::default();
        put_old_file(&disk, 1, 0, &PAYLOADS[..1]);
        let mut file = disk.open("0000000000000001.log").expect("the file exists");
        file.sync().expect("the sync succeeds");
        let first = HEADER_BYTES as u64 + encode(1, 40, PAYLOADS[0]).len() as u64;
        let large = vec![7; 1_500];
        file.write_at(first, &encode(1, first, &large)).expect("the write succeeds");
        let end = first + encode(1, first, &large).len() as u64;
        put_old_file(&disk, 2, end, &[]);
        put_old_file(&disk, 3, HEADER_BYTES as u64, &[]);
        disk.crash(&mut TestRng(seed));
        let found = read(&disk).expect("only its end is gone");
        assert_eq!(found[0], PAYLOADS[0]);
        cut += usize::from(found.len() == 1);
        assert_eq!(read(&disk).expect("it opens again"), found);
    }
    assert!(cut > 10, "the second was lost {cut} times only");
}

#[test]
fn files_of_a_later_version_are_refused_and_unchanged() {
    let unknown = |payload: &[u8]| match payload {
        b"later" => Err(ReplayError::Unknown("a record".to_owned())),
        _ => Ok(()),
    };
    for flags in [1, 3] {
        let disk = SimDisk::default();
        let (mut log, _) = open_log(&disk).expect("a new log opens");
        log.append(b"known").expect("the disk has space");
        log.append(if flags == 1 { b"later" } else { b"known" }).expect("the disk has space");
        log.sync().expect("the sync succeeds");
        drop(log);
        let mut file = disk.open("0000000000000001.log").expect("the file exists");
        file.write_at(0, &header_with_flags(1, 0, flags)).expect("the write succeeds");
        let content = || {
            let names = disk.names().expect("names");
            names.into_iter().map(|name| (disk.read(&name).expect("reads"), name)).collect()
        };
        let before: Vec<_> = content();
        let error = WriteAheadLog::open(Box::new(disk.clone()), 1, FILE_BYTES, unknown)
            .expect_err("unknown content is rejected");
        assert!(matches!(error, LogError::Unknown { .. }), "{error}");
        assert!(error.to_string().contains("run that version"), "{error}");
        assert_eq!(content(), before);
    }
}

#[test]
fn a_record_of_a_later_version_is_not_corruption() {
    let disk = SimDisk::default();
    let mut found = crash_cycles::open(&disk).expect("a new log opens");
    found.log.append(&[11, 0, 0]).expect("the disk has space");
    found.log.sync().expect("the sync succeeds");
    drop(found);
    let error = crash_cycles::open(&disk).err().expect("an unknown record kind");
    assert!(!error.is_damage() && !error.is_full(), "{error}");
    assert!(error.to_string().contains("another version of Tandem"), "{error}");
}

/// Repeated starts on a full disk use the preallocated file, then the free space of the newest
/// file, then the reserve. No write is lost, and the log still opens when no space is left.
#[test]
fn a_log_reopens_repeatedly_on_a_full_disk() {
    let disk = SimDisk::default();
    let mut expected: Vec<Vec<u8>> = Vec::new();
    read(&disk).expect("a new log opens");
    disk.fill(true);
    for start in 0..200_u8 {
        let (mut log, found) =
            open_log(&disk).unwrap_or_else(|error| panic!("start {start}: {error}"));
        assert_eq!(found, expected, "start {start}");
        let payload = vec![start; if start < 30 { 300 } else { 3_000 }];
        match log.append(&payload) {
            Ok(()) => expected.push(payload),
            Err(LogError::Full { .. }) => assert!(start > 50, "start {start} has no space"),
            Err(error) => panic!("start {start}: {error}"),
        }
        log.sync().expect("the sync succeeds");
    }
    assert!(expected.len() < 200, "the disk is full");
    disk.fill(false);
    assert_eq!(read(&disk).expect("the disk has space"), expected);
    let reserve = disk.length("reserve").expect("the reserve is recreated");
    assert!(reserve > FILE_BYTES);
}
