//! Goal: reservations order transactions by age, delay writes and expiry, and end (rule 62).
//! Method: virtual time, and transactions that are named by their age.

use tandem_protocol::limits::RESERVATION_TIMEOUT;
use tandem_protocol::message::{
    Condition, Only, Requirement, Reservation, ReservationUse, StepAction,
};
use tandem_protocol::types::Value;

use super::*;

const OLDEST: u64 = 1;
const OLDER: u64 = 2;
const YOUNGER: u64 = 3;
const FIRST_ATTEMPT: u64 = 1_000;

fn nonce(since_us: u64) -> TransactionNonce {
    TransactionNonce(u128::MAX - u128::from(since_us))
}

fn reserved(since_us: u64, usage: ReservationUse, step: Step) -> Command {
    let requires = Requirement::Reserved(
        Reservation {
            since_us,
            nonce: nonce(since_us),
            is_first_attempt: since_us == FIRST_ATTEMPT,
        },
        usage,
    );
    standalone(Batch {
        conditions: vec![Condition { key: step.key.clone(), requires }],
        steps: vec![step],
    })
}

fn read(since_us: u64, key: &Key) -> Command {
    reserved(since_us, ReservationUse::Extend, Step::get(key.clone()))
}

fn write(since_us: u64, key: &Key, value: &'static str) -> Command {
    reserved(since_us, ReservationUse::End, put(key, value))
}

fn value_of(reply: Option<Reply>) -> Option<Value> {
    outcome(reply.expect("the read is answered")).values().next().cloned()
}

#[test]
fn an_older_transaction_takes_the_key_of_a_younger_one() {
    let (mut node, a) = (node(), key(0, 0));
    node.call(read(YOUNGER, &a));
    let older = node.send(read(OLDER, &a));
    assert!(node.reply(older).is_some());
    assert_eq!(
        outcome(node.call(write(YOUNGER, &a, "younger"))),
        Outcome::ConditionFailed { index: 0 }
    );
    node.call(write(OLDER, &a, "older"));
    assert_eq!(node.stored(&a), Some("older".into()));
}

#[test]
fn the_waiting_reads_of_dead_clients_do_not_prolong_a_reservation() {
    let (mut node, a) = (node(), key(0, 0));
    node.call(read(OLDEST, &a));
    let dead = [OLDER, YOUNGER].map(|age| node.send(read(age, &a)));
    assert!(node.run_until(|it| it.is_answered(dead[0])) <= RESERVATION_TIMEOUT.scaled(11, 10));
    for read in dead {
        assert_eq!(node.reply(read), Some(Reply::Refused(Refusal::Busy)));
    }
    let live = node.send(read(YOUNGER + 1, &a));
    assert!(node.is_answered(live));
}

#[test]
fn waiting_writes_go_first_and_then_the_transactions_by_age() {
    let (mut node, a) = (node(), key(0, 0));
    node.call(read(OLDEST, &a));
    let (younger, older) = (node.send(read(YOUNGER, &a)), node.send(read(OLDER, &a)));
    let plain = node.send(Command::Put { key: a.clone(), value: "plain".into() });
    assert!(matches!(node.call(Command::Get { key: a.clone() }), Reply::Absent { .. }));
    assert_eq!([younger, older, plain].map(|sent| node.reply(sent)), [None, None, None]);

    node.call(write(OLDEST, &a, "oldest"));
    assert!(node.reply(plain).is_some());
    assert_eq!((value_of(node.reply(older)), node.reply(younger)), (Some("plain".into()), None));
    node.call(write(OLDER, &a, "older"));
    assert_eq!(value_of(node.reply(younger)), Some("older".into()));
    node.call(resolve(nonce(YOUNGER), Decision::Abort));
    assert_eq!(held_bytes(&node), 0);
}

fn with_condition(key: &Key, step: Step) -> Command {
    let conditions = vec![Condition::new(key.clone(), Only::Always)];
    standalone(Batch { conditions, steps: vec![step] })
}

