//! Goal: system rows are invisible, and oversized work is refused or split.
//! Method: requests at and beyond each limit.

use tandem_protocol::message::{BATCH_STEPS_MAX, Refusal, StepResult};
use tandem_protocol::system::SYSTEM_PREFIX;

use super::*;

fn refusal(outcome: TransactionOutcome) -> Refusal {
    let TransactionOutcome::NotDone(NotDoneReason::Refused(refusal)) = outcome else {
        panic!("it was not refused");
    };
    refusal
}

#[test]
fn system_rows_can_be_neither_read_nor_written() {
    let mut node = Node::new();
    let (key, refused) =
        (Key::from([SYSTEM_PREFIX, b"x"].concat()), Reply::Refused(Refusal::ReservedKey));
    assert_eq!(node.call(Command::Put { key: key.clone(), value: Value::new() }), refused);
    assert_eq!(node.call(Command::Delete { key: key.clone() }), refused);
    assert_eq!(node.call(Command::Get { key }), refused);
}

#[test]
fn scans_skip_any_number_of_system_rows() {
    let mut node = Node::new();
    let below = (0..).map(|it| Key::from(format!("\0a{it}"))).find(|it| key_set(it, SETS).0 == 0);
    let mut expected: Vec<Key> = keys(0).take(20).chain(below).collect();
    let ttl = Action::Put(Ttl::Milliseconds(99_000));
    node.commit_transaction(batch(expected.iter().map(|key| update(key, ttl.clone(), "v"))));
    let (mut listed, mut has_more) = (Vec::new(), true);
    while has_more {
        let (set, prefix, after) = (KeySet(0), Key::new(), listed.last().cloned());
        let scan = Command::Scan {
            set,
            prefix,
            after,
            items_max: 3,
            bytes_max: 999,
            keys_only: true,
            may_skip: false,
        };
        let Reply::Page { records, more, .. } = node.call(scan) else { panic!("not a page") };
        assert!(!records.is_empty() || !more, "a client takes an empty page for the last");
        listed.extend(records.into_iter().map(|it| it.key));
        has_more = more;
    }
    expected.sort();
    assert_eq!(listed, expected);
}

#[test]
fn an_oversized_transaction_changes_nothing() {
    let (mut node, other) = (Node::new(), key(2, 0));
    let bytes_max = node.worker.accepts().batch_bytes_max();
    let padded = keys(0).take(5).map(|key| update(&key, Action::Overwrite(1_000_000), "x"));
    let outcome = node.transact(batch(padded.chain([put(&other, "v")])));
    assert_eq!(refusal(outcome), Refusal::TransactionTooLarge { bytes_max });
    let steps = vec![put(&other, "v"); BATCH_STEPS_MAX + 1];
    assert!(matches!(refusal(node.transact(batch(steps))), Refusal::TooManySteps { .. }));
    assert_eq!(node.store.stats().keys, 0);
}

#[test]
fn large_values_are_read_in_parts_and_deleted_at_once() {
    let mut node = Node::new();
    let (keys, value) = (Vec::from_iter(keys(0).take(100)), Value::from(vec![7; 500_000]));
    for key in &keys {
        node.call(Command::Put { key: key.clone(), value: value.clone() });
    }
    let results = node.commit_transaction(batch(keys.iter().cloned().map(Step::get)));
    assert_eq!(
        results.iter().filter(|it| matches!(it, StepResult::Found(it, _) if *it == value)).count(),
        100
    );
    node.commit_transaction(batch(keys.iter().map(|key| update(key, Action::Delete, ""))));
    assert_eq!(node.store.stats().keys, 0);
}

#[test]
fn a_batch_can_edit_a_large_value_many_times() {
    let (mut node, bitmap) = (Node::new(), key(0, 0));
    let bits = (0..10_000).map(|it| update(&bitmap, Action::SetBit(7_999_999 - 8 * it, true), ""));
    node.commit_transaction(batch(bits));
    let value = node.stored(&bitmap).expect("it was created");
    assert_eq!((value.len(), value.iter().filter(|it| **it == 1).count()), (1_000_000, 10_000));
}

/// A client at its quota may send only the commands that store nothing (rule 25).
#[test]
fn an_unconditional_delete_stores_nothing() {
    let command = |action| in_role(batch([update(&key(0, 0), action, "")]), BatchRole::Standalone);
    assert!(!command(Action::UNCONDITIONAL_DELETE).stores());
    assert!(command(Action::Put(Ttl::Milliseconds(1))).stores());
}

#[test]
fn a_batch_can_fail_to_increment_a_large_value_many_times() {
    let (mut node, [text, smallest]) = (Node::new(), [0, 1].map(|it| key(0, it)));
    let value = format!("1{}", "\u{e9}".repeat(500_000));
    node.commit_transaction(batch([put(&text, value), put(&smallest, i64::MIN.to_string())]));
    let mut steps = vec![update(&text, Action::Increment(1), ""); BATCH_STEPS_MAX - 1];
    steps.push(update(&smallest, Action::Increment(1), ""));
    node.commit_transaction(batch(steps));
    assert_eq!(node.stored(&smallest), Some((i64::MIN + 1).to_string().into()));
}
