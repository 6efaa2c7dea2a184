//! Goal: locks exclude what rule 37 says, are granted in order, and never outlive their client.
//! Method: the steps of two-phase commit are sent by hand, and stop where a coordinator could die.

use tandem_protocol::message::{Condition, Refusal, StepResult};
use tandem_protocol::system::RESIDENT_PREFIX;
use tandem_protocol::types::Written;

use super::*;

fn scan(set: u16) -> Command {
    let (set, prefix) = (KeySet(set), Key::new());
    Command::Scan {
        set,
        prefix,
        after: None,
        items_max: 2,
        bytes_max: 999,
        keys_only: false,
        may_skip: false,
    }
}

#[test]
fn results_and_failed_conditions_are_in_the_order_of_the_transaction() {
    let (mut node, [a, b, c]) = (Node::new(), [2, 0, 1].map(|set| key(set, 0)));
    let add = |key, by| update(key, Action::Increment(by), "");
    let results = node.commit_transaction(batch([add(&a, 1), add(&b, 2), add(&a, 3), add(&c, 5)]));
    assert_eq!(results, [1, 2, 4, 5].map(|it| StepResult::Written(Written::Counter(it))));

    let conditions =
        vec![Condition::new(b.clone(), Only::Present), Condition::new(c.clone(), Only::Absent)];
    let failed = node.transact(Batch { conditions, ..batch([put(&a, "x"), put(&b, "x")]) });
    assert_eq!(failed, TransactionOutcome::ConditionFailed { index: 1 });
    assert_eq!([node.stored(&a), node.stored(&b)], [Some("4".into()), Some("2".into())]);
    assert_eq!(node.worker.transaction_stats(node.now).intents, 0);
}

/// Its coordinator may hold locks that the first publisher is about to wait for.
#[test]
fn a_prepare_that_may_not_wait_conflicts_with_the_lock_of_a_channel() {
    let mut node = Node::new();
    let publish = || batch([Step::publish(key(0, 0), "message".into())]);
    assert!(matches!(outcome(node.try_prepare(publish())), Outcome::Results(_)));
    let sent_at = node.now;
    assert_eq!(outcome(node.try_prepare(publish())), Outcome::LockConflict);
    assert_eq!(node.now, sent_at, "it has not waited for the recovery of the first intent");
}

#[test]
fn recovery_finishes_a_committed_transaction_and_deletes_its_record() {
    let (mut node, a) = (Node::new(), key(0, 0));
    let id = node.begin();
    let intent = node.prepare(id, batch([put(&a, "new")]));
    assert!(matches!(node.commit(id, intent), Outcome::Results(_)));
    let (get, scan) = (node.send(Command::Get { key: a.clone() }), node.send(scan(0)));
    assert!(node.replies.is_empty(), "both reads wait for the intent");
    assert!(node.run_until(|it| it.replies.len() == 2) <= Span::from_millis(600));
    assert!(matches!(node.reply(get), Some(Reply::Found { value, .. }) if value == "new"));
    assert!(matches!(node.reply(scan), Some(Reply::Page { records, .. }) if records.len() == 1));
    node.run_until(|it| it.worker.transaction_stats(it.now).records == 0);
    assert_eq!(node.count_rows(2, RESIDENT_PREFIX), 2, "only the format and the dependencies");
}

#[test]
fn recovery_aborts_an_abandoned_transaction_for_good() {
    let (mut node, a) = (Node::new(), key(0, 0));
    let id = node.begin();
    let intent = node.prepare(id, batch([put(&a, "new")]));
    let get = node.send(Command::Get { key: a.clone() });
    assert!(node.run_until(|it| !it.replies.is_empty()) < Span::from_millis(700));
    assert!(matches!(node.reply(get), Some(Reply::Absent { .. })));
    assert_eq!(node.commit(id, intent), Outcome::Aborted);
    node.commit_transaction(batch([put(&a, "next"), put(&key(2, 0), "next")]));
}

