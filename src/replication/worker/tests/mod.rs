//! Goal: a replica follows the protocol in the cases that are easy to get wrong.
//! Method: one worker. The test acts as its peers, its metaserver and its store.

mod backups;
mod clock;
mod confirmed_reads;
mod epochs;
mod follower_reads;
mod halting;
mod idle;
mod leaving;
mod losses;
mod merged_writes;
mod moves;
mod notifications;
mod primary_ack;
mod recovered;
mod report_state;
mod resync;
mod scans;
mod seal;
mod sizes;
mod space;
mod ttl;
mod updates;
mod watches;
mod write_window;

use bytes::Bytes;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    AckLevel, Command, Expect, LeaseRequest, PeerMessage, Refusal, Reply, ToMeta, ToServer,
};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{
    ClusterId, Configuration, CopyRunId, Epoch, Incarnation, LinkId, LossEpoch, Member, Op,
    ServerId, WorkerId,
};
use tandem_protocol::view::{SetState, View};

use super::{Worker, WorkerIdentitySource, WorkerSettings};
use crate::effect::{PeerChannel, StoreEffect, StoreRead, WorkerEffect, WorkerEvent, WorkerInput};
use crate::worker::harness::{
    CLIENT, SET, WorkerHarness, configuration, entry, member, open_primary,
};

/// A secondary that has acknowledged a write, and is promoted before the write commits.
fn successor_with_a_write() -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.join(configuration(1, 9, &[1, 3]));
    harness.peer(20, harness.prepare(1, vec![entry(1, 1)], 0));
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(1), Op(1))));
    harness.learn(configuration(2, 1, &[3]), &[9]);
    harness.up(3, 30);
    harness.settle();
    harness
}

#[test]
fn a_promoted_secondary_opens_only_after_its_window_is_committed() {
    let mut harness = successor_with_a_write();
    harness.peer(30, harness.ack(2, 0));
    assert!(!harness.is_open(), "op 1 may have been acknowledged, and is not committed here");
    harness.peer(30, harness.ack(2, 1));
    assert!(harness.is_open());
}

#[test]
fn a_learners_stream_continues_across_an_epoch_change() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.learn(configuration(5, 9, &[3]), &[]);
    harness.accept(9, 20);
    harness.peer(20, harness.run_start(1, configuration(5, 9, &[3]), 99));
    harness.learn(configuration(6, 9, &[]), &[3]);
    let late = harness.prepare(5, vec![entry(5, 100)], 99);
    harness.peer(20, late);
    harness.peer(20, harness.new_epoch(configuration(6, 9, &[]), 99, 100));
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(6), Op(100))));
}

#[test]
fn below_the_write_floor_commits_stop_at_the_confirmed_op() {
    let mut harness = open_primary(ServerLimits { min_write_copies: 2, ..ServerLimits::default() });
    harness.now += Span::from_millis(1_000);
    let first = harness.put("before the question");
    let sets = vec![(SET, Epoch(1))];
    let question = ToServer::ConfirmRemoval { nonce: 1, member: member(2), sets };
    harness.input(WorkerInput::FromMeta(question));
    let confirmed = harness.effects.iter().find_map(|effect| match effect {
        WorkerEffect::SendMeta { message: ToMeta::RemovalConfirmed { sets, .. } } => Some(sets[0]),
        _ => None,
    });
    assert_eq!(confirmed, Some((SET, Epoch(1), Op(1))));
    let second = harness.put("after the answer");
    harness.learn(configuration(2, 1, &[]), &[]);
    harness.settle();
    assert!(matches!(harness.answer(first), Some(Reply::Written { .. })));
    assert_eq!(harness.answer(second), None, "the removed member does not hold it");
}

#[test]
fn waiting_failed_conditions_count_against_the_queue_limit() {
    let mut harness =
        open_primary(ServerLimits { queue_requests_max: 8, ..ServerLimits::default() });
    harness.put("in the window, never acknowledged");
    let mut last = 0;
    for _ in 0..20 {
        let key = Bytes::from_static(b"k");
        let value = Some(Bytes::from_static(b"other"));
        last = harness.request(Command::Cas { key, expect: Expect::Absent, value });
    }
    assert_eq!(harness.answer(last), Some(&Reply::Refused(Refusal::Busy)));
}

