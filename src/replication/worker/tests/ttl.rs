//! Goal: the primary deletes a key when its TTL has expired, never earlier, and not if the value
//! was replaced. A learner receives the TTL table. Changing a wall clock changes no TTL.
//! Method: one primary, with manually advanced clocks.

use tandem_protocol::types::{EntryChange, Expiry};

use super::*;

const WALL: u64 = 1_795_000_000_000;

fn put_for(harness: &mut WorkerHarness, key: &'static str, ttl_ms: u64) -> u64 {
    let (key, value) = (Bytes::from_static(key.as_bytes()), Bytes::from_static(b"v"));
    harness.request(Command::PutWithTtl { key, value, ttl_ms })
}

/// The deletes that were sent to the secondary, by key.
fn deleted(harness: &WorkerHarness) -> Vec<Bytes> {
    let entries = harness.sent().filter_map(|message| match message {
        PeerMessage::Prepare { entries, .. } => Some(entries),
        _ => None,
    });
    let deletes = entries.flatten().filter(|it| it.change == EntryChange::Delete);
    deletes.map(|it| it.key.clone()).collect()
}

fn wall_clock(harness: &mut WorkerHarness, later_ms: u64) {
    let ahead_ms = WALL + later_ms;
    harness.worker.clock.forget();
    harness.input(WorkerInput::WallClock { ahead_ms });
    harness.now += Span::from_millis(60);
    harness.settle();
}

#[test]
fn a_key_is_deleted_when_its_ttl_expires() {
    let mut harness =
        open_primary(ServerLimits { expiries_bytes_max: 64, ..ServerLimits::default() });
    let early = put_for(&mut harness, "a", 1_000);
    assert_eq!(harness.answer(early), Some(&Reply::Refused(Refusal::Busy)), "no wall clock yet");
    wall_clock(&mut harness, 0);
    put_for(&mut harness, "a", 10_000);
    put_for(&mut harness, "k", 10_000);
    let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(b"no expiry"));
    harness.request(Command::Put { key, value });
    harness.peer(10, harness.ack(1, 3));
    wall_clock(&mut harness, 9_000);
    assert_eq!(deleted(&harness), Vec::<Bytes>::new());
    wall_clock(&mut harness, 12_000);
    assert_eq!(deleted(&harness), ["a"]);
    // The delete is in flight, and is not written twice.
    wall_clock(&mut harness, 13_000);
    assert_eq!(deleted(&harness), ["a"]);
    harness.peer(10, harness.ack(1, 4));
    wall_clock(&mut harness, 14_000);
    assert_eq!(deleted(&harness), ["a"]);
}

#[test]
fn reads_that_wait_for_the_disk_do_not_delay_expiry() {
    let mut harness = open_primary(ServerLimits::default());
    wall_clock(&mut harness, 0);
    put_for(&mut harness, "a", 10_000);
    harness.peer(10, harness.ack(1, 1));
    harness.never_reads = true;
    for _ in 0..500 {
        let get = harness.request(Command::Get { key: Bytes::from_static(b"cold") });
        assert_eq!(harness.answer(get), None);
    }
    wall_clock(&mut harness, 12_000);
    assert_eq!(deleted(&harness), ["a"]);
}

#[test]
fn the_ttl_table_is_bounded_and_a_zero_ttl_is_refused() {
    let mut harness =
        open_primary(ServerLimits { expiries_bytes_max: 17, ..ServerLimits::default() });
    wall_clock(&mut harness, 0);
    let lifeless = put_for(&mut harness, "a", 0);
    assert_eq!(harness.answer(lifeless), Some(&Reply::Refused(Refusal::Malformed)));
    put_for(&mut harness, "a", 10_000);
    harness.peer(10, harness.ack(1, 1));
    let second = put_for(&mut harness, "b", 10_000);
    let full = Refusal::TooManyTtls { bytes_max: 17 };
    assert_eq!(harness.answer(second), Some(&Reply::Refused(full)));
    let again = put_for(&mut harness, "a", 20_000);
    assert_eq!(harness.answer(again), None, "the same key may have another time");
}

