//! Goal: a remedy names only servers and commands that help.
//! Method: a cluster of three hosts, in states where the obvious choice is wrong.

use tandem_protocol::message::{LogEnd, ReplicaShortage, ShortageAction, StaleReplica};
use tandem_protocol::types::{Epoch, Op};
use tandem_replication::worker::harness::configuration;

use super::banner_tests::{cause, three_hosts};
use super::tests::{NOW, kill};
use super::*;

fn remedy(overview: &Overview) -> String {
    find(overview, NOW).remove(0).remedy
}

#[test]
fn a_server_with_a_stale_replica_is_not_awaited() {
    let mut overview = three_hosts();
    kill(&mut overview, ShortageAction::Waited);
    overview.status.servers[2].state = ServerState::Dead;
    overview.status.sets[0].configuration = Some(configuration(2, 3, &[]));
    let shortage = ReplicaShortage { server: ServerId(3), ..overview.shortages[0].clone() };
    overview.shortages.push(shortage);
    let remedy = remedy(&overview);
    assert!(remedy.starts_with("Start server 3 on node-3 with its state"), "{remedy}");
    assert!(remedy.contains("`registration delayed`"), "{remedy}");
}

#[test]
fn lost_key_sets_are_recovered_from_the_most_recent_replica() {
    let loss = |set, ends: [(u64, u64); 2]| {
        let set = KeySet(set);
        let copies = [1, 2].into_iter().zip(ends).map(|(server, (epoch, op))| {
            let end = LogEnd { set, epoch: Epoch(epoch), op: Op(op) };
            (ServerId(server), StaleReplica { end, written: None })
        });
        SetLoss { set, lost: true, committed: Op(0), copies: copies.collect(), gone: None }
    };
    let mut overview = three_hosts();
    overview.losses = vec![loss(0, [(1, 9), (2, 5)])];
    assert!(remedy(&overview).contains("recover --all --from 2`"), "{}", remedy(&overview));
    overview.losses.push(loss(1, [(1, 9), (1, 5)]));
    assert!(remedy(&overview).contains("recover 1 --from 1`"), "{}", remedy(&overview));
}

#[test]
fn a_replaced_server_is_not_replaced_again() {
    let mut overview = three_hosts();
    overview.deployment.installation = Installation::Manual;
    cause(&mut overview, ProblemKind::HostDown, false);
    overview.shortages.clear();
    let remedy = remedy(&overview);
    assert!(remedy.contains("`tandem admin remove 2`, and move metaserver 2"), "{remedy}");
}

#[test]
fn a_silent_server_may_be_running() {
    let mut overview = three_hosts();
    cause(&mut overview, ProblemKind::ServerDown, false);
    assert!(!remedy(&overview).contains("UDP ports"));
    overview.status.servers[0].state = ServerState::Suspected;
    assert!(remedy(&overview).contains("UDP ports"));
}

#[test]
fn a_full_metaserver_is_named_with_its_host() {
    let mut overview = three_hosts();
    cause(&mut overview, ProblemKind::MetaserverSpace, false);
    assert_eq!(find(&overview, NOW)[0].summary, "The disk of metaserver 1 on node-1 is 96% full.");
}