#[test]
fn a_disconnect_releases_the_queue_budget_of_the_clients_requests() {
    let mut harness = open_primary(ServerLimits::default());
    // The lease expires, so requests are queued.
    harness.now += Span::from_millis(1_000);
    harness.request(Command::Get { key: Bytes::from_static(b"k") });
    assert!(harness.worker.replicas.memory().queued > 0);
    harness.input(WorkerInput::ClientDisconnected { link: CLIENT });
    assert_eq!(harness.worker.replicas.memory().queued, 0);
}

#[test]
fn a_queued_transaction_is_charged_for_its_decoded_updates() {
    use tandem_protocol::message::{Action, KeyUpdate, Only, Update};

    let mut harness = open_primary(ServerLimits::default());
    // The lease expires, so requests are queued.
    harness.now += Span::from_millis(1_000);
    let update = Update { only: Only::Always, action: Action::Delete };
    let delete =
        |key: String| KeyUpdate { key: key.into(), update: update.clone(), operand: Bytes::new() };
    let updates = (0..100).map(|number| delete(number.to_string())).collect();
    harness.request(Command::Transaction { updates });
    assert!(harness.worker.replicas.memory().queued > 100 * size_of::<KeyUpdate>());
}

#[test]
fn an_excessive_lease_request_only_closes_the_link() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.learn(configuration(1, 9, &[1]), &[]);
    harness.accept(9, 20);
    let ask = LeaseRequest { sent: harness.now, lease: Span(u64::MAX) };
    let (committed, prepared) = (Op(0), Op(0));
    let configuration = configuration(1, 9, &[1]);
    harness.peer(
        20,
        PeerMessage::NewEpoch { set: SET, configuration, committed, prepared, lease_request: ask },
    );
    harness.peer(
        20,
        PeerMessage::Beacon { number: 1, lease_request: ask, sets: vec![(SET, Epoch(1))] },
    );
    harness.settle();
    assert!(harness.acks().is_empty());
    let closed = |it: &&WorkerEffect| matches!(it, WorkerEffect::CloseLink { .. });
    assert_eq!(harness.effects.iter().filter(closed).count(), 2);
}

#[test]
fn a_beacon_of_an_older_epoch_is_answered_with_the_newer_configuration() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.learn(configuration(2, 9, &[1]), &[]);
    harness.accept(9, 20);
    let ask = harness.ask();
    harness.peer(
        20,
        PeerMessage::Beacon { number: 1, lease_request: ask, sets: vec![(SET, Epoch(1))] },
    );
    let fenced = |it: &&PeerMessage| matches!(it, PeerMessage::Fenced { .. });
    assert_eq!(harness.sent().filter(fenced).count(), 1);
}

#[test]
fn an_acknowledgement_from_an_earlier_resync_is_ignored() {
    let mut harness = open_primary(ServerLimits::default());
    harness.add_learner(1, 3);
    harness.up(3, 30);
    let old = harness.ack(1, 0);
    harness.now += Span::from_millis(100);
    harness.input(WorkerInput::PeerDown { link: LinkId(30) });
    harness.now += Span::from_millis(100);
    harness.up(3, 31);
    harness.settle();
    let scans = |harness: &WorkerHarness| {
        let scan = |it: &&WorkerEffect| matches!(it, WorkerEffect::Read(StoreRead::Range { .. }));
        harness.effects.iter().filter(scan).count()
    };
    harness.peer(31, old);
    assert_eq!(scans(&harness), 0, "an old acknowledgement began the scan");
    let new = harness.ack(1, 0);
    harness.peer(31, new);
    assert_eq!(scans(&harness), 1);
}

#[test]
fn only_resync_chunks_use_the_bulk_connection() {
    let mut harness = open_primary(ServerLimits::default());
    harness.add_learner(1, 3);
    harness.up(3, 30);
    harness.peer(30, harness.ack(1, 0));
    let token = harness.effects.iter().find_map(|effect| match effect {
        WorkerEffect::Read(StoreRead::Range { token, .. }) => Some(*token),
        _ => None,
    });
    let token = token.expect("the scan began");
    let (records, through) = (Vec::new(), None);
    harness.input(WorkerInput::RangeDone { set: SET, token, applied: Op(0), records, through });
    for effect in &harness.effects {
        if let WorkerEffect::SendPeer { lane, message, .. } = effect {
            let is_chunk = matches!(message, PeerMessage::CopyChunk { .. });
            assert_eq!(is_chunk, matches!(lane, PeerChannel::Bulk(_)));
        }
    }
    assert!(harness.sent().any(|it| matches!(it, PeerMessage::CopyChunk { .. })));
}

