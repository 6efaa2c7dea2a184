//! Goal: a loss epoch is raised only when all members are sealed at one commit point, and a failed
//! attempt loses nothing (rule 31).
//! Method: one key set on two fake servers, whose replies the test sends itself.

use tandem_protocol::message::KeySetSeal;

use super::*;

const FLOOR: LossEpoch = LossEpoch(16);
const RAISE: ClusterRequest = ClusterRequest::RaiseRevisions { floor: FLOOR };
const SEAL: KeySetSeal = KeySetSeal { set: KeySet(0), epoch: Epoch(1), loss_epoch: FLOOR };
const PRIMARY: u16 = 1;
const SECONDARY: u16 = 2;

fn asked() -> MetaHarness {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 2));
    assert_eq!(cluster.configuration(0).primary, cluster.member(PRIMARY));
    assert_eq!(cluster.ask(RAISE), ClusterAnswer::Moving { left: 1 });
    cluster
}

fn sealed(cluster: &mut MetaHarness, server: u16, committed: u64) {
    cluster.send(server, ToMeta::Sealed { seal: SEAL, committed: Op(committed) });
}

/// The commit points in the `Seal` messages that `server` was sent.
fn seals(cluster: &mut MetaHarness, server: u16) -> Vec<Option<Op>> {
    let own = cluster.fake(server).link;
    let seal = |(link, message): &(LinkId, ToServer)| match message {
        ToServer::Seal { committed, .. } if *link == own => Some(*committed),
        _ => None,
    };
    cluster.sent.iter().filter_map(seal).collect()
}

#[test]
fn the_primary_is_sealed_first_and_the_same_members_continue() {
    let mut cluster = asked();
    let before = cluster.configuration(0);
    assert_eq!(
        (seals(&mut cluster, PRIMARY), seals(&mut cluster, SECONDARY)),
        (vec![None], vec![])
    );
    sealed(&mut cluster, PRIMARY, 7);
    assert_eq!(seals(&mut cluster, SECONDARY), [Some(Op(7))]);
    sealed(&mut cluster, SECONDARY, 6);
    assert_eq!(cluster.configuration(0), before);
    sealed(&mut cluster, SECONDARY, 7);
    cluster.restart_meta();
    assert_eq!(cluster.ask(RAISE), ClusterAnswer::Moving { left: 0 });
    let raised = Configuration { loss_epoch: FLOOR, epoch: Epoch(2), ..before };
    assert_eq!(cluster.configuration(0), raised);
    assert_eq!(cluster.ask(ClusterRequest::Losses), ClusterAnswer::Losses(Vec::new()));
}

#[test]
fn a_key_set_that_stays_sealed_fails_over_in_its_old_loss_epoch() {
    for restarts in [false, true] {
        let mut cluster = asked();
        sealed(&mut cluster, PRIMARY, 0);
        cluster.fake(PRIMARY).serves = false;
        if restarts {
            cluster.restart_meta();
        }
        cluster.until("a failover", |it| it.configuration(0).epoch > Epoch(1));
        sealed(&mut cluster, SECONDARY, 0);
        let configuration = cluster.configuration(0);
        assert_eq!((configuration.loss_epoch, configuration.copies()), (LossEpoch(0), 2));
    }
}

#[test]
fn a_lost_key_set_is_reopened_above_every_seal() {
    let mut cluster = asked();
    cluster.restart_meta();
    for server in [PRIMARY, SECONDARY] {
        cluster.start(ServerId(server));
    }
    let revive = || ClusterRequest::Revive { sets: vec![KeySet(0)] };
    cluster.until("it is revived", |it| matches!(it.ask(revive()), ClusterAnswer::Revived { .. }));
    assert_eq!(cluster.configuration(0).loss_epoch, LossEpoch(17));
}

#[test]
fn other_clients_and_loss_epochs_without_tokens_are_refused() {
    let mut cluster = MetaHarness::initialized(settings(2, 1, 2));
    let handle = RequestHandle { link: LinkId(9_999), request: 1 };
    cluster.input(MetaInput::Request { handle, request: RAISE, admin: false });
    assert_eq!(cluster.replies, [ClusterAnswer::Refused(ClusterRefusal::NotAdministrator)]);
    let floor = LossEpoch(u32::MAX);
    let refused = ClusterAnswer::Refused(ClusterRefusal::LossEpochTooHigh(floor));
    assert_eq!(cluster.ask(ClusterRequest::RaiseRevisions { floor }), refused);
    assert_eq!(seals(&mut cluster, PRIMARY), []);
}
