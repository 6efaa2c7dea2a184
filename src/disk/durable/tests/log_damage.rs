//! Goal: up to 64 KiB of adjacent bad pages of a log lose nothing. After worse damage, the log
//! replays a prefix, reports the loss until an incarnation is synced, and keeps the rest (rule 75).
//! Method: a log of two files, damaged in every way at chosen places.

use tandem_protocol::types::Incarnation;
use tandem_replication::recovered_replica::WriteLoss;

use super::super::files::{FsLogDirectory, LogDirectory};
use super::super::log::{WriteAheadLog, has_remains, remove_remains, verify};
use super::TestRng;
use super::sim_disk::{Damage, SimDisk};

const FILE_BYTES: u64 = 160 << 10;
const FILES: [&str; 2] = ["0000000000000001.log", "0000000000000002.log"];
const PAYLOADS_PER_FILE: usize = 14;
const PAYLOAD_BYTES: usize = 10_000;
/// The header, and the payloads with their framing.
const WRITTEN: usize = 40 + PAYLOADS_PER_FILE * (PAYLOAD_BYTES + 17);
const PLACES: [usize; 3] = [0, WRITTEN / 2, WRITTEN - 1];

/// Opens the log, and returns the first byte of each payload.
fn open(directory: impl LogDirectory + 'static) -> (WriteAheadLog, Vec<u8>) {
    let mut found = Vec::new();
    let log = WriteAheadLog::open(Box::new(directory), 1, FILE_BYTES, |payload| {
        found.push(payload[0]);
        Ok(())
    });
    (log.expect("the log opens"), found)
}

fn all() -> Vec<u8> {
    (0..).take(2 * PAYLOADS_PER_FILE).collect()
}

fn fill(directory: impl LogDirectory + 'static, has_parity: bool) -> WriteAheadLog {
    let (mut log, _) = open(directory);
    let (mut protector, mut rng) = (log.protector(), TestRng(1));
    for number in all() {
        if usize::from(number) == PAYLOADS_PER_FILE {
            log.cut().expect("the disk has space");
        }
        let mut payload = rng.below(u64::MAX).to_le_bytes()[..5].repeat(PAYLOAD_BYTES / 5);
        payload[0] = number;
        log.append(&payload).and_then(|()| log.sync()).expect("the disk is healthy");
        if has_parity {
            protector.protect().expect("the disk is healthy");
        }
    }
    log
}

fn filled(has_parity: bool) -> SimDisk {
    let disk = SimDisk::default();
    fill(disk.clone(), has_parity);
    disk
}

#[test]
fn one_bad_sector_in_each_file_loses_nothing() {
    for damage in Damage::OF_ONE_SECTOR {
        for at in PLACES {
            let disk = filled(true);
            disk.crash(&mut TestRng(1));
            FILES.iter().for_each(|name| disk.damage(name, at, damage));
            for _ in 0..2 {
                let (log, found) = open(disk.clone());
                assert_eq!((found, log.write_loss()), (all(), None), "{damage:?} at {at}");
                // The second start shows that the pages were written back.
                for number in 1..=2 {
                    disk.remove(&format!("{number:016x}.parity")).expect("the disk is healthy");
                }
            }
        }
    }
}

#[test]
fn up_to_16_adjacent_bad_pages_lose_nothing() {
    const PAGE: usize = 4 << 10;
    // Two frames that end in the second group of stripes.
    let payloads = [1, 2].map(|first: u8| Vec::from_iter((first..251).cycle().take(1_100_000)));
    let last = (40 + 2 * (1_100_000 + 17)) / PAGE;
    for (pages, is_lost) in
        [(0..16, false), (504..520, false), (last - 15..last + 1, false), (300..317, true)]
    {
        let disk = SimDisk::default();
        let log = WriteAheadLog::open(Box::new(disk.clone()), 1, 3 << 20, |_| Ok(()));
        let mut log = log.expect("the log opens");
        let mut protector = log.protector();
        for payload in &payloads {
            log.append(payload).and_then(|()| log.sync()).expect("the disk is healthy");
            protector.protect().expect("the disk is healthy");
        }
        let (offset, zeros) = ((pages.start * PAGE) as u64, vec![0; pages.len() * PAGE]);
        disk.open(FILES[0]).and_then(|mut it| it.write_at(offset, &zeros)).expect("a write");
        let (log, found) = open(disk);
        assert_eq!((found != [1, 2], log.write_loss().is_some()), (is_lost, is_lost), "{pages:?}");
    }
}