#[test]
fn the_waiting_prepares_of_dead_coordinators_do_not_prolong_a_lock() {
    let (mut node, a) = (Node::new(), key(0, 0));
    let prepares = [(); 8].map(|()| {
        let role = BatchRole::Prepare { id: node.begin(), may_wait: true, timeout_ms: 500 };
        node.send(in_role(batch([put(&a, "dead")]), role))
    });
    let get = node.send(Command::Get { key: a.clone() });
    assert!(node.run_until(|it| it.replies.len() == 9) <= Span::from_millis(600));
    assert!(matches!(node.reply(get), Some(Reply::Absent { .. })));
    for prepare in prepares.into_iter().skip(1) {
        assert_eq!(node.reply(prepare), Some(Reply::Refused(Refusal::Busy)));
    }
}

#[test]
fn a_request_does_not_wait_for_the_timeout_of_an_intent_that_cannot_commit() {
    let (mut node, a) = (Node::new(), key(0, 0));
    let [first, doomed] = [(); 2].map(|()| node.begin());
    node.prepare(first, batch([put(&a, "dead")]));
    node.run_until(|it| it.worker.transaction_stats(it.now).intents == 0);
    node.prepare(doomed, batch([put(&a, "doomed")]));
    let role = BatchRole::Prepare { id: node.begin(), may_wait: true, timeout_ms: 500 };
    let live = node.send(in_role(batch([put(&a, "live")]), role));
    assert!(node.run_until(|it| !it.replies.is_empty()) <= Span::from_millis(200));
    assert!(matches!(node.reply(live).map(outcome), Some(Outcome::Results(_))));
}

#[test]
fn a_transaction_is_blocked_while_its_record_key_set_is_unreachable() {
    let mut node = Node::new();
    node.unreachable.insert(KeySet(2));
    let id = node.begin();
    node.prepare(id, batch([put(&key(0, 0), "new")]));
    node.run_for(5_000);
    assert_eq!(node.worker.transaction_stats(node.now).blocked, [(KeySet(2), 1)].into());
    node.unreachable.clear();
    node.run_until(|it| it.worker.transaction_stats(it.now).intents == 0);
}

#[test]
fn a_start_revision_in_the_future_aborts_only_its_own_transaction() {
    let (mut node, a) = (Node::new(), key(0, 0));
    let start = Revision { loss_epoch: LossEpoch(9), op: tandem_protocol::types::Op(u64::MAX) };
    let id = TransactionId { start, ..node.begin() };
    node.prepare(id, batch([put(&a, "new")]));
    node.run_until(|it| it.worker.transaction_stats(it.now).intents == 0);
    let id = node.begin();
    let intent = node.prepare(id, batch([put(&a, "new")]));
    assert!(matches!(node.commit(id, intent), Outcome::Results(_)));
}

#[test]
fn waiters_are_served_in_order_and_a_prepare_that_may_not_wait_conflicts() {
    let (mut node, a) = (Node::new(), key(0, 0));
    let holder = node.begin();
    node.prepare(holder, batch([Step::get(a.clone())]));
    assert!(matches!(node.call(Command::Get { key: a.clone() }), Reply::Absent { .. }));
    for digit in ["1", "2", "3"] {
        node.send(in_role(batch([update(&a, Action::Append, digit)]), BatchRole::Standalone));
    }
    // The shared lock alone would admit this read, but it must not overtake the writers.
    assert_eq!(outcome(node.try_prepare(batch([Step::get(a.clone())]))), Outcome::LockConflict);
    assert_eq!(node.stored(&a), None);
    node.abort(holder, KeySet(0));
    assert_eq!(node.stored(&a), Some("123".into()));
}

/// Sends a request and its retry.
fn send_twice(node: &mut Node, command: Command) -> [Sent; 2] {
    let input = node.request(command);
    let WorkerInput::Request { handle, request } = input else { panic!("{input:?}") };
    [(); 2].map(|()| {
        node.requests += 1;
        let handle = RequestHandle { request: node.requests, ..handle };
        node.input(WorkerInput::Request { handle, request: request.clone() });
        Sent(node.requests)
    })
}

