//! Goal: a primary whose disk hangs resigns if a secondary can take over, and reports the stall
//! otherwise (rule 16).
//! Method: a store that completes no append or no lookup.

use tandem_protocol::space::{SpaceLevel, SpaceUsage};

use super::recovered::{newest, recovered_replica, register, restart};
use super::*;

/// Lets time pass while the secondary replies, but stores nothing.
fn pass_with_secondary(harness: &mut WorkerHarness, milliseconds: u64) {
    for _ in 0..milliseconds / 100 {
        harness.peer(10, harness.ack(1, 0));
        harness.pass_with_metaserver(100);
    }
}

#[test]
fn a_primary_with_a_hung_disk_resigns_if_a_secondary_is_ahead() {
    for (others_move, resigns) in [(true, true), (false, false)] {
        let mut harness = open_primary(ServerLimits::default());
        harness.hangs = true;
        harness.put("waits for two disks");
        if others_move {
            harness.peer(10, harness.ack(1, 1));
        }
        harness.pass_with_metaserver(1_900);
        assert!(!harness.has_resigned(), "a disk may take a while");
        harness.pass_with_metaserver(200);
        assert_eq!(harness.has_resigned(), resigns);
    }
}

#[test]
fn a_hung_lookup_causes_a_failover_without_a_write() {
    for hangs in [false, true] {
        let mut harness = open_primary(ServerLimits::default());
        harness.never_reads = hangs;
        harness.request(Command::Get { key: Bytes::from_static(b"k") });
        pass_with_secondary(&mut harness, 9_000);
        assert!(!harness.has_resigned(), "a disk may take a while");
        pass_with_secondary(&mut harness, 2_000);
        assert_eq!(harness.has_resigned(), hangs);
    }
}

#[test]
fn a_full_disk_does_not_excuse_a_hung_lookup() {
    for hangs in [false, true] {
        let mut harness = open_primary(ServerLimits::default());
        let space = SpaceUsage { level: SpaceLevel::Hard, ..SpaceUsage::default() };
        harness.input(WorkerInput::from(space));
        harness.never_reads = hangs;
        harness.request(Command::Get { key: Bytes::from_static(b"k") });
        pass_with_secondary(&mut harness, 21_000);
        assert_eq!(harness.has_resigned(), hangs);
    }
}

#[test]
fn a_new_primary_that_cannot_load_its_resident_rows_resigns() {
    for hangs in [false, true] {
        let mut harness = restart(recovered_replica(Some(Op(0))));
        harness.never_reads = hangs;
        register(&mut harness, newest(true));
        harness.up(3, 30);
        for _ in 0..110 {
            harness.peer(30, harness.ack(2, 3));
            harness.pass_with_metaserver(100);
        }
        assert_eq!([harness.has_resigned(), harness.is_open()], [hangs, !hangs]);
    }
}

#[test]
fn a_stall_of_all_disks_is_reported_once_without_a_failover() {
    let reports = |harness: &WorkerHarness| {
        let is_report = |effect: &&WorkerEffect| {
            matches!(effect, WorkerEffect::Log { note: WorkerEvent::DiskHung { .. } })
        };
        harness.effects.iter().filter(is_report).count()
    };
    let mut harness = open_primary(ServerLimits::default());
    harness.hangs = true;
    harness.put("waits for two disks");
    pass_with_secondary(&mut harness, 9_000);
    assert_eq!(reports(&harness), 0);
    pass_with_secondary(&mut harness, 3_000);
    assert_eq!(reports(&harness), 1);
    assert!(!harness.has_resigned());
}