#[test]
fn a_learner_receives_the_ttl_table_before_any_chunk() {
    let mut harness = open_primary(ServerLimits::default());
    wall_clock(&mut harness, 0);
    put_for(&mut harness, "a", 10_000);
    harness.peer(10, harness.ack(1, 1));
    harness.add_learner(1, 3);
    harness.up(3, 30);
    let told = harness.sent().find_map(|message| match message {
        PeerMessage::RunExpiries { keys, .. } => Some(keys.clone()),
        _ => None,
    });
    let keys: Vec<Bytes> = told.unwrap_or_default().into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["a"]);

    // Otherwise the learner could become a member, which ignores the table.
    let start = harness.sent().find_map(|message| match message {
        PeerMessage::RunStart { lease_request, .. } => Some(lease_request.sent),
        _ => None,
    });
    let mut copies_after = |sent| {
        harness.peer(30, PeerMessage::Ack { set: SET, epoch: Epoch(1), accepted: Op(1), sent });
        harness.effects.iter().any(|it| matches!(it, WorkerEffect::Read(StoreRead::Range { .. })))
    };
    let start = start.expect("the copy begins");
    assert!(!copies_after(start));
    assert!(copies_after(start + Span(1)));
}

#[test]
fn changing_the_wall_clock_changes_no_ttl() {
    let mut harness = open_primary(ServerLimits::default());
    wall_clock(&mut harness, 0);
    put_for(&mut harness, "lock", 3_600_000);
    harness.peer(10, harness.ack(1, 1));
    harness.input(WorkerInput::WallClock { ahead_ms: WALL + 7_200_000 });
    harness.now += Span::from_millis(60);
    harness.settle();
    assert_eq!(deleted(&harness), Vec::<Bytes>::new());
}

#[test]
fn the_clock_of_the_older_process_wins() {
    // This is incarnation 1, and its secondary incarnation 2.
    for (of, follows) in [(Incarnation(0), true), (Incarnation(2), false)] {
        let mut harness = open_primary(ServerLimits::default());
        wall_clock(&mut harness, 0);
        put_for(&mut harness, "lock", 3_600_000);
        harness.peer(10, harness.ack(1, 1));
        let now = Expiry(WALL + harness.now.0 / 1_000_000 + 7_200_000);
        harness.peer(10, PeerMessage::Clock { now, of });
        harness.now += Span::from_millis(60);
        harness.settle();
        assert_eq!(deleted(&harness).len(), usize::from(follows), "{of}");
    }
}

#[test]
fn only_a_persistent_lead_sets_the_clock_back() {
    let mut harness = open_primary(ServerLimits::default());
    wall_clock(&mut harness, 0);
    harness.accept(0, 20);
    for (late, set_back) in [(40, 0), (0, 0), (3_000, 0), (9, 0), (500, 0), (20, 9)] {
        harness.now += Span::from_millis(60_000);
        let time = WALL + harness.now.0 / 1_000_000;
        harness.peer(20, PeerMessage::Clock { now: Expiry(time - late), of: Incarnation(0) });
        let read = harness.worker.clock.read(harness.now, member(1)).map(|it| it.time);
        assert_eq!(read, Some(Expiry(time - set_back)), "after one that is {late} ms late");
    }
}

#[test]
fn clock_readings_precede_all_other_messages_of_an_epoch() {
    let clocks_first = |harness: &WorkerHarness, what: fn(&PeerMessage) -> bool| {
        let told = harness.sent().position(|it| matches!(it, PeerMessage::Clock { .. }));
        told.is_some() && told < harness.sent().position(what)
    };
    let mut primary = WorkerHarness::new(ServerLimits::default());
    primary.input(WorkerInput::WallClock { ahead_ms: WALL });
    primary.learn(configuration(1, 1, &[2]), &[]);
    primary.up(2, 10);
    assert!(clocks_first(&primary, |it| matches!(it, PeerMessage::NewEpoch { .. })));
    let mut secondary = WorkerHarness::new(ServerLimits::default());
    secondary.input(WorkerInput::WallClock { ahead_ms: WALL });
    secondary.learn(configuration(1, 9, &[1]), &[]);
    secondary.accept(9, 20);
    secondary.peer(20, secondary.new_epoch(configuration(1, 9, &[1]), 0, 0));
    secondary.settle();
    assert!(clocks_first(&secondary, |it| matches!(it, PeerMessage::Ack { .. })));
}

#[test]
fn a_maximal_clock_reading_does_not_overflow() {
    let mut harness = open_primary(ServerLimits::default());
    wall_clock(&mut harness, 0);
    harness.peer(10, PeerMessage::Clock { now: Expiry(u64::MAX), of: Incarnation(0) });
    harness.now += Span::from_millis(60_000);
    harness.settle();
}
