//! Goal: data and the primaries of large or busy key sets spread over the servers and workers, with
//! few copies, and then stay; an administrator can move a replica (rule 26).
//! Method: fake servers report the sizes of a few large and many empty key sets.

use tandem_protocol::message::{ReceiverRefusal, ReplicaMove};
use tandem_protocol::settings::ElasticSettings;
use tandem_protocol::space::DataSize;

use super::sizes::holders;
use super::targets::assert_even;
use super::*;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const SETS: u16 = 24;
const HOLD: Span = Span::from_millis(2_000);
const REBALANCE: ClusterRequest = ClusterRequest::Elastic(ElasticRequest::Rebalance);

fn born(servers: u16, workers: u16) -> MetaHarness {
    let elastic = ElasticSettings { hold: HOLD, ..ElasticSettings::default() };
    let options = MetaOptions { elastic, ..settings(servers, SETS, 2) };
    MetaHarness::initialized_with_workers(options, workers)
}

/// The key sets that server 1 leads.
fn led_by_first(cluster: &mut MetaHarness) -> Vec<u16> {
    (0..SETS).filter(|&set| cluster.configuration(set).primary.server == ServerId(1)).collect()
}

fn report_sizes(cluster: &mut MetaHarness, bytes: impl Fn(u16) -> u64) {
    for set in 0..SETS {
        let primary = cluster.configuration(set).primary.server.0;
        let size = DataSize { keys: 0, bytes: bytes(set) };
        cluster.send(primary, ToMeta::SetSizes(vec![(KeySet(set), size)]));
    }
}

/// The number of replicas of `sets` on each server, in ascending order of that number.
fn distribution(cluster: &mut MetaHarness, sets: &[u16]) -> Vec<usize> {
    let all: Vec<u16> = sets.iter().flat_map(|&set| holders(cluster, set)).collect();
    let count = |server: &ServerId| all.iter().filter(|&&it| it == server.0).count();
    let mut counts: Vec<_> = cluster.servers.keys().map(count).collect();
    counts.sort_unstable();
    counts
}

fn copies_of(cluster: &MetaHarness, sets: &[u16]) -> usize {
    let is_copy =
        |it: &&MetaEvent| matches!(it, MetaEvent::Added { set, .. } if sets.contains(&set.0));
    cluster.notes.iter().filter(is_copy).count()
}

/// Runs until balancing should be over, and checks that it is.
fn converge(cluster: &mut MetaHarness) {
    cluster.run(HOLD.scaled(8, 1));
    let before = cluster.status().sets;
    cluster.run(HOLD.scaled(3, 1));
    assert_eq!(cluster.status().sets, before, "nothing moves any more");
}

#[test]
fn large_key_sets_and_their_primaries_spread_with_few_copies() {
    let mut cluster = born(3, 1);
    let large = led_by_first(&mut cluster);
    report_sizes(&mut cluster, |set| if large.contains(&set) { GIB } else { 0 });
    cluster.run(HOLD.scaled(1, 2));
    assert_eq!(distribution(&mut cluster, &large), [4, 4, 8], "a short peak changes nothing");
    converge(&mut cluster);
    assert_eq!(distribution(&mut cluster, &large), [5, 5, 6]);
    assert_eq!(copies_of(&cluster, &large), 2);
    let led = led_by_first(&mut cluster).iter().filter(|set| large.contains(set)).count();
    assert!((2..=3).contains(&led), "{led}");
    assert_even(&mut cluster, &[1, 2, 3]);

    cluster.read_file(cluster.file(&[1, 2, 3, 4]));
    cluster.start(ServerId(4));
    converge(&mut cluster);
    assert_eq!(distribution(&mut cluster, &large), [4; 4]);
    assert_eq!(copies_of(&cluster, &large), 6);
    assert_even(&mut cluster, &[1, 2, 3, 4]);
}

#[test]
fn small_amounts_of_data_are_balanced_only_on_request() {
    let mut cluster = born(3, 1);
    let large = led_by_first(&mut cluster);
    report_sizes(&mut cluster, |set| if large.contains(&set) { MIB } else { 0 });
    converge(&mut cluster);
    assert_eq!(copies_of(&cluster, &large), 0);
    until_moved(&mut cluster, "the rebalance", REBALANCE);
    converge(&mut cluster);
    assert_eq!(distribution(&mut cluster, &large), [5, 5, 6]);
}

#[test]
fn a_key_set_is_not_copied_for_a_marginal_gain() {
    let mut cluster = born(3, 1);
    report_sizes(&mut cluster, |set| if set == 0 { 100 * GIB } else { GIB });
    cluster.read_file(cluster.file(&[1, 2, 3, 4]));
    cluster.start(ServerId(4));
    until_moved(&mut cluster, "the rebalance", REBALANCE);
    converge(&mut cluster);
    assert_eq!(copies_of(&cluster, &[0]), 0);
}

