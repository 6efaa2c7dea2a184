//! Goal: a watch gets every change or a rejection, within one memory budget for all key sets, and a
//! new follower can serve the same watches.
//! Method: workers with a budget of a few changes.

use tandem_protocol::message::{ChangeEvent, Rejection, Request};
use tandem_protocol::row::ValueKind;
use tandem_protocol::types::{
    KeySet, Origin, Position, ReplicationLogEntry, RequestNumber, Revision, SessionId,
};

use super::*;

/// Limits with a budget for ten of the changes that `put` writes.
const BUDGET: usize = 11_000;

fn limits() -> ServerLimits {
    ServerLimits { watch_history_bytes_max: BUDGET, chunk_bytes_max: 1, ..ServerLimits::default() }
}

fn watch_from(
    harness: &mut WorkerHarness,
    set: KeySet,
    prefix: &'static str,
    op: Option<u64>,
) -> u64 {
    let from = op.map(position);
    let (prefix, bytes_max) = (prefix.into(), u32::MAX);
    harness.send(Request::new(Command::Watch { set, prefix, after: from, bytes_max }))
}

/// The ops in a watch's reply and the op that it reaches, or `None` if it was rejected.
fn delivered(harness: &WorkerHarness, request: u64) -> Option<(Vec<u64>, u64)> {
    match harness.answer(request) {
        Some(Reply::Events { position, events, .. }) => {
            Some((events.iter().map(|it| it.revision.op.0).collect(), position.op.0))
        }
        Some(Reply::Rejected { reason: Rejection::ChangesForgotten, .. }) => None,
        other => panic!("{other:?}"),
    }
}

fn put(harness: &mut WorkerHarness, key: impl Into<Bytes>) {
    harness.request(Command::Put { key: key.into(), value: vec![0; 1_000].into() });
}

#[test]
fn a_burst_larger_than_the_budget_does_not_hide_a_change() {
    let mut harness = open_primary(limits());
    let waiting = watch_from(&mut harness, SET, "state", Some(0));
    put(&mut harness, "state");
    (0..30).for_each(|_| put(&mut harness, "other"));
    harness.acknowledge(31);
    assert_eq!(delivered(&harness, waiting), Some((vec![1], 31)));
    let late = watch_from(&mut harness, SET, "state", Some(0));
    assert_eq!(delivered(&harness, late), None);
    assert!(harness.worker.replicas.memory().watch_history <= BUDGET);
}

#[test]
fn key_sets_share_the_budget_and_the_oldest_changes_are_evicted_first() {
    let mut harness = WorkerHarness::of(settings(limits(), 64));
    harness.learn_for((0..64).map(KeySet), configuration(1, 1, &[]));
    let sets = ["a", "b"].map(|key| harness.worker.view().spread().key_set(key.as_bytes()));
    assert_ne!(sets[0], sets[1]);
    for (key, set) in ["a", "b"].into_iter().zip(sets) {
        watch_from(&mut harness, set, "", None);
        (0..9).for_each(|_| put(&mut harness, key));
        let request = watch_from(&mut harness, set, "", Some(0));
        assert_eq!(delivered(&harness, request), Some(((1..=9).collect(), 9)));
        harness.now += Span::from_millis(1);
    }
    let request = watch_from(&mut harness, sets[0], "", Some(0));
    assert_eq!(delivered(&harness, request), None);
}

#[test]
fn an_idle_watch_gets_a_new_position_before_its_old_one_is_evicted() {
    let mut harness = open_primary(limits());
    let waiting = watch_from(&mut harness, SET, "state", Some(0));
    (0..4).for_each(|_| put(&mut harness, "other"));
    harness.now += Timing::default().heartbeat;
    harness.acknowledge(4);
    assert_eq!(delivered(&harness, waiting), Some((vec![], 4)));
}

#[test]
fn a_primary_without_its_leases_reports_no_position() {
    let mut harness = open_primary(limits());
    harness.now += Timing::default().lease;
    let request = watch_from(&mut harness, SET, "", None);
    harness.settle();
    assert_eq!(harness.answer(request), None, "another primary may have committed more");
    harness.now += Timing::default().heartbeat;
    harness.acknowledge(0);
    assert_eq!(delivered(&harness, request), Some((vec![], 0)));
}

#[test]
fn only_a_primary_with_its_leases_rejects_a_position_from_a_later_epoch() {
    let mut harness = open_primary(limits());
    let after = Some(Position { epoch: Epoch(2), op: Op(5), ..Position::default() });
    let watch = Command::Watch { set: SET, prefix: "".into(), after, bytes_max: u32::MAX };
    let while_leased = harness.send(Request::new(watch.clone()));
    assert_eq!(delivered(&harness, while_leased), None);
    harness.now += Timing::default().lease;
    let when_deposed = harness.send(Request::new(watch));
    assert_eq!(harness.answer(when_deposed), Some(&Reply::Refused(Refusal::Busy)));
}