#[test]
fn a_read_for_update_reserves_its_key_until_its_commit_or_a_timeout() {
    let (mut node, a) = (node(), key(0, 0));
    let for_update = || Command::GetForUpdate { key: a.clone() };
    node.call(for_update());
    let plain = node.send(Command::Incr { key: a.clone(), by: 1 });
    let (second, reserving) = (node.send(for_update()), node.send(read(OLDEST, &a)));
    assert_eq!([plain, second, reserving].map(|sent| node.reply(sent)), [None, None, None]);

    node.call(with_condition(&a, put(&a, "6")));
    assert!(node.reply(plain).is_some());
    assert!(matches!(node.reply(second), Some(Reply::FoundWithTtl { value, .. }) if value == "7"));
    // The second reader never commits.
    assert_eq!(node.reply(reserving), None);
    node.run_for(250);
    assert_eq!(value_of(node.reply(reserving)), Some("7".into()));
}

#[test]
fn reading_pages_prolongs_a_read_for_update_for_three_seconds() {
    let (mut node, a) = (node(), key(0, 0));
    node.call(Command::GetForUpdate { key: a.clone() });
    let start = node.now;
    let plain = node.send(Command::Put { key: a.clone(), value: "plain".into() });
    let pages = Step { key: a.clone(), action: StepAction::Pages(Vec::new()) };
    while node.reply(plain).is_none() && node.now.since(start) < Span::from_millis(4_000) {
        node.call(with_condition(&a, pages.clone()));
        node.run_for(20);
    }
    let waited_ms = node.now.since(start).as_millis();
    assert!((3_000..3_250).contains(&waited_ms), "{waited_ms} ms");
    assert_eq!(node.stored(&a), Some("plain".into()));
}

#[test]
fn an_older_read_for_update_lasts_until_a_request_waits() {
    let (mut node, a) = (node(), key(0, 0));
    node.call(Command::GetForUpdate { key: a.clone() });
    let pages = Step { key: a.clone(), action: StepAction::Pages(Vec::new()) };
    let read_pages_for = |node: &mut Node, milliseconds| {
        for _ in 0..milliseconds / 20 {
            node.call(with_condition(&a, pages.clone()));
            node.run_for(20);
        }
    };
    read_pages_for(&mut node, 5_000);
    let plain = node.send(Command::Put { key: a.clone(), value: "plain".into() });
    assert_eq!(node.reply(plain), None);
    read_pages_for(&mut node, 200);
    assert_eq!(node.stored(&a), Some("plain".into()));
}

#[test]
fn a_first_attempt_conflicts_at_once_and_a_prepare_waits_briefly() {
    let (mut node, a) = (node(), key(0, 0));
    node.call(read(OLDER, &a));
    let start = node.now;
    let conditions =
        vec![Condition { key: a.clone(), requires: Requirement::Uncontended(Only::Absent) }];
    let first = node.call(standalone(Batch { conditions, steps: vec![put(&a, "x")] }));
    assert_eq!((outcome(first), node.now), (Outcome::ConditionFailed { index: 0 }, start));

    let role = BatchRole::Prepare { id: node.begin(), may_wait: true, timeout_ms: 0 };
    assert_eq!(outcome(node.call(in_role(batch([put(&a, "x")]), role))), Outcome::LockConflict);
    let waited_ms = node.now.since(start).as_millis();
    assert!((100..250).contains(&waited_ms), "{waited_ms} ms");
}

/// Otherwise each might hold the key while its commit waits for the same transaction elsewhere.
#[test]
fn waiting_prepares_delay_a_later_reservation_only_briefly() {
    let (mut node, a) = (node(), key(0, 0));
    let ids = [(); 4].map(|()| node.begin());
    let [holder, early, late, last] = ids.map(|id| {
        let role = BatchRole::Prepare { id, may_wait: true, timeout_ms: 0 };
        node.send(in_role(batch([put(&a, "x")]), role))
    });
    let reserving = node.send(read(OLDER, &a));
    assert!(node.reply(holder).is_some());

    node.call(resolve(ids[0].nonce, Decision::Abort));
    assert!(matches!(node.reply(early).map(outcome), Some(Outcome::Results(_))));
    node.run_for(150);
    assert_eq!([late, last, reserving].map(|sent| node.reply(sent)), [None, None, None]);

    node.call(resolve(ids[1].nonce, Decision::Abort));
    for prepare in [late, last] {
        assert_eq!(node.reply(prepare).map(outcome), Some(Outcome::LockConflict));
    }
    assert_eq!(value_of(node.reply(reserving)), None);
}

