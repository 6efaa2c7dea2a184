//! Goal: while a required server is full, the primary refuses writes that add data and admits all
//! others. A follower reports its level before it acknowledges, and is not removed for being full.
//! Method: one worker. The test acts as its peers and its store. The store is empty, so all values
//! are in the window.

use tandem_protocol::space::{SpaceLevel, SpaceUsage};

use super::*;

fn full(server: u16) -> Option<Reply> {
    Some(Reply::Refused(Refusal::Full { server: ServerId(server) }))
}

fn measured(level: SpaceLevel) -> WorkerInput {
    WorkerInput::Space { space: SpaceUsage { level, ..SpaceUsage::default() } }
}

fn says(stage: &mut WorkerHarness, level: SpaceLevel) {
    stage.peer(10, PeerMessage::Space { set: SET, level });
}

/// Whether a write is admitted, and so waits for its commit without a reply.
fn admits(stage: &mut WorkerHarness, operation: Command) -> bool {
    let request = stage.request(operation);
    match stage.answer(request) {
        None => true,
        Some(Reply::Refused(Refusal::Full { .. })) => false,
        other => panic!("{other:?}"),
    }
}

fn put(key: &'static str, value: &'static str) -> Command {
    Command::Put { key: Bytes::from(key), value: Bytes::from(value) }
}

fn assert_only_growth_is_refused(stage: &mut WorkerHarness) {
    let key = || Bytes::from_static(b"k");
    let cas = |value: Option<&'static str>| {
        let expect = Expect::Value(Bytes::from_static(b"four"));
        Command::Cas { key: key(), expect, value: value.map(Bytes::from) }
    };
    for grows in [
        put("k", "longer"),
        put("new", ""),
        cas(Some("longer")),
        Command::Incr { key: Bytes::from_static(b"new"), by: 1 },
    ] {
        assert!(!admits(stage, grows.clone()), "{grows:?}");
    }
    for does_not in [
        put("k", "4444"),
        put("k", "four"),
        cas(Some("less")),
        put("number", "9"),
        Command::Incr { key: Bytes::from_static(b"number"), by: 1 },
        Command::Delete { key: key() },
    ] {
        assert!(admits(stage, does_not.clone()), "{does_not:?}");
    }
}

#[test]
fn a_full_primary_refuses_only_writes_that_add_data() {
    let mut stage = open_primary(ServerLimits::default());
    assert!(admits(&mut stage, put("k", "four")) && admits(&mut stage, put("number", "8")));
    stage.input(measured(SpaceLevel::High));
    assert!(admits(&mut stage, put("another", "while there is room")));
    stage.input(measured(SpaceLevel::Hard));
    let refused = stage.put("much longer than four");
    assert_eq!(stage.answer(refused).cloned(), full(1));
    assert_only_growth_is_refused(&mut stage);
    let read = stage.request(Command::Get { key: Bytes::from_static(b"none") });
    assert!(matches!(stage.answer(read), Some(Reply::Absent { .. })), "reads go on");
    stage.input(measured(SpaceLevel::High));
    assert!(admits(&mut stage, put("another", "there is room again, and nobody had to say so")));
}

#[test]
fn a_full_secondary_blocks_growth_and_is_not_suspected() {
    let mut stage = open_primary(ServerLimits::default());
    assert!(admits(&mut stage, put("k", "four")) && admits(&mut stage, put("number", "8")));
    says(&mut stage, SpaceLevel::Hard);
    let refused = stage.put("much longer than four");
    assert_eq!(stage.answer(refused).cloned(), full(2));
    assert_only_growth_is_refused(&mut stage);
    // The secondary does not acknowledge the writes that it has, but grants leases.
    for _ in 0..40 {
        stage.now += Span::from_millis(50);
        let sets = vec![(SET, Epoch(1), Op(0))];
        stage.peer(10, PeerMessage::Grant { number: 1, sent: stage.now, sets });
        stage.settle();
    }
    let question = || {
        let sets = vec![(SET, Epoch(1))];
        WorkerInput::FromMeta(ToServer::ConfirmRemoval { nonce: 1, member: member(2), sets })
    };
    let confirms = |stage: &WorkerHarness| {
        let confirmed = |it: &WorkerEffect| {
            matches!(it, WorkerEffect::SendMeta { message: ToMeta::RemovalConfirmed { .. } })
        };
        stage.effects.iter().any(confirmed)
    };
    stage.input(question());
    assert!(!confirms(&stage), "it is full, not failed");
    says(&mut stage, SpaceLevel::Soft);
    assert!(admits(&mut stage, put("another", "there is room again")));
    for _ in 0..40 {
        stage.now += Span::from_millis(50);
        let sets = vec![(SET, Epoch(1), Op(0))];
        stage.peer(10, PeerMessage::Grant { number: 1, sent: stage.now, sets });
        stage.settle();
    }
    stage.input(question());
    assert!(confirms(&stage), "with room it has no excuse");
}

