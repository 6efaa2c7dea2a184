//! Goal: a watch learns after which entries a large transaction continues with its keys, and does
//! not start between them (rule 24).
//! Method: six keys in three parts, watched before, during and after their resolution.

use tandem_protocol::types::Position;
use tandem_replication::effect::WorkerInput;

use super::*;
use crate::primary::keys;

fn watch(prefix: &Key, after: Option<Position>) -> Command {
    Command::Watch { set: SET, prefix: prefix.clone(), after, bytes_max: 1 }
}

/// Reads one entry at a time. Returns whether each is continued, up to the first that is not.
fn read_transaction(node: &mut Node, prefix: &Key, mut after: Position) -> Vec<bool> {
    let mut marks = Vec::new();
    while marks.last() != Some(&false) {
        let Reply::Events { position, events, continued } = node.call(watch(prefix, Some(after)))
        else {
            panic!("the history has the changes")
        };
        marks.extend(events.first().map(|event| continued.contains(&event.revision.op)));
        after = position;
    }
    marks
}

#[test]
fn only_the_last_part_with_watched_keys_ends_the_transaction() {
    let (mut node, all) = (node(), Key::new());
    let start = node.call(watch(&all, None)).position().expect("it has started");
    let mut keys = Vec::from_iter(keys(0).filter(|key| key.len() == 4).take(6));
    keys.sort();
    let id = node.begin();
    node.call(stage(id, 0, 0, batch(keys.iter().map(|key| put(key, "x")))));
    let intent = SetRevision { set: SET, revision: node.revision(0) };
    let record = node.call(commit(id, intent)).position().expect("it commits").revision();

    node.are_timers_paused = true;
    node.send(resolve(id.nonce, Decision::Commit { record, intent: intent.revision }));
    node.input(WorkerInput::Tick);
    assert!(node.stored(&keys[1]).is_some() && node.stored(&keys[2]).is_none());
    assert_eq!(node.call(watch(&all, None)), Reply::Refused(Refusal::Busy));
    assert!(node.call(watch(&keys[1], None)).position().is_some(), "no later part has this key");
    let first = node.call(watch(&all, Some(start)));
    assert!(matches!(first, Reply::Events { continued, .. } if continued.len() == 1));

    node.are_timers_paused = false;
    node.run_until(|node| held_bytes(node) == 0);
    assert_eq!(read_transaction(&mut node, &all, start), [true, true, false]);
    assert_eq!(read_transaction(&mut node, &keys[2], start), [false]);
    assert!(node.call(watch(&all, None)).position().is_some());
}

#[test]
fn no_write_is_continued_by_a_transaction_that_aborts() {
    let (mut node, all) = (node(), Key::new());
    let start = node.call(watch(&all, None)).position().expect("it has started");
    let keys = Vec::from_iter(keys(0).take(9));
    let id = node.begin();
    node.call(stage(id, 0, 0, batch(keys[1..].iter().map(|key| put(key, "x")))));
    node.call(standalone(batch([put(&keys[0], "x")])));

    node.are_timers_paused = true;
    node.send(resolve(id.nonce, Decision::Abort));
    node.input(WorkerInput::Tick);
    assert!(held_bytes(&node) > 0, "some parts are left");
    assert_eq!(read_transaction(&mut node, &all, start), [false]);
}
