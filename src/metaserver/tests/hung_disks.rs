//! Goal: a server whose disk hangs leaves its key sets, but only where that helps (rule 16).
//! Method: handwritten reports of the latency of syncs.

use tandem_protocol::message::SlowDisk;

use super::disks::pair;
use super::*;

#[test]
fn a_disk_is_removed_only_while_it_hangs_and_another_one_works() {
    // The server, and the latency in seconds.
    for (reports, members) in [
        (&[(2, 5)][..], 2),
        (&[(2, 4), (2, 6)], 2),
        (&[(2, 8), (2, 8)], 2),
        (&[(1, 5), (2, 5), (1, 7), (2, 7)], 2),
        (&[(1, 1), (2, 5), (2, 7)], 1),
    ] {
        let mut cluster = pair();
        let before = cluster.configuration(0).epoch;
        cluster.fake(1).stalled_learners.insert(ServerId(2));
        for &(server, seconds) in reports {
            cluster.send(server, ToMeta::SlowDisk(Span::from_millis(seconds * 1_000)));
        }
        cluster.run(Span::from_millis(1_000));
        let after = cluster.configuration(0);
        assert_eq!((after.copies(), after.epoch == before), (members, members == 2), "{reports:?}");
    }
}

/// The number of replicas of server 2, before and after the first workers of `hung` have reported.
fn replicas_after_hang(options: MetaOptions, hung: &[u16]) -> [u16; 2] {
    let mut cluster = MetaHarness::initialized_with_workers(options, 2);
    let replicas = |cluster: &mut MetaHarness| {
        let server = cluster.status().servers.swap_remove(1);
        server.primary_of + server.secondary_of
    };
    let before = replicas(&mut cluster);
    for server in [1, 3] {
        cluster.fake(server).stalled_learners.insert(ServerId(2));
    }
    for latency in [SlowDisk::HUNG_AFTER, SlowDisk::HUNG_AFTER + SlowDisk::REPORT_INTERVAL] {
        hung.iter().for_each(|&server| cluster.send(server, ToMeta::SlowDisk(latency)));
    }
    let member = cluster.member(2);
    for (_, message) in cluster.sent.clone() {
        let ToServer::Resign { sets } = message else { continue };
        for (set, epoch) in sets {
            cluster.send(2, ToMeta::Resigned { set, epoch, member });
        }
    }
    cluster.run(Span::from_millis(1_000));
    [before, replicas(&mut cluster)]
}

#[test]
fn a_hung_server_leaves_with_all_workers_unless_that_cannot_help() {
    assert_eq!(replicas_after_hang(settings(3, 12, 2), &[2]), [8, 0]);
    assert_eq!(replicas_after_hang(settings(3, 12, 2), &[1, 2]), [8, 8], "shared storage");
    let options = MetaOptions { min_write_copies: 2, ..settings(3, 12, 2) };
    assert_eq!(replicas_after_hang(options, &[2]), [8, 8], "writes need both replicas");
}
