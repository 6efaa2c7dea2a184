//! Goal: a full write window is shared fairly among key sets.
//! Method: a primary of two key sets, one with many writes that fill the window, and one with a
//! single write. The secondary acknowledges one write at a time.

use tandem_protocol::placement;
use tandem_protocol::types::KeySet;

use super::*;

const SETS: [KeySet; 2] = [KeySet(0), KeySet(1)];

/// A primary of both key sets, whose secondary has link 10.
fn primary_of_two() -> WorkerHarness {
    let mut harness = WorkerHarness::of(settings(ServerLimits::default(), 2));
    harness.input(WorkerInput::MetaUp);
    harness.learn_for(SETS, configuration(1, 1, &[2]));
    harness.up(2, 10);
    SETS.iter().for_each(|&set| acknowledge(&mut harness, set, 0));
    harness
}

fn acknowledge(harness: &mut WorkerHarness, set: KeySet, op: u64) {
    let (epoch, accepted, sent) = (Epoch(1), Op(op), harness.now);
    harness.peer(10, PeerMessage::Ack { set, epoch, accepted, sent });
    harness.settle();
}

/// A write so large that two of them fill the initial window.
fn put(harness: &mut WorkerHarness, set: KeySet) {
    let keys = (harness.requests * 100..).map(|number| Bytes::from(format!("key {number}")));
    let key = keys.into_iter().find(|key| placement::key_set(key, 2) == set);
    let (key, value) = (key.expect("one of many"), Bytes::from(vec![0; 600 << 10]));
    harness.request(Command::Put { key, value });
}

fn prepared(harness: &WorkerHarness, set: KeySet) -> u64 {
    harness.worker.replica(set).map_or(0, |it| it.log().prepared().0)
}

#[test]
fn a_busy_key_set_does_not_starve_the_others() {
    let mut harness = primary_of_two();
    (0..9).for_each(|_| put(&mut harness, SETS[0]));
    put(&mut harness, SETS[1]);
    assert_eq!(SETS.map(|set| prepared(&harness, set)), [2, 0], "the window holds two writes");
    acknowledge(&mut harness, SETS[0], 1);
    acknowledge(&mut harness, SETS[0], 2);
    assert_eq!(prepared(&harness, SETS[1]), 1, "it has its turn");
    for op in 3..=9 {
        acknowledge(&mut harness, SETS[0], op);
    }
    assert_eq!(prepared(&harness, SETS[0]), 9, "and the other has the rest");
}