#[test]
fn a_log_without_parity_gets_it_after_a_start() {
    let disk = filled(false);
    open(disk.clone()).0.protector().protect().expect("the disk is healthy");
    disk.damage(FILES[0], WRITTEN / 2, Damage::ZeroedSector);
    assert_eq!(open(disk).1, all());
}

#[test]
fn parity_does_not_change_an_intact_file() {
    let disk = filled(true);
    let name = "0000000000000002.parity";
    let stale = disk.read(name).expect("the parity exists");
    disk.damage(FILES[1], 40, Damage::ZeroedTail);
    drop(open(disk.clone()));
    disk.create(name, 0).and_then(|mut it| it.write_at(0, &stale)).expect("the disk has space");
    let (mut log, found) = open(disk.clone());
    assert_eq!(found, all()[..PAYLOADS_PER_FILE]);
    log.append(&[99]).and_then(|()| log.sync()).expect("the disk is healthy");
    assert_eq!(open(disk).1.last(), Some(&99));
}

#[test]
fn damage_beyond_repair_is_reported_and_leaves_a_prefix() {
    for damage in Damage::OF_ONE_SECTOR.into_iter().chain(Damage::OF_THE_TAIL) {
        for (file, at) in [(0, WRITTEN / 2), (1, 0), (1, WRITTEN / 2), (1, WRITTEN - 1)] {
            let disk = filled(false);
            disk.damage(FILES[file], at, damage);
            let (log, found) = open(disk);
            assert_eq!(log.write_loss(), Some(WriteLoss::Unreported), "{damage:?} at {at}");
            assert!(all().starts_with(&found));
            assert_eq!(found.len() / PAYLOADS_PER_FILE, file, "{damage:?} at {at}");
        }
    }
}

#[test]
fn either_the_marker_or_the_parity_reveals_a_missing_file() {
    for other in ["synced", "0000000000000002.parity"] {
        let disk = filled(true);
        [FILES[1], other].iter().for_each(|it| disk.remove(it).expect("the file exists"));
        assert_eq!(open(disk).0.write_loss(), Some(WriteLoss::Unreported));
    }
}

#[test]
fn a_loss_is_remembered_until_it_is_reported_and_the_rest_is_kept() {
    let disk = filled(true);
    let second = disk.read(FILES[1]).expect("the file exists");
    disk.damage(FILES[0], WRITTEN / 2, Damage::Truncation);
    let (_, prefix) = open(disk.clone());
    disk.crash(&mut TestRng(1));
    assert!(!remove_remains(&disk).expect("the disk is healthy"));
    let (mut log, found) = open(disk.clone());
    assert_eq!((log.write_loss(), found), (Some(WriteLoss::Unreported), prefix));
    assert_eq!(disk.read("0000000000000002.log.cut-1").expect("the file is kept"), second);
    log.on_incarnation_synced(Incarnation(7)).expect("the disk is healthy");
    disk.crash(&mut TestRng(2));
    assert_eq!(open(disk.clone()).0.write_loss(), Some(WriteLoss::Before(Incarnation(7))));
    assert!(remove_remains(&disk).expect("the disk is healthy"));
    assert!(!has_remains(&disk).expect("the disk is healthy"));
    assert_eq!(open(disk).0.write_loss(), None);
}

#[test]
fn garbage_in_the_preallocated_file_is_not_a_loss() {
    let disk = filled(true);
    disk.damage("next.log.new", 0, Damage::MisdirectedSector);
    for _ in 0..2 {
        assert_eq!(open(disk.clone()).0.write_loss(), None);
    }
}

#[test]
fn a_check_of_an_open_log_names_the_damaged_files() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path();
    let mut log = fill(FsLogDirectory::existing(path), true);
    log.append(b"unsynced").expect("the disk has space");
    let mut paced = 0;
    let check = verify(path, &mut |bytes| paced += bytes).expect("the directory is readable");
    assert!(check.damaged.is_empty() && check.bytes > 2 * WRITTEN as u64, "{check:?}");
    assert_eq!(check.bytes, paced);
    for name in [FILES[0], FILES[1], "0000000000000002.parity", "synced"] {
        let intact = std::fs::read(path.join(name)).expect("the file exists");
        let mut bytes = intact.clone();
        bytes[intact.len() / 2] ^= 1;
        std::fs::write(path.join(name), bytes).expect("the file is writable");
        assert_eq!(verify(path, &mut |_| ()).expect("the directory is readable").damaged, [name]);
        std::fs::write(path.join(name), intact).expect("the file is writable");
    }
    for count in 1..=FILES.len() {
        std::fs::remove_file(path.join(FILES[count - 1])).expect("the file exists");
        let check = verify(path, &mut |_| ()).expect("the directory is readable");
        assert_eq!(check.damaged, FILES[..count]);
    }
}
