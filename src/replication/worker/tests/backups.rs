//! Goal: `WatchRows` gives a backup every position, and the dependencies of a lease's deletions
//! (rule 42). A hold delays commits, but only for a bounded time.
//! Method: a primary commits one entry while such a request waits, or under a hold.

use tandem_protocol::message::{Action, ChangeEvent, Condition, Only, SetRevision, Step, Update};
use tandem_protocol::row::LeaseId;
use tandem_protocol::system::ResidentRow;
use tandem_protocol::types::{KeySet, Revision};

use super::*;

/// Commits `command`, which must append the entry `op`, and returns the events of that entry.
fn events_of(harness: &mut WorkerHarness, command: Command, op: u64) -> Vec<ChangeEvent> {
    let after = Some(position(op - 1));
    let waiting = harness.request(Command::WatchRows { set: SET, after, bytes_max: u32::MAX });
    harness.request(command);
    harness.settle();
    harness.acknowledge(op);
    match harness.answer(waiting) {
        Some(Reply::Events { position, events, .. }) if position.op == Op(op) => events.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_entry_without_rows_ends_the_wait() {
    let mut harness = open_primary(ServerLimits::default());
    let failing = || {
        let conditions = vec![Condition::new("absent".into(), Only::Present)];
        let update = Update { only: Only::Always, action: Action::Delete };
        standalone(conditions, vec![Step::update("k".into(), update, "".into())])
    };
    // The first entry also writes the row `Format`.
    events_of(&mut harness, failing(), 1);
    assert_eq!(events_of(&mut harness, failing(), 2), []);
}

#[test]
fn the_deletion_of_the_keys_of_a_lease_depends_on_its_revocation() {
    let lease = LeaseId { set: KeySet(1), nonce: 7 };
    let revision = Revision { op: Op(9), ..Revision::default() };
    let cause = SetRevision { set: lease.set, revision };
    let command = Command::DeleteLeaseKeys { set: SET, lease, cause, after: None };
    let expected = ResidentRow::Dependencies(vec![cause]).put();
    let events = events_of(&mut open_primary(ServerLimits::default()), command, 1);
    assert!(events.iter().any(|it| it.key == expected.key && it.value == expected.value));
}

/// Sends a hold or a release, and returns the commit point in its reply.
fn hold(harness: &mut WorkerHarness, hold_ms: u32) -> u64 {
    let request = harness.request(Command::HoldCommits { set: SET, hold_ms });
    harness.answer(request).and_then(Reply::position).expect("a position").op.0
}

/// Lets time pass, and then acknowledges `op`, which also renews the lease.
fn acknowledge_after(harness: &mut WorkerHarness, ms: u64, op: u64) {
    harness.now += Span::from_millis(ms);
    harness.acknowledge(op);
}

#[test]
fn a_hold_delays_a_commit_until_its_release_or_its_timeout() {
    let mut harness = open_primary(ServerLimits::default());
    for op in [1, 2] {
        assert_eq!(hold(&mut harness, 50), op - 1);
        let write = harness.put("value");
        harness.settle();
        acknowledge_after(&mut harness, 0, op);
        assert_eq!(harness.answer(write), None);
        if op == 1 {
            assert_eq!(hold(&mut harness, 0), 0);
        } else {
            harness.pass(50);
        }
        assert!(matches!(harness.answer(write), Some(Reply::Written { .. })));
    }
}

#[test]
fn repeated_holds_cannot_stop_the_writes() {
    let mut harness = open_primary(ServerLimits::default());
    hold(&mut harness, u32::MAX);
    let write = harness.put("value");
    harness.settle();
    for _ in 0..40 {
        acknowledge_after(&mut harness, 50, 1);
        hold(&mut harness, u32::MAX);
    }
    assert!(matches!(harness.answer(write), Some(Reply::Written { .. })));
}