#[test]
fn balancing_terminates_for_any_sizes() {
    for seed in 1..=12_u64 {
        let mut cluster = born(3 + (seed % 3) as u16, 1 + (seed % 4) as u16);
        report_sizes(&mut cluster, |set| {
            let random = (seed * 31 + u64::from(set)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
            (random % 1_000 * MIB) >> (random / 1_000 % 4 * (seed % 5))
        });
        until_moved(&mut cluster, "the rebalance", REBALANCE);
        converge(&mut cluster);
        assert_eq!(cluster.ask(REBALANCE), ClusterAnswer::Moving { left: 0 }, "seed {seed}");
    }
}

#[test]
fn busy_key_sets_do_not_share_a_worker() {
    let mut cluster = born(2, 2);
    // Each server has the same load, but all of it on one worker.
    let led = led_by_first(&mut cluster);
    let even = (0..SETS).filter(|set| led.contains(set) && set % 2 == 0).take(2);
    let odd = (0..SETS).filter(|set| !led.contains(set) && set % 2 == 1).take(2);
    let busy: Vec<u16> = even.chain(odd).collect();
    for _ in 0..8 {
        for &set in &busy {
            let primary = cluster.configuration(set).primary.server.0;
            let load = KeySetLoad { requests: 5_000, bytes: 0 };
            cluster.send(primary, ToMeta::Load(vec![(KeySet(set), load)]));
        }
        cluster.run(Span::from_millis(1_000));
    }
    let workers = busy.iter().map(|&set| (cluster.configuration(set).primary.server, set % 2));
    assert_eq!(workers.collect::<std::collections::BTreeSet<_>>().len(), 4);
}

#[test]
fn a_repair_sends_large_key_sets_to_the_servers_with_the_least_data() {
    let elastic = ElasticSettings { is_automatic: false, ..ElasticSettings::default() };
    let mut cluster = MetaHarness::initialized(MetaOptions { elastic, ..settings(3, SETS, 1) });
    let large = [0, 3, 1, 4];
    report_sizes(&mut cluster, |set| if large.contains(&set) { GIB } else { 0 });
    until_moved(&mut cluster, "the drain", drain(1, true));
    assert_eq!(distribution(&mut cluster, &large), [0, 2, 2]);
}

pub(super) fn move_first(from: u16, to: u16) -> ClusterRequest {
    let wanted = ReplicaMove { set: KeySet(0), from: ServerId(from), to: ServerId(to) };
    ClusterRequest::MoveReplica { wanted, dry_run: false }
}

#[test]
fn a_moved_key_set_stays_until_the_next_rebalance() {
    let mut cluster = born(4, 1);
    let other = (1..SETS).find(|&set| holders(&mut cluster, set) == [3, 4]).expect("a key set");
    report_sizes(&mut cluster, |set| if set == 0 || set == other { GIB } else { 0 });
    let wanted = ReplicaMove { set: KeySet(other), from: ServerId(3), to: ServerId(1) };
    let plan = cluster.ask(ClusterRequest::MoveReplica { wanted, dry_run: true });
    assert!(matches!(&plan, ClusterAnswer::Plan(moves) if moves.len() == 1), "{plan:?}");
    until_moved(&mut cluster, "the move", ClusterRequest::MoveReplica { wanted, dry_run: false });
    until_moved(&mut cluster, "the move", move_first(2, 4));
    converge(&mut cluster);
    assert_eq!(distribution(&mut cluster, &[0, other]), [0, 0, 2, 2]);
    cluster.restart_meta();
    report_sizes(&mut cluster, |set| if set == 0 || set == other { GIB } else { 0 });
    converge(&mut cluster);
    assert_eq!(distribution(&mut cluster, &[0, other]), [0, 0, 2, 2], "after a restart");
    let poll = ClusterRequest::Progress(tandem_protocol::message::LongCommand::Rebalance);
    until_moved(&mut cluster, "an earlier rebalance", poll);
    assert_eq!(distribution(&mut cluster, &[0, other]), [0, 0, 2, 2], "after a poll");
    until_moved(&mut cluster, "the rebalance", REBALANCE);
    assert_eq!(distribution(&mut cluster, &[0, other]), [1; 4]);
}

#[test]
fn a_move_across_a_cut_link_is_refused() {
    let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
    cluster.send(2, ToMeta::PeerUnreachable(cluster.member(3)));
    let (server, reason) = (ServerId(3), ReceiverRefusal::CopyStalled);
    let refusal = ClusterAnswer::Refused(ClusterRefusal::CannotReceive { server, reason });
    assert_eq!(cluster.ask(move_first(1, 3)), refusal);
    assert_eq!(cluster.ask(move_first(2, 3)), ClusterAnswer::Moving { left: 1 });
}

#[test]
fn an_impossible_move_is_refused_and_a_stalled_one_is_cancelled() {
    let zones = [(ServerId(1), 1), (ServerId(4), 1)].into();
    let mut cluster = MetaHarness::initialized(MetaOptions { zones, ..settings(5, 1, 2) });
    let refusal = |server, reason| {
        ClusterAnswer::Refused(ClusterRefusal::CannotReceive { server: ServerId(server), reason })
    };
    let full =
        SpaceUsage { level: SpaceLevel::High, used: 91, capacity: 100, ..Default::default() };
    cluster.send(5, ToMeta::Space(full));
    for (to, reason) in [
        (1, ReceiverRefusal::HasReplica),
        (5, ReceiverRefusal::NoSpace),
        (4, ReceiverRefusal::SameZone),
    ] {
        assert_eq!(cluster.ask(move_first(2, to)), refusal(to, reason));
    }
    let unknown = ClusterRefusal::UnknownServer(ServerId(9));
    assert_eq!(cluster.ask(move_first(2, 9)), ClusterAnswer::Refused(unknown));
    cluster.ask(ClusterRequest::Drain { server: ServerId(5), drained: true });
    assert_eq!(cluster.ask(move_first(2, 5)), refusal(5, ReceiverRefusal::Drained));
    let no_copy = ClusterRefusal::NoCopy { set: KeySet(0), server: ServerId(4) };
    assert_eq!(cluster.ask(move_first(4, 3)), ClusterAnswer::Refused(no_copy));
    cluster.fake(1).stalled_learners.insert(ServerId(3));
    let stalled = refusal(3, ReceiverRefusal::CopyStalled);
    cluster.until("the deadline", |it| it.ask(move_first(2, 3)) == stalled);
    assert_eq!(holders(&mut cluster, 0), [1, 2]);
}