#[test]
fn a_retry_of_a_prepare_does_not_wait_for_the_expiry_of_a_key_that_it_has_locked() {
    let (mut node, a) = (Node::new(), key(0, 0));
    node.call(Command::PutWithTtl { key: a.clone(), value: "v".into(), ttl_ms: 50 });
    let role = BatchRole::Prepare { id: node.begin(), may_wait: true, timeout_ms: 500 };
    node.held_reads = Some(Vec::new());
    let copies = send_twice(&mut node, in_role(batch([Step::get(a)]), role));
    let reads = node.held_reads.take().into_iter().flatten();
    for (copy, read) in copies.into_iter().zip(reads) {
        node.input(node.store.read(read));
        assert!(node.is_answered(copy));
        node.run_for(100);
    }
    let [first, retry] = copies.map(|copy| node.reply(copy).map(results));
    assert!(first.is_some() && first == retry, "{first:?}, {retry:?}");
}

#[test]
fn a_retry_of_a_waiting_prepare_does_not_wait_for_its_own_lock() {
    let (mut node, a) = (Node::new(), key(0, 0));
    let (holder, waiter) = (node.begin(), node.begin());
    node.prepare(holder, batch([put(&a, "holder")]));
    let role = BatchRole::Prepare { id: waiter, may_wait: true, timeout_ms: 500 };
    let copies = send_twice(&mut node, in_role(batch([put(&a, "waiter")]), role));
    node.abort(holder, KeySet(0));
    for copy in copies {
        let outcome = node.reply(copy).map(outcome);
        assert!(matches!(outcome, Some(Outcome::Results(_))), "{outcome:?}");
    }
}

#[test]
fn an_abort_cancels_a_waiting_prepare() {
    let (mut node, a) = (Node::new(), key(0, 0));
    let (holder, waiter) = (node.begin(), node.begin());
    node.prepare(holder, batch([put(&a, "holder")]));
    let role = BatchRole::Prepare { id: waiter, may_wait: true, timeout_ms: 500 };
    let prepare = node.send(in_role(batch([put(&a, "waiter")]), role));
    node.send(in_role(batch([put(&a, "next")]), BatchRole::Standalone));
    node.abort(waiter, KeySet(0));
    assert_eq!(node.reply(prepare).map(outcome), Some(Outcome::LockConflict));
    node.abort(holder, KeySet(0));
    assert_eq!(node.stored(&a), Some("next".into()));
}

#[test]
fn an_abort_cancels_a_prepare_that_is_reading_its_keys() {
    let (mut node, a) = (Node::new(), key(0, 0));
    let id = node.begin();
    let role = BatchRole::Prepare { id, may_wait: true, timeout_ms: 500 };
    let request = node.request(in_role(batch([update(&a, Action::Append, "x")]), role));
    let (prepare, mut effects) = (Sent(node.requests), Vec::new());
    node.worker.handle(node.now, request, &mut effects);
    let [read] = <[WorkerEffect; 1]>::try_from(effects).expect("the prepare reads its key");
    node.abort(id, KeySet(0));
    let done = node.perform(read).expect("the store reads");
    node.input(done);
    assert_eq!(node.reply(prepare).map(outcome), Some(Outcome::LockConflict));
    node.call(in_role(batch([put(&a, "next")]), BatchRole::Standalone));
    assert_eq!(node.stored(&a), Some("next".into()));
}

#[test]
fn a_prepare_that_may_not_wait_conflicts_when_a_latch_becomes_a_lock() {
    let (mut node, a) = (Node::new(), key(0, 0));
    let prepares = [(); 2].map(|()| {
        let role = BatchRole::Prepare { id: node.begin(), may_wait: false, timeout_ms: 0 };
        in_role(batch([update(&a, Action::Append, "x")]), role)
    });
    let [_, second] = node.send_during_read(prepares);
    assert_eq!(node.reply(second).map(outcome), Some(Outcome::LockConflict));
}
