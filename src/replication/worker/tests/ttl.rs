//! Goal: the primary deletes a key of the TTL table, which format 1 has left, when its TTL has
//! expired, never earlier, and not if the value was replaced. A learner receives the table.
//! Changing a wall clock changes no TTL.
//! Method: a secondary receives entries of format 1, and is promoted. Clocks advance by hand.

use tandem_protocol::types::{EntryChange, Expiry, ReplicationLogEntry};

use super::*;

const WALL: u64 = 1_795_000_000_000;
const EPOCH: u64 = 2;

/// An open primary, whose secondary is on link 10. Its entries so far have written `keys`.
fn primary_with_ttls(keys: &[&'static str], ttl_ms: u64) -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.input(WorkerInput::MetaUp);
    wall_clock(&mut harness, 0);
    harness.join(configuration(1, 9, &[1, 2]));
    let expiry = Expiry(WALL + harness.now.0 / 1_000_000 + ttl_ms);
    let put = |(op, key): (u64, &&'static str)| {
        let change = EntryChange::Expiring(Bytes::from_static(b"v"), expiry);
        ReplicationLogEntry { key: (*key).into(), change, ..(*entry(1, op)).clone() }.into()
    };
    let last = keys.len() as u64;
    harness.peer(20, harness.prepare(1, (1..).zip(keys).map(put).collect(), last));
    harness.learn(configuration(EPOCH, 1, &[2]), &[9]);
    harness.up(2, 10);
    acknowledge(&mut harness);
    acknowledge(&mut harness);
    assert!(harness.is_open());
    harness
}

/// The deletes that were sent to the secondary, by key.
fn deleted(harness: &WorkerHarness) -> Vec<Bytes> {
    let entries = harness.sent().filter_map(|message| match message {
        PeerMessage::Prepare { entries, .. } => Some(entries),
        _ => None,
    });
    let keys = entries.flatten().flat_map(|entry| match &entry.change {
        EntryChange::Delete => vec![entry.key.clone()],
        EntryChange::Rows(rows) => {
            rows.rows.iter().filter(|it| it.value.is_none()).map(|it| it.key.clone()).collect()
        }
        _ => Vec::new(),
    });
    // A new primary reserves revisions with deletes of the empty key.
    keys.filter(|key| !key.is_empty()).collect()
}

/// The secondary acknowledges all entries so far.
fn acknowledge(harness: &mut WorkerHarness) {
    let last_op = |message: &PeerMessage| match message {
        PeerMessage::Prepare { entries, .. } => entries.last().map(|entry| entry.op.0),
        PeerMessage::NewEpoch { prepared, .. } => Some(prepared.0),
        _ => None,
    };
    let last = harness.sent().filter_map(last_op).max().expect("the epoch has started");
    harness.peer(10, harness.ack(EPOCH, last));
    harness.settle();
}

fn wall_clock(harness: &mut WorkerHarness, later_ms: u64) {
    let ahead_ms = WALL + later_ms;
    harness.worker.clock.forget();
    harness.input(WorkerInput::WallClock { ahead_ms });
    harness.pass(60);
}

#[test]
fn a_key_is_deleted_when_its_ttl_expires() {
    let mut harness = primary_with_ttls(&["a", "k"], 10_000);
    let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(b"no expiry"));
    harness.request(Command::Put { key, value });
    acknowledge(&mut harness);
    wall_clock(&mut harness, 9_000);
    assert_eq!(deleted(&harness), Vec::<Bytes>::new());
    wall_clock(&mut harness, 12_000);
    assert_eq!(deleted(&harness), ["a"]);
    // The delete is in flight, and is not written twice.
    wall_clock(&mut harness, 13_000);
    assert_eq!(deleted(&harness), ["a"]);
    acknowledge(&mut harness);
    wall_clock(&mut harness, 14_000);
    assert_eq!(deleted(&harness), ["a"]);
}

#[test]
fn reads_that_wait_for_the_disk_do_not_delay_expiry() {
    let mut harness = primary_with_ttls(&["a"], 10_000);
    harness.never_reads = true;
    for _ in 0..500 {
        let get = harness.request(Command::Get { key: Bytes::from_static(b"cold") });
        assert_eq!(harness.answer(get), None);
    }
    wall_clock(&mut harness, 12_000);
    assert_eq!(deleted(&harness), ["a"]);
}

#[test]
fn a_ttl_needs_the_wall_clock_and_is_not_zero() {
    let mut harness = open_primary(ServerLimits::default());
    let put = |ttl_ms| Command::PutWithTtl { key: "a".into(), value: "v".into(), ttl_ms };
    let early = harness.request(put(1_000));
    assert_eq!(harness.answer(early), Some(&Reply::Refused(Refusal::Busy)));
    wall_clock(&mut harness, 0);
    let zero = harness.request(put(0));
    assert_eq!(harness.answer(zero), Some(&Reply::Refused(Refusal::Malformed)));
}

#[test]
fn a_learner_receives_the_ttl_table_before_any_chunk() {
    let mut harness = primary_with_ttls(&["a"], 10_000);
    harness.add_learner(EPOCH, 3);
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
        harness.peer(30, PeerMessage::Ack { set: SET, epoch: Epoch(EPOCH), accepted: Op(1), sent });
        harness.range_read_tokens().next().is_some()
    };
    let start = start.expect("the copy begins");
    assert!(!copies_after(start));
    assert!(copies_after(start + Span(1)));
}

#[test]
fn changing_the_wall_clock_changes_no_ttl() {
    let mut harness = primary_with_ttls(&["lock"], 3_600_000);
    harness.input(WorkerInput::WallClock { ahead_ms: WALL + 7_200_000 });
    harness.pass(60);
    assert_eq!(deleted(&harness), Vec::<Bytes>::new());
}

#[test]
fn the_clock_of_the_older_process_wins() {
    // This is incarnation 1, and its secondary incarnation 2.
    for (of, follows) in [(Incarnation(0), true), (Incarnation(2), false)] {
        let mut harness = primary_with_ttls(&["lock"], 3_600_000);
        let now = Expiry(WALL + harness.now.0 / 1_000_000 + 7_200_000);
        harness.peer(10, PeerMessage::Clock { now, of });
        harness.pass(60);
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
    secondary.join(configuration(1, 9, &[1]));
    secondary.settle();
    assert!(clocks_first(&secondary, |it| matches!(it, PeerMessage::Ack { .. })));
}

#[test]
fn a_maximal_clock_reading_does_not_overflow() {
    let mut harness = open_primary(ServerLimits::default());
    wall_clock(&mut harness, 0);
    harness.peer(10, PeerMessage::Clock { now: Expiry(u64::MAX), of: Incarnation(0) });
    harness.pass(60_000);
}
