//! Goal: a recovered replica keeps the writes and promises of its previous process, and a replica
//! acknowledges nothing that a restart would lose.
//! Method: a worker that starts with recovered state. The test acts as its metaserver and peers.

use tandem_protocol::message::DedupSnapshot;

use super::*;
use crate::lease::PersistedPromise;
use crate::recovered_replica::{PersistentState, RecoveredReplica};

pub(super) const RECOVERED: Member = Member { server: ServerId(1), incarnation: Incarnation(9) };

/// Op 1 is in the store, ops 2 and 3 are prepared; server 2 was the primary.
pub(super) fn recovered_replica(whole_from: Option<Op>) -> RecoveredReplica {
    let promise = Timing::default().promise(Timing::default().lease);
    let kept = PersistedPromise { primary: member(2), epoch: Epoch(1), promise };
    RecoveredReplica {
        partial: Default::default(),
        outcomes: Vec::new(),
        set: SET,
        persistent_state: PersistentState {
            configuration: Some(configuration(1, 2, &[1, 3])),
            persisted: vec![kept],
            complete_at: whole_from,
        },
        committed: Op(1),
        committed_epoch: Epoch(1),
        dedup: DedupSnapshot::default(),
        window: vec![entry(1, 2), entry(1, 3)],
        expiries: Vec::new(),
        history: Default::default(),
    }
}

/// Server 1 restarts with its log, and registers. The metaserver answers with `newest`.
pub(super) fn come_back(
    recovered_replica: RecoveredReplica,
    newest: Configuration,
) -> WorkerHarness {
    let mut harness = restart(recovered_replica);
    register(&mut harness, newest);
    harness
}

pub(super) fn restart(recovered_replica: RecoveredReplica) -> WorkerHarness {
    let registration = Registration {
        server: RECOVERED.server,
        workers: Vec::new(),
        cluster: Some(ClusterId([1; 16])),
        highest_epoch: Epoch(1),
        inherits: Some(Incarnation(1)),
        process: 1,
    };
    let limits = ServerLimits { primary_only_ops_max: 0, ..ServerLimits::default() };
    let settings = WorkerSettings {
        start: WorkerIdentitySource::Register(registration),
        recovered_replica: vec![recovered_replica],
        ..settings(limits, 1)
    };
    WorkerHarness::of(settings)
}

pub(super) fn register(harness: &mut WorkerHarness, newest: Configuration) {
    harness.input(WorkerInput::MetaUp);
    let mut view = View::unborn(ClusterId([1; 16]), 1);
    view.sets[0].configuration = Some(newest);
    view.sets[0].state = SetState::Available;
    let cluster = view.cluster;
    let answer = ToServer::Registered { member: RECOVERED, cluster, view };
    harness.order(answer);
}

/// Epoch 2, with the recovered server as primary or as secondary.
pub(super) fn newest(recovered_leads: bool) -> Configuration {
    let (primary, secondary) =
        if recovered_leads { (RECOVERED, member(3)) } else { (member(3), RECOVERED) };
    let secondaries = vec![secondary];
    Configuration { loss_epoch: LossEpoch(0), epoch: Epoch(2), primary, secondaries }
}

pub(super) fn points(harness: &WorkerHarness) -> (Op, Op) {
    let log = harness.worker.replica(SET).expect("the worker's only set").log();
    (log.committed(), log.prepared())
}

#[test]
fn a_recovered_primary_opens_with_its_whole_log_after_its_promise_expires() {
    let mut harness = come_back(recovered_replica(Some(Op(0))), newest(true));
    assert_eq!(points(&harness), (Op(1), Op(3)));
    harness.up(3, 10);
    harness.peer(10, harness.ack(2, 3));
    harness.settle();
    assert_eq!(points(&harness), (Op(3), Op(3)), "all of it is committed again");
    assert!(!harness.is_open(), "it may have acknowledged server 2 just before it died");
    harness.now += Timing::default().grace;
    harness.peer(10, harness.ack(2, 3));
    harness.settle();
    assert!(harness.is_open());
    let request = harness.put("after the return");
    harness.peer(10, harness.ack(2, 4));
    let answer = harness.answer(request);
    assert!(matches!(answer, Some(Reply::Written { .. })), "{answer:?}");
}

#[test]
fn a_recovered_secondary_resumes_following() {
    let mut harness = come_back(recovered_replica(Some(Op(0))), newest(false));
    harness.accept(3, 20);
    harness.peer(20, harness.new_epoch(newest(false), 1, 3));
    harness.settle();
    assert_eq!(points(&harness), (Op(1), Op(3)));
    assert_eq!(harness.acks(), [(Epoch(2), Op(1))], "only the ops accepted in this epoch");
}

#[test]
fn a_recovered_member_rejects_a_resync() {
    let mut harness = come_back(recovered_replica(Some(Op(0))), newest(false));
    harness.accept(2, 20);
    harness.peer(20, harness.run_start(1, configuration(1, 2, &[1, 3]), 0));
    assert_eq!(points(&harness), (Op(1), Op(3)), "nothing is wiped");
    assert!(harness.sent().any(|it| matches!(it, PeerMessage::Fenced { .. })));
}

#[test]
fn an_incomplete_copy_does_not_become_a_member() {
    for whole_from in [None, Some(Op(4))] {
        let mut harness = come_back(recovered_replica(whole_from), newest(true));
        harness.up(3, 10);
        harness.peer(10, harness.ack(2, 3));
        harness.now += Timing::default().grace;
        harness.settle();
        assert!(!harness.is_open(), "its copy from {whole_from:?} on ends at op 3");
    }
}

#[test]
fn acknowledgements_wait_for_the_persistent_state() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.input(WorkerInput::MetaUp);
    harness.never_persists = true;
    harness.accept(2, 20);
    harness.peer(20, harness.new_epoch(configuration(1, 2, &[1]), 0, 0));
    harness.settle();
    assert_eq!(harness.acks(), [], "the disk does not know of server 2 yet");
    harness.finish_last_persist();
    harness.settle();
    assert_eq!(harness.acks(), [(Epoch(1), Op(0))]);
}