#[test]
fn a_reserved_key_expires_when_its_reservation_ends() {
    let (mut node, a, b) = (node(), key(0, 0), key(0, 1));
    for key in [&a, &b] {
        node.call(Command::PutWithTtl { key: key.clone(), value: "v".into(), ttl_ms: 50 });
        node.call(read(OLDER, key));
    }
    node.run_for(200);
    assert_eq!(value_of(Some(node.call(read(OLDER, &a)))), Some("v".into()));
    let other = node.send(Command::Get { key: a });
    assert_eq!((node.reply(other), node.stored(&b)), (None, Some("v".into())));

    node.call(resolve(nonce(OLDER), Decision::Abort));
    assert!(matches!(node.reply(other), Some(Reply::Absent { .. })));
    assert!(node.run_until(|node| node.stored(&b).is_none()) < Span::from_millis(200));
}

#[test]
fn a_reservation_lasts_as_long_as_its_heartbeats() {
    let (mut node, a) = (node(), key(0, 0));
    node.call(read(OLDER, &a));
    for _ in 0..3 {
        node.run_for(500);
        node.call(keep_alive(nonce(OLDER)));
    }
    node.run_for(900);
    node.send(Command::Put { key: a.clone(), value: "x".into() });
    let lasted = Span::from_millis(900) + node.run_until(|node| node.stored(&a).is_some());
    assert!(
        (RESERVATION_TIMEOUT..RESERVATION_TIMEOUT.scaled(5, 4)).contains(&lasted),
        "{lasted:?}"
    );
    assert_eq!(held_bytes(&node), 0);
}

#[test]
fn a_long_reservation_refuses_plain_writes_before_they_time_out() {
    let (mut node, a) = (node(), key(0, 0));
    let put = || Command::Put { key: a.clone(), value: "x".into() };
    node.call(read(OLDER, &a));
    let (waiting, younger) = (node.send(put()), node.send(read(YOUNGER, &a)));
    for _ in 0..7 {
        assert_eq!(node.reply(waiting), None);
        node.run_for(450);
        node.call(keep_alive(nonce(OLDER)));
    }
    let (busy, later) = (Some(Reply::Refused(Refusal::Busy)), node.send(put()));
    assert_eq!([waiting, later, younger].map(|sent| node.reply(sent)), [busy.clone(), busy, None]);
    node.call(write(OLDER, &a, "older"));
    assert_eq!(value_of(node.reply(younger)), Some("older".into()));
}

#[test]
fn a_first_attempt_stops_no_prepare_and_waits_for_no_slow_transaction() {
    let (mut node, a, b) = (node(), key(0, 0), key(0, 1));
    node.call(read(FIRST_ATTEMPT, &a));
    let prepared = outcome(node.try_prepare(batch([put(&a, "x")])));
    assert!(matches!(prepared, Outcome::Results(_)), "{prepared:?}");

    node.call(read(OLDEST, &b));
    let waiting = node.send(read(FIRST_ATTEMPT, &b));
    node.run_for(RESERVATION_TIMEOUT.as_millis() / 2);
    node.call(keep_alive(nonce(OLDEST)));
    assert_eq!(node.reply(waiting), None);
    node.run_for(RESERVATION_TIMEOUT.as_millis() * 3 / 4);
    assert!(node.reply(waiting).is_some());
    let conflict = outcome(node.call(write(FIRST_ATTEMPT, &b, "first")));
    assert_eq!(conflict, Outcome::ConditionFailed { index: 0 });
}

#[test]
fn a_waiting_read_reserves_nothing_after_its_release() {
    let (mut node, a) = (node(), key(0, 0));
    node.call(read(OLDER, &a));
    let abandoned = node.send(read(YOUNGER, &a));
    node.call(resolve(nonce(YOUNGER), Decision::Abort));
    assert_eq!(node.reply(abandoned).map(outcome), Some(Outcome::LockConflict));
    node.call(write(OLDER, &a, "older"));
    assert_eq!(held_bytes(&node), 0);
}
