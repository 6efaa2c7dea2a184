//! Goal: updates and transactions are evaluated on the newest state, and are atomic.
//! Method: one primary. The test controls the secondary's acknowledgements.

use tandem_protocol::message::{Action, KeyUpdate, Lifetime, Only, Refusal, Update};
use tandem_protocol::types::{Change, Written};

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
fn done(stage: &mut WorkerHarness, it: KeyUpdate) -> Option<Reply> {
    let number = stage.request(Command::Update(Box::new(it)));
    acknowledge(stage);
    stage.answer(number).cloned()
}

/// The secondary acknowledges all prepared entries.
fn acknowledge(stage: &mut WorkerHarness) {
    let prepared = stage.worker.replica(SET).expect("it is here").log().prepared();
    let ack = stage.ack(1, prepared.0);
    stage.peer(10, ack);
}

/// The changes that the worker has applied, in order.
fn applied(stage: &WorkerHarness) -> Vec<(Bytes, Option<Bytes>)> {
    let entries = stage.effects.iter().filter_map(|effect| match effect {
        WorkerEffect::Store(StoreEffect::Apply { entry, .. }) => Some(entry),
        _ => None,
    });
    let changes = entries.flat_map(|it| it.changes());
    changes.map(|it| (it.key.clone(), it.value.cloned())).collect()
}

#[test]
fn an_update_sees_uncommitted_writes() {
    let mut stage = open_primary(ServerLimits::default());
    stage.put("a");
    let append = Update { only: Only::Present, action: Action::Append };
    let second = stage.request(Command::update(bytes("k"), append, bytes("bc")));
    assert_eq!(stage.answer(second), None, "the secondary does not have it");
    acknowledge(&mut stage);
    let answer = stage.answer(second).cloned();
    assert!(matches!(answer, Some(Reply::Written { written: Written::Counter(3), .. })));
    assert_eq!(applied(&stage).last(), Some(&(bytes("k"), Some(bytes("abc")))));
}

#[test]
fn an_update_with_a_failed_condition_changes_nothing() {
    let mut stage = open_primary(ServerLimits::default());
    let answer = done(&mut stage, update("k", Only::Present, put(), "v"));
    assert!(matches!(answer, Some(Reply::Mismatch { found: None, .. })), "{answer:?}");
    let too_long = Action::Overwrite(u32::MAX);
    let answer = done(&mut stage, update("k", Only::Always, too_long, "v"));
    assert!(matches!(answer, Some(Reply::Refused(Refusal::ValueTooLarge { .. }))), "{answer:?}");
    assert_eq!(applied(&stage), []);
}

#[test]
fn a_key_that_was_created_and_deleted_has_not_stayed_absent() {
    let mut stage = open_primary(ServerLimits { recent_deletes_max: 2, ..ServerLimits::default() });
    let churn = |stage: &mut WorkerHarness, key| {
        done(stage, update(key, Only::Always, put(), "v"));
        // The harness's store finds no key, so the delete must be unconditional.
        let delete = Action::Put(Lifetime::Milliseconds(0));
        let deleted = done(stage, update(key, Only::Always, delete, ""));
        let Some(Reply::Written { position, .. }) = deleted else { panic!("{deleted:?}") };
        position.revision()
    };
    let holds = |stage: &mut WorkerHarness, since| {
        let answer = done(stage, update("k", Only::AbsentSince(since), Action::Check, ""));
        matches!(answer.expect("it is answered"), Reply::Unchanged { .. })
    };
    let before = churn(&mut stage, "other");
    assert!(holds(&mut stage, before));
    let after = churn(&mut stage, "k");
    assert!(!holds(&mut stage, before));
    churn(&mut stage, "other");
    assert!(holds(&mut stage, after), "other keys do not matter");
    churn(&mut stage, "other");
    assert!(!holds(&mut stage, before), "the delete is evicted, and still counts");
}

#[test]
fn a_transaction_is_one_entry() {
    let mut stage = open_primary(ServerLimits::default());
    let updates =
        vec![update("a", Only::Absent, put(), "1"), update("b", Only::Always, put(), "2")];
    let number = stage.transact(updates);
    assert_eq!(stage.answer(number), None, "the secondary does not have it");
    let prepared = stage.sent().find_map(|it| match it {
        PeerMessage::Prepare { entries, .. } => entries.first().cloned(),
        _ => None,
    });
    assert!(
        prepared.is_some_and(|it| matches!(&it.change, Change::Several(all) if all.len() == 2))
    );
    acknowledge(&mut stage);
    assert!(matches!(stage.answer(number), Some(Reply::Written { .. })));
    assert_eq!(applied(&stage), [(bytes("a"), Some(bytes("1"))), (bytes("b"), Some(bytes("2")))]);
}

