//! Goal: updates and transactions are evaluated on the newest state, and are atomic.
//! Method: one primary. The test controls the secondary's acknowledgements.

use tandem_protocol::message::{Action, KeyUpdate, Lifetime, Only, Refusal, Update};
use tandem_protocol::types::{EntryChange, Written};

use super::*;

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn update(key: &'static str, only: Only, action: Action, operand: &'static str) -> KeyUpdate {
    KeyUpdate { key: bytes(key), update: Update { only, action }, operand: bytes(operand) }
}

fn put() -> Action {
    Action::Put(Lifetime::Endless)
}

/// Runs one update, and returns its reply.
fn done(harness: &mut WorkerHarness, it: KeyUpdate) -> Option<Reply> {
    let number = harness.request(Command::Update(Box::new(it)));
    acknowledge(harness);
    harness.answer(number).cloned()
}

/// The secondary acknowledges all prepared entries.
fn acknowledge(harness: &mut WorkerHarness) {
    let prepared = harness.worker.replica(SET).expect("it is here").log().prepared();
    harness.peer(10, harness.ack(1, prepared.0));
}

/// The changes that the worker has applied, in order.
fn applied(harness: &WorkerHarness) -> Vec<(Bytes, Option<Bytes>)> {
    let entries = harness.effects.iter().filter_map(|effect| match effect {
        WorkerEffect::Store(StoreEffect::Apply { entry, .. }) => Some(entry),
        _ => None,
    });
    let changes = entries.flat_map(|it| it.changes());
    changes.map(|it| (it.key.clone(), it.value.cloned())).collect()
}

#[test]
fn an_update_sees_uncommitted_writes() {
    let mut harness = open_primary(ServerLimits::default());
    harness.put("a");
    let append = Update { only: Only::Present, action: Action::Append };
    let second = harness.request(Command::update(bytes("k"), append, bytes("bc")));
    assert_eq!(harness.answer(second), None, "the secondary does not have it");
    acknowledge(&mut harness);
    let answer = harness.answer(second).cloned();
    assert!(matches!(answer, Some(Reply::Written { written: Written::Counter(3), .. })));
    assert_eq!(applied(&harness).last(), Some(&(bytes("k"), Some(bytes("abc")))));
}

#[test]
fn an_update_with_a_failed_condition_changes_nothing() {
    let mut harness = open_primary(ServerLimits::default());
    let answer = done(&mut harness, update("k", Only::Present, put(), "v"));
    assert!(matches!(answer, Some(Reply::Mismatch { found: None, .. })), "{answer:?}");
    let too_long = Action::Overwrite(u32::MAX);
    let answer = done(&mut harness, update("k", Only::Always, too_long, "v"));
    assert!(matches!(answer, Some(Reply::Refused(Refusal::ValueTooLarge { .. }))), "{answer:?}");
    assert_eq!(applied(&harness), []);
}

#[test]
fn a_key_that_was_created_and_deleted_has_not_stayed_absent() {
    let mut harness =
        open_primary(ServerLimits { recent_deletes_max: 2, ..ServerLimits::default() });
    let churn = |harness: &mut WorkerHarness, key| {
        done(harness, update(key, Only::Always, put(), "v"));
        // The harness's store finds no key, so the delete must be unconditional.
        let delete = Action::Put(Lifetime::Milliseconds(0));
        let deleted = done(harness, update(key, Only::Always, delete, ""));
        let Some(Reply::Written { position, .. }) = deleted else { panic!("{deleted:?}") };
        position.revision()
    };
    let holds = |harness: &mut WorkerHarness, since| {
        let answer = done(harness, update("k", Only::AbsentSince(since), Action::Check, ""));
        matches!(answer.expect("it is answered"), Reply::Unchanged { .. })
    };
    let before = churn(&mut harness, "other");
    assert!(holds(&mut harness, before));
    let after = churn(&mut harness, "k");
    assert!(!holds(&mut harness, before));
    churn(&mut harness, "other");
    assert!(holds(&mut harness, after), "other keys do not matter");
    churn(&mut harness, "other");
    assert!(!holds(&mut harness, before), "the delete is evicted, and still counts");
}

#[test]
fn a_transaction_is_one_entry() {
    let mut harness = open_primary(ServerLimits::default());
    let updates =
        vec![update("a", Only::Absent, put(), "1"), update("b", Only::Always, put(), "2")];
    let number = harness.transact(updates);
    assert_eq!(harness.answer(number), None, "the secondary does not have it");
    let prepared = harness.sent().find_map(|it| match it {
        PeerMessage::Prepare { entries, .. } => entries.first().cloned(),
        _ => None,
    });
    assert!(
        prepared
            .is_some_and(|it| matches!(&it.change, EntryChange::Several(all) if all.len() == 2))
    );
    acknowledge(&mut harness);
    assert!(matches!(harness.answer(number), Some(Reply::Written { .. })));
    assert_eq!(applied(&harness), [(bytes("a"), Some(bytes("1"))), (bytes("b"), Some(bytes("2")))]);
}