#[test]
fn a_full_learner_blocks_growth_only_once_it_is_proposed() {
    let mut stage = open_primary(ServerLimits::default());
    stage.learn(configuration(2, 1, &[]), &[]);
    let (recovery, sets) = (tandem_protocol::types::RecoveryId(1), vec![(SET, Epoch(2))]);
    stage.input(WorkerInput::FromMeta(ToServer::Copy { recovery, learner: member(3), sets }));
    stage.up(3, 30);
    let run = stage.sent().find_map(|message| match message {
        PeerMessage::RunStart { run, .. } => Some(*run),
        _ => None,
    });
    let run = run.expect("the copy begins");
    let level = |level| PeerMessage::Space { set: SET, level };
    stage.peer(30, level(SpaceLevel::Hard));
    stage.put("nobody waits for a learner");
    assert!(stage.answer(1).is_some_and(|it| matches!(it, Reply::Written { .. })));
    let ack = stage.ack(2, 1);
    stage.peer(30, ack);
    let reads = |stage: &WorkerHarness| {
        stage
            .effects
            .iter()
            .filter(|it| matches!(it, WorkerEffect::Read(StoreRead::Range { .. })))
            .count()
    };
    assert_eq!(reads(&stage), 0, "a full learner is sent no chunk");
    stage.peer(30, level(SpaceLevel::High));
    assert_eq!(reads(&stage), 1, "the copy goes on by itself");
    let token = stage.effects.iter().find_map(|it| match it {
        WorkerEffect::Read(StoreRead::Range { token, .. }) => Some(*token),
        _ => None,
    });
    let token = token.expect("a read");
    let records = Vec::new();
    stage.input(WorkerInput::RangeDone { set: SET, token, records, through: None });
    stage.peer(30, PeerMessage::ChunkStored { set: SET, run, through: None });
    let replica = stage.worker.replica(SET).expect("its only key set");
    let said = replica.state_report(stage.now, &Timing::default());
    assert_eq!((replica.proposed(), said.proposed), (Some(member(3)), Some(member(3))));
    stage.peer(30, level(SpaceLevel::Hard));
    let refused = stage.request(put("new", "value"));
    assert_eq!(stage.answer(refused).cloned(), full(3));
}

fn levels(stage: &WorkerHarness) -> Vec<SpaceLevel> {
    let level = |message: &PeerMessage| match message {
        PeerMessage::Space { level, .. } => Some(*level),
        _ => None,
    };
    stage.sent().filter_map(level).collect()
}

#[test]
fn a_follower_reports_its_level_once_per_epoch_and_on_change() {
    let mut stage = WorkerHarness::new(ServerLimits::default());
    stage.learn(configuration(1, 9, &[1]), &[]);
    stage.accept(9, 20);
    let first = stage.new_epoch(configuration(1, 9, &[1]), 0, 0);
    stage.peer(20, first);
    stage.settle();
    assert!(levels(&stage).is_empty(), "nothing is measured");
    stage.input(measured(SpaceLevel::Hard));
    let write = stage.prepare(1, vec![entry(1, 1)], 0);
    stage.peer(20, write);
    stage.settle();
    let sent: Vec<_> = stage.sent().skip(1).collect();
    let [PeerMessage::Space { level: SpaceLevel::Hard, .. }, PeerMessage::Ack { .. }] = sent[..]
    else {
        panic!("the level goes before the acknowledgement: {sent:?}");
    };
    stage.input(measured(SpaceLevel::Hard));
    stage.settle();
    assert_eq!(levels(&stage), [SpaceLevel::Hard], "told once");
    let next = stage.new_epoch(configuration(2, 9, &[1]), 0, 1);
    stage.peer(20, next);
    stage.settle();
    stage.input(measured(SpaceLevel::Ok));
    stage.settle();
    assert_eq!(levels(&stage), [SpaceLevel::Hard, SpaceLevel::Hard, SpaceLevel::Ok]);
}