#[test]
fn the_values_that_a_transaction_produces_are_limited_together() {
    let mut stage = open_primary(ServerLimits::default());
    let grow = |key| update(key, Only::Always, Action::Overwrite(600_000), "x");
    let number = stage.transact(vec![grow("a"), grow("b")]);
    assert!(matches!(
        stage.answer(number),
        Some(Reply::Refused(Refusal::TransactionTooLarge { .. }))
    ));
}

#[test]
fn a_transaction_changes_nothing_if_one_condition_does_not_hold() {
    let mut stage = open_primary(ServerLimits::default());
    let updates =
        vec![update("a", Only::Always, put(), "1"), update("b", Only::Present, Action::Check, "")];
    let number = stage.transact(updates);
    assert!(matches!(stage.answer(number), Some(Reply::Mismatch { .. })));
    assert_eq!(stage.worker.replica(SET).map(|it| it.log().prepared()), Some(Op(0)));
}

#[test]
fn a_transaction_sees_the_one_before_it() {
    let mut stage = open_primary(ServerLimits::default());
    let first = stage.transact(vec![
        update("a", Only::Absent, put(), "1"),
        update("b", Only::Absent, put(), "1"),
    ]);
    let second = stage.transact(vec![
        update("b", Only::Value(bytes("1")), Action::Delete, ""),
        update("c", Only::Absent, put(), "1"),
    ]);
    acknowledge(&mut stage);
    for number in [first, second] {
        assert!(matches!(stage.answer(number), Some(Reply::Written { .. })));
    }
    assert_eq!(applied(&stage)[2..], [(bytes("b"), None), (bytes("c"), Some(bytes("1")))]);
}

#[test]
fn a_transaction_returns_what_it_reads_once_that_is_committed() {
    let mut stage = open_primary(ServerLimits::default());
    stage.put("v");
    let get = |key| update(key, Only::Always, Action::Get, "");
    let number = stage.transact(vec![get("absent"), get("k")]);
    assert_eq!(stage.answer(number), None, "the secondary does not have the write");
    acknowledge(&mut stage);
    let Some(Reply::Records { records, .. }) = stage.answer(number) else { panic!("no records") };
    assert!(matches!(&records[..], [it] if it.key == "k" && it.value == "v"), "{records:?}");
}

#[test]
fn a_malformed_transaction_is_refused() {
    let mut stage = open_primary(ServerLimits::default());
    let twice = vec![update("a", Only::Always, put(), "1"), update("a", Only::Always, put(), "2")];
    let without_key =
        vec![update("a", Only::Always, put(), "1"), update("", Only::Always, put(), "2")];
    for (updates, refusal) in [(twice, Refusal::Malformed), (without_key, Refusal::EmptyKey)] {
        let number = stage.transact(updates);
        assert_eq!(stage.answer(number), Some(&Reply::Refused(refusal)));
    }
}

#[test]
fn transactions_are_refused_while_a_follower_lacks_support() {
    let mut stage = WorkerHarness::new(ServerLimits::default());
    stage.input(WorkerInput::MetaUp);
    stage.learn(configuration(1, 1, &[2]), &[]);
    stage.up_to_older(2, 10);
    acknowledge(&mut stage);
    let both =
        || vec![update("a", Only::Always, put(), "1"), update("b", Only::Always, put(), "1")];
    let number = stage.transact(both());
    assert_eq!(stage.answer(number), Some(&Reply::Refused(Refusal::Unsupported)));
    // An update of one key is an ordinary entry.
    let answer = done(&mut stage, update("a", Only::Always, put(), "1"));
    assert!(matches!(answer, Some(Reply::Written { .. })));
}

#[test]
fn a_read_returns_the_remaining_ttl() {
    let mut stage = open_primary(ServerLimits::default());
    stage.input(WorkerInput::WallClock { ahead_ms: 5_000 });
    let second = Action::Put(Lifetime::Milliseconds(1_000));
    stage.put_primary_only("before");
    let near = stage.follower_read(100, 0);
    assert!(matches!(stage.answer(near), Some(Reply::Found { .. })));
    let written = stage.request_with(
        Command::update(bytes("k"), Update { only: Only::Always, action: second }, bytes("value")),
        AckLevel::Primary,
    );
    let reply = stage.answer(written);
    assert!(matches!(reply, Some(Reply::Written { ack_level: AckLevel::Primary, .. })));
    let number = stage.request(Command::GetWithTtl { key: bytes("k") });
    let reply = stage.answer(number);
    let Some(Reply::FoundWithTtl { value, ttl_ms, .. }) = reply else { panic!("{reply:?}") };
    assert_eq!((&value[..], *ttl_ms), (&b"value"[..], Some(1_000)));
    let number = stage.request(Command::Stat { key: bytes("k") });
    assert!(matches!(
        stage.answer(number),
        Some(Reply::Stat { length: 5, ttl_ms: Some(1_000), .. })
    ));
}