#[test]
fn the_values_that_a_transaction_produces_are_limited_together() {
    let mut harness = open_primary(ServerLimits::default());
    let grow = |key| update(key, Only::Always, Action::Overwrite(600_000), "x");
    let number = harness.transact(vec![grow("a"), grow("b")]);
    assert!(matches!(
        harness.answer(number),
        Some(Reply::Refused(Refusal::TransactionTooLarge { .. }))
    ));
}

#[test]
fn a_transaction_changes_nothing_if_one_condition_does_not_hold() {
    let mut harness = open_primary(ServerLimits::default());
    let updates =
        vec![update("a", Only::Always, put(), "1"), update("b", Only::Present, Action::Check, "")];
    let number = harness.transact(updates);
    assert!(matches!(harness.answer(number), Some(Reply::Mismatch { .. })));
    assert_eq!(harness.worker.replica(SET).map(|it| it.log().prepared()), Some(Op(0)));
}

#[test]
fn a_transaction_sees_the_one_before_it() {
    let mut harness = open_primary(ServerLimits::default());
    let first = harness.transact(vec![
        update("a", Only::Absent, put(), "1"),
        update("b", Only::Absent, put(), "1"),
    ]);
    let second = harness.transact(vec![
        update("b", Only::Value(bytes("1")), Action::Delete, ""),
        update("c", Only::Absent, put(), "1"),
    ]);
    acknowledge(&mut harness);
    for number in [first, second] {
        assert!(matches!(harness.answer(number), Some(Reply::Written { .. })));
    }
    assert_eq!(applied(&harness)[2..], [(bytes("b"), None), (bytes("c"), Some(bytes("1")))]);
}

#[test]
fn a_transaction_returns_its_reads_once_they_are_committed() {
    let mut harness = open_primary(ServerLimits::default());
    harness.put("v");
    let get = |key| update(key, Only::Always, Action::Get, "");
    let number = harness.transact(vec![get("absent"), get("k")]);
    assert_eq!(harness.answer(number), None, "the secondary does not have the write");
    acknowledge(&mut harness);
    let Some(Reply::Records { records, .. }) = harness.answer(number) else { panic!("no records") };
    assert!(matches!(&records[..], [it] if it.key == "k" && it.value == "v"), "{records:?}");
}

#[test]
fn a_malformed_transaction_is_refused() {
    let mut harness = open_primary(ServerLimits::default());
    let twice = vec![update("a", Only::Always, put(), "1"), update("a", Only::Always, put(), "2")];
    let without_key =
        vec![update("a", Only::Always, put(), "1"), update("", Only::Always, put(), "2")];
    for (updates, refusal) in [(twice, Refusal::Malformed), (without_key, Refusal::EmptyKey)] {
        let number = harness.transact(updates);
        assert_eq!(harness.answer(number), Some(&Reply::Refused(refusal)));
    }
}

#[test]
fn a_read_returns_the_remaining_ttl() {
    let mut harness = open_primary(ServerLimits::default());
    harness.input(WorkerInput::WallClock { ahead_ms: 5_000 });
    let second = Action::Put(Lifetime::Milliseconds(1_000));
    harness.put_primary_only("before");
    let near = harness.follower_read(100, 0);
    assert!(matches!(harness.answer(near), Some(Reply::Found { .. })));
    let written = harness.request_with(
        Command::update(bytes("k"), Update { only: Only::Always, action: second }, bytes("value")),
        AckLevel::Primary,
    );
    let reply = harness.answer(written);
    assert!(matches!(reply, Some(Reply::Written { ack_level: AckLevel::Primary, .. })));
    let number = harness.request(Command::GetWithTtl { key: bytes("k") });
    let reply = harness.answer(number);
    let Some(Reply::FoundWithTtl { value, ttl_ms, .. }) = reply else { panic!("{reply:?}") };
    assert_eq!((&value[..], *ttl_ms), (&b"value"[..], Some(1_000)));
    let number = harness.request(Command::Stat { key: bytes("k") });
    assert!(matches!(
        harness.answer(number),
        Some(Reply::Stat { length: 5, ttl_ms: Some(1_000), .. })
    ));
}

#[test]
fn commands_that_are_evaluated_as_updates_keep_their_own_replies() {
    let key = || Bytes::from_static(b"k");
    let increment = Update { only: Only::Always, action: Action::Increment(1) };
    let mut harness = open_primary(ServerLimits::default());
    harness.put("+007");
    let strict = harness.request(Command::update(key(), increment, Bytes::new()));
    let lenient = harness.request(Command::Incr { key: key(), by: 1 });
    let delete = harness.request(Command::Delete { key: key() });
    let absent = harness.request(Command::Delete { key: key() });
    let swap = harness.request(Command::Cas { key: key(), expect: Expect::Absent, value: None });
    harness.peer(10, harness.ack(1, 4));
    let written = |request| match harness.answer(request) {
        Some(Reply::Written { written, .. }) => *written,
        other => panic!("{other:?}"),
    };
    let expected = [Written::Counter(8), Written::Deleted, Written::Deleted];
    assert_eq!([lenient, delete, swap].map(written), expected);
    assert!(matches!(harness.answer(strict), Some(Reply::Rejected { .. })));
    assert!(matches!(harness.answer(absent), Some(Reply::Absent { .. })));
}