#[test]
fn a_watch_skips_no_op_entries() {
    let mut harness = successor_with_a_write();
    harness.peer(30, harness.ack(2, 1));
    let waiting = watch_from(&mut harness, SET, "", Some(1));
    harness.put("first");
    harness.peer(30, harness.ack(2, 5));
    harness.settle();
    assert_eq!(delivered(&harness, waiting), Some((vec![], 5)));
}

/// A secondary of a watched key set that has received op 1, with the commit point `commit`.
fn watched_secondary(configuration: Configuration, commit: u64) -> WorkerHarness {
    let mut harness = WorkerHarness::new(limits());
    harness.join(configuration);
    harness.peer(20, WATCHED);
    harness.peer(20, harness.prepare(1, vec![entry(1, 1)], commit));
    harness
}

#[test]
fn a_change_keeps_its_time_across_a_failover() {
    let mut harness = watched_secondary(configuration(1, 9, &[1]), 0);
    harness.now += Span::from_millis(3_000);
    harness.learn(configuration(2, 1, &[]), &[9]);
    harness.settle();
    let request = watch_from(&mut harness, SET, "", Some(0));
    let Some(Reply::Events { events, .. }) = harness.answer(request) else { panic!("a page") };
    let ages: Vec<_> = events.iter().map(|it| it.age_ms).collect();
    assert_eq!(ages, [3_000]);
}

#[test]
fn an_inherited_change_without_a_known_time_is_not_delivered_as_new() {
    let mut harness = successor_with_a_write();
    harness.now += Span::from_millis(100);
    let early = watch_from(&mut harness, SET, "", Some(0));
    assert_eq!(harness.answer(early), Some(&Reply::Refused(Refusal::Busy)));
    harness.peer(30, harness.ack(2, 1));
    let retry = watch_from(&mut harness, SET, "", Some(0));
    assert_eq!(delivered(&harness, retry), None);
}

#[test]
fn a_primary_that_returns_in_its_own_failover_is_sent_the_history() {
    // It has committed its last write, which its successor may not have learned.
    for known_commit_point in [1, 0] {
        check_backfill_of_returning_primary(known_commit_point);
    }
}

fn check_backfill_of_returning_primary(known_commit_point: u64) {
    let mut harness = watched_secondary(configuration(1, 9, &[1]), known_commit_point);
    // Member 2 represents the next process of member 9.
    harness.learn(configuration(2, 1, &[2]), &[9]);
    harness.up(2, 10);
    harness.peer(10, harness.ack(2, 1));
    harness.settle();
    assert!(harness.sent().any(|it| matches!(it, PeerMessage::Backfill { through: Op(1), .. })));
}

#[test]
fn the_history_is_sent_again_by_a_new_primary_and_on_a_new_link() {
    let mut harness = watched_secondary(configuration(1, 9, &[1, 2]), 1);
    harness.learn(configuration(2, 1, &[2]), &[9]);
    let is_page = |it: &&PeerMessage| matches!(it, PeerMessage::Backfill { .. });
    for (pages, link) in [(1, 10), (2, 11)] {
        harness.up(2, link);
        // The second acknowledgement completes the backfill.
        for _ in 0..2 {
            harness.peer(link, harness.ack(2, 1));
            harness.settle();
        }
        assert_eq!(harness.sent().filter(is_page).count(), pages);
    }
}

#[test]
fn a_learner_is_sent_the_whole_history_one_page_at_a_time() {
    let mut primary = WorkerHarness::new(limits());
    primary.learn(configuration(1, 1, &[]), &[]);
    watch_from(&mut primary, SET, "", None);
    (0..8).for_each(|_| put(&mut primary, "k"));
    primary.up(2, 10);
    primary.add_learner(1, 2);
    let is_page = |it: &&PeerMessage| matches!(it, PeerMessage::Backfill { .. });
    for pages in 0..=8 {
        assert_eq!(primary.sent().filter(is_page).count(), pages);
        primary.now += Span::from_micros(1);
        primary.acknowledge(8);
    }

    // A learner receives these pages, and then becomes primary.
    let mut harness = linked_to_primary(limits(), configuration(1, 9, &[]));
    harness.peer(20, harness.run_start(1, configuration(1, 9, &[]), 8));
    harness.peer(20, WATCHED);
    primary.sent().filter(is_page).for_each(|page| harness.peer(20, page.clone()));
    harness.peer(20, harness.prepare(1, Vec::new(), 8));
    harness.input(WorkerInput::ChunkStored { set: SET, run: CopyRunId(1), through: None });
    harness.learn(configuration(2, 9, &[1]), &[]);
    harness.learn(configuration(3, 1, &[]), &[9]);
    let request = watch_from(&mut harness, SET, "", Some(0));
    assert_eq!(delivered(&harness, request), Some(((1..=8).collect(), 8)));
}

