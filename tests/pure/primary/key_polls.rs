//! Goal: a long poll for a key is answered when the key changes, also if it changed before the poll
//! arrived, and otherwise only at its timeout. Polling writes nothing (rule 55).
//! Method: polls and writes in both orders, without letting time pass.

use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::collections::{Operation, ValueKind};
use tandem_session::blocking::observation_of;

use super::*;

fn poll(key: &Key, seen: Option<Revision>) -> Command {
    Command::AwaitChange { key: key.clone(), seen, timeout_ms: 2_000 }
}

fn push(key: &Key) -> Step {
    let push = ListOperation::push(ListEnd::Left, vec!["a".into(), "b".into()]);
    Step::collection(key.clone(), &Operation::List(push))
}

#[test]
fn a_poll_notices_earlier_and_later_changes() {
    let (mut node, list, other) = (Node::new(), key(0, 0), key(0, 1));
    let early = node.send(poll(&list, None));
    node.commit_transaction(batch([push(&other)]));
    assert_eq!(node.reply(early), None);
    node.commit_transaction(batch([push(&list)]));
    let late = node.send(poll(&list, None));
    let [first, second] = [early, late].map(|it| node.reply(it).as_ref().and_then(observation_of));
    let seen = first.expect("the list exists");
    assert_eq!((seen.kind, seen.len, second), (ValueKind::List, 2, first));

    let before = node.revision(0);
    let idle = node.send(poll(&list, Some(seen.revision)));
    assert!(node.run_until(|it| it.replies.contains_key(&idle)) >= Span::from_millis(2_000));
    assert_eq!(
        (node.reply(idle).as_ref().and_then(observation_of), node.revision(0)),
        (first, before)
    );

    let deleted = node.send(poll(&list, Some(seen.revision)));
    node.call(Command::Delete { key: list });
    assert!(matches!(node.reply(deleted), Some(Reply::Absent { .. })));
}

#[test]
fn a_poll_notices_a_transaction_over_several_key_sets() {
    let (mut node, list) = (Node::new(), key(0, 0));
    let waiting = node.send(poll(&list, None));
    node.commit_transaction(batch([push(&list), push(&key(2, 0))]));
    assert!(node.run_until(|it| it.replies.contains_key(&waiting)) < Span::from_millis(1_000));
    assert_eq!(node.reply(waiting).as_ref().and_then(observation_of).map(|it| it.len), Some(2));
}