#[test]
fn messages_on_a_superseded_link_are_ignored() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.accept(2, 20);
    let late = harness.new_epoch(configuration(1, 2, &[1]), 0, 0);
    harness.accept(2, 21);
    harness.peer(21, harness.new_epoch(configuration(1, 2, &[1]), 0, 0));
    harness.peer(21, harness.prepare(1, vec![entry(1, 1)], 0));
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(1), Op(1))));
    harness.peer(20, late);
    harness.peer(21, harness.prepare(1, vec![entry(1, 2)], 0));
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(1), Op(2))), "the newer link stays open");
}

#[test]
fn a_proposed_learner_survives_a_new_link_together_with_a_new_epoch() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.learn(configuration(5, 9, &[3]), &[]);
    harness.accept(9, 20);
    harness.peer(20, harness.run_start(1, configuration(5, 9, &[3]), 99));
    let (after, through, read_at, records) = (None, None, Op(99), Vec::new());
    let chunk =
        PeerMessage::CopyChunk { set: SET, run: CopyRunId(1), after, through, read_at, records };
    harness.peer(20, chunk);
    harness.input(WorkerInput::ChunkStored { set: SET, run: CopyRunId(1), through: None });
    // The primary does not know of epoch 6 yet, and its link is a new one.
    harness.learn(configuration(6, 9, &[3]), &[]);
    harness.accept(9, 21);
    let greeting = harness.new_epoch(configuration(5, 9, &[3]), 99, 100);
    harness.peer(21, greeting);
    let late = harness.prepare(5, vec![entry(5, 100)], 99);
    harness.peer(21, late);
    harness.peer(21, harness.new_epoch(configuration(6, 9, &[3]), 99, 100));
    let next = harness.prepare(6, vec![entry(6, 101)], 100);
    harness.peer(21, next);
    harness.settle();
    assert_eq!(harness.acks().last(), Some(&(Epoch(6), Op(101))));
}

#[test]
fn a_rejected_resync_also_ends_the_previous_one() {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.learn(configuration(5, 9, &[3]), &[]);
    harness.accept(9, 20);
    let start = |harness: &WorkerHarness, run, committed| {
        harness.run_start(run, configuration(5, 9, &[3]), committed)
    };
    let first = start(&harness, 1, 99);
    harness.peer(20, first);
    // The primary has aborted that resync and starts another. It does not know of epoch 6 yet.
    harness.learn(configuration(6, 9, &[]), &[3]);
    let second = start(&harness, 2, 104);
    harness.peer(20, second);
    let feed = harness.prepare(5, vec![entry(5, 105)], 104);
    harness.peer(20, feed);
    let closed = |it: &WorkerEffect| matches!(it, WorkerEffect::CloseLink { .. });
    assert!(!harness.effects.iter().any(closed), "its primary is accused of a gap");
    let lost = PeerMessage::RunLost { set: SET, run: CopyRunId(2) };
    assert!(harness.sent().any(|it| *it == lost), "its primary has to begin again");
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
        let resigned = |harness: &WorkerHarness| {
            let notes = harness.effects.iter();
            notes
                .filter(|it| matches!(it, WorkerEffect::Log { note: WorkerEvent::Resigned { .. } }))
                .count()
        };
        let pass = |harness: &mut WorkerHarness, steps| {
            for _ in 0..steps {
                harness.now += Span::from_millis(100);
                // A message from the metaserver shows that it is reachable.
                harness.learn(configuration(1, 1, &[2]), &[]);
                harness.settle();
            }
        };
        pass(&mut harness, 19);
        assert_eq!(resigned(&harness), 0, "a disk may take a while");
        pass(&mut harness, 2);
        assert_eq!(resigned(&harness) > 0, resigns);
    }
}

#[test]
fn a_stalled_worker_extends_its_timeouts() {
    let complains = |stalls| {
        let mut harness = open_primary(ServerLimits::default());
        harness.stalls = stalls;
        harness.put("a write that is not acknowledged");
        harness.now += Timing::default().complain.scaled(3, 2);
        harness.settle();
        harness.effects.iter().any(|effect| {
            matches!(
                effect,
                WorkerEffect::SendMeta { message: ToMeta::FollowerUnresponsive { .. } }
            )
        })
    };
    assert!(complains(false), "a follower is silent");
    assert!(!complains(true), "its replies may have arrived while the worker was stopped");
}