const WATCHED: PeerMessage = PeerMessage::Watched { set: SET, keep: Span::from_millis(60_000) };

/// A secondary has op 1 from member 9. Five seconds later, member 8 sends that entry again.
fn secondary_with_a_resent_entry(was_watched: bool) -> WorkerHarness {
    let mut harness = WorkerHarness::new(limits());
    harness.join(configuration(1, 9, &[1, 8]));
    if was_watched {
        harness.peer(20, WATCHED);
    }
    harness.peer(20, harness.prepare(1, vec![entry(1, 1)], 0));
    harness.now += Span::from_millis(5_000);
    harness.learn(configuration(2, 8, &[1]), &[9]);
    harness.accept(8, 21);
    harness.peer(21, harness.new_epoch(configuration(2, 8, &[1]), 0, 1));
    harness.peer(21, WATCHED);
    harness.peer(21, harness.prepare(2, vec![entry(1, 1)], 0));
    harness
}

/// Promotes the secondary, and returns the ages in its history; none if it lacks op 1.
fn ages_after_promotion(mut harness: WorkerHarness) -> Option<Vec<u32>> {
    harness.learn(configuration(3, 1, &[]), &[8, 9]);
    harness.settle();
    let request = watch_from(&mut harness, SET, "", Some(0));
    match harness.answer(request) {
        Some(Reply::Events { events, .. }) => Some(events.iter().map(|it| it.age_ms).collect()),
        Some(Reply::Rejected { .. }) => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_resent_entry_keeps_the_time_of_its_first_arrival() {
    assert_eq!(ages_after_promotion(secondary_with_a_resent_entry(true)), Some(vec![5_000]));
}

#[test]
fn an_entry_from_before_the_history_is_dated_only_by_a_backfill() {
    assert_eq!(ages_after_promotion(secondary_with_a_resent_entry(false)), None);
    // An older primary sends the page before the commit. Either may be delayed.
    for (commits, delay_ms) in [(&[1][..], 0), (&[0, 1], 0), (&[1], 3_000)] {
        let mut harness = secondary_with_a_resent_entry(false);
        let changes = vec![ChangeEvent {
            key: "k".into(),
            value: None,
            revision: Revision { op: Op(1), ..Revision::default() },
            age_ms: 5_000,
            ttl_ms: None,
            lease: None,
            kind: ValueKind::String,
        }];
        let commits: Vec<_> =
            commits.iter().map(|&op| harness.prepare(2, Vec::new(), op)).collect();
        harness.now += Span::from_millis(delay_ms.into());
        harness.peer(21, PeerMessage::Backfill { set: SET, after: Op(0), through: Op(1), changes });
        commits.into_iter().for_each(|commit| harness.peer(21, commit));
        assert_eq!(ages_after_promotion(harness), Some(vec![5_000 + delay_ms]));
    }
}

#[test]
fn a_truncated_entry_does_not_date_the_write_that_replaces_it() {
    let mut harness = WorkerHarness::new(limits());
    harness.join(configuration(1, 9, &[1, 8]));
    harness.peer(20, WATCHED);
    harness.peer(20, harness.prepare(1, (1..=200).map(|op| entry(1, op)).collect(), 0));
    harness.learn(configuration(2, 8, &[1]), &[9]);
    harness.accept(8, 21);
    harness.peer(21, harness.new_epoch(configuration(2, 8, &[1]), 0, 0));
    harness.now += Span::from_millis(5_000);
    harness.learn(configuration(3, 1, &[]), &[8, 9]);
    harness.put("new");
    harness.settle();
    let request = watch_from(&mut harness, SET, "", Some(0));
    let Some(Reply::Events { events, .. }) = harness.answer(request) else { panic!("a page") };
    assert_eq!(events.iter().map(|it| it.age_ms).collect::<Vec<_>>(), [0]);
}

#[test]
fn a_learner_dates_a_delayed_entry_by_its_send_time() {
    let mut harness = linked_to_primary(limits(), configuration(1, 9, &[]));
    let start = harness.run_start(1, configuration(1, 9, &[]), 0);
    let messages = [start, WATCHED, harness.prepare(1, Vec::new(), 0)];
    messages.into_iter().for_each(|message| harness.peer(20, message));
    let write = harness.prepare(1, vec![entry(1, 1)], 1);
    harness.now += Span::from_millis(2_000);
    harness.peer(20, write);
    harness.input(WorkerInput::ChunkStored { set: SET, run: CopyRunId(1), through: None });
    harness.learn(configuration(2, 9, &[1]), &[]);
    assert_eq!(ages_after_promotion(harness), Some(vec![2_000]));
}

#[test]
fn a_learner_does_not_date_an_entry_of_an_earlier_primary() {
    let mut harness = linked_to_primary(limits(), configuration(2, 9, &[]));
    let start = harness.run_start(1, configuration(2, 9, &[]), 0);
    let inherited = ReplicationLogEntry { first_epoch: Epoch(1), ..(*entry(2, 1)).clone() };
    let messages = [start, WATCHED, harness.prepare(2, vec![inherited.into()], 1)];
    messages.into_iter().for_each(|message| harness.peer(20, message));
    harness.input(WorkerInput::ChunkStored { set: SET, run: CopyRunId(1), through: None });
    harness.learn(configuration(3, 9, &[1]), &[]);
    harness.learn(configuration(4, 1, &[]), &[9]);
    harness.settle();
    let request = watch_from(&mut harness, SET, "", Some(0));
    assert_eq!(delivered(&harness, request), None);
}

#[test]
fn a_primary_without_a_lease_starts_no_history_before_its_uncommitted_entries() {
    let mut harness = open_primary(limits());
    harness.put("value");
    harness.settle();
    harness.now += Timing::default().lease;
    let request = watch_from(&mut harness, SET, "", Some(0));
    assert_eq!(harness.answer(request), Some(&Reply::Refused(Refusal::Busy)));
}

#[test]
fn a_primary_without_a_lease_dates_an_entry_by_the_time_of_its_request() {
    for (has_lease, age_ms) in [(true, 0), (false, 5_000)] {
        let mut harness = open_primary(limits());
        let request = watch_from(&mut harness, SET, "", Some(0));
        harness.put("value");
        harness.settle();
        let stale = harness.ack(1, 1);
        harness.now += Span::from_millis(5_000);
        harness.peer(10, if has_lease { harness.ack(1, 1) } else { stale });
        harness.settle();
        let Some(Reply::Events { events, .. }) = harness.answer(request) else { panic!("a page") };
        assert_eq!(events.iter().map(|it| it.age_ms).collect::<Vec<_>>(), [age_ms]);
    }
}

#[test]
fn a_learner_that_knows_the_next_epoch_first_still_dates_its_primarys_entries() {
    let mut harness = linked_to_primary(limits(), configuration(1, 9, &[3]));
    let start = harness.run_start(1, configuration(1, 9, &[3]), 0);
    [start, WATCHED].into_iter().for_each(|message| harness.peer(20, message));
    harness.learn(configuration(2, 9, &[]), &[3]);
    harness.peer(20, harness.prepare(1, vec![entry(1, 1)], 1));
    harness.input(WorkerInput::ChunkStored { set: SET, run: CopyRunId(1), through: None });
    harness.learn(configuration(3, 9, &[1]), &[]);
    harness.learn(configuration(4, 1, &[]), &[9]);
    harness.settle();
    let request = watch_from(&mut harness, SET, "", Some(0));
    assert_eq!(delivered(&harness, request), Some((vec![1], 1)));
}

#[test]
fn a_learner_gets_a_backfill_for_entries_that_are_first_sent_in_a_later_epoch() {
    let mut primary = WorkerHarness::new(limits());
    primary.learn(configuration(1, 1, &[]), &[]);
    watch_from(&mut primary, SET, "", None);
    primary.up(2, 10);
    primary.add_learner(1, 2);
    primary.acknowledge(0);
    // The write and the configuration are in one batch of inputs, so no flush is between them.
    let number = RequestNumber(1);
    let origin =
        Origin { session: SessionId(7), number, answered_below: number, base: Revision::default() };
    let put = Request::new(Command::Put { key: "k".into(), value: "v".into() });
    primary.send(Request { origin: Some(origin), ..put });
    primary.worker.with_replica(SET, primary.now, &mut primary.effects, |replica, ctx| {
        replica.learn(ctx, &configuration(2, 1, &[]));
    });
    primary.settle();
    let is_inherited = |message: &PeerMessage| {
        matches!(message, PeerMessage::Prepare { epoch: Epoch(2), entries, .. }
            if entries.iter().any(|it| it.first_epoch == Epoch(1)))
    };
    assert!(primary.sent().any(is_inherited), "the learner cannot date this entry");
    primary.peer(10, primary.ack(2, 1));
    primary.settle();
    assert!(primary.sent().any(|it| matches!(it, PeerMessage::Backfill { .. })));
}
