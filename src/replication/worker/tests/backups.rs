//! Goal: `WatchRows` gives a backup every position, and the dependencies of a lease's deletions
//! (rule 42).
//! Method: a primary of format 2 commits one entry while such a request waits.

use tandem_protocol::message::{
    Action, Batch, BatchCommand, BatchRole, ChangeEvent, Condition, Only, SetRevision, Step, Update,
};
use tandem_protocol::row::{FormatVersion, LeaseId};
use tandem_protocol::system::ResidentRow;
use tandem_protocol::types::{KeySet, Position, Revision};

use super::*;

/// Commits `command`, which must append the entry `op`, and returns the events of that entry.
fn events_of(harness: &mut WorkerHarness, command: Command, op: u64) -> Vec<ChangeEvent> {
    let after = Some(Position { epoch: Epoch(1), op: Op(op - 1), ..Position::default() });
    let waiting = harness.request(Command::WatchRows { set: SET, after, bytes_max: u32::MAX });
    harness.request(command);
    harness.settle();
    let ack = harness.ack(1, op);
    harness.peer(10, ack);
    harness.settle();
    match harness.answer(waiting) {
        Some(Reply::Events { position, events }) if position.op == Op(op) => events.clone(),
        other => panic!("{other:?}"),
    }
}

fn primary_of_format_2() -> WorkerHarness {
    let mut harness = open_primary(ServerLimits::default());
    harness.input(WorkerInput::Format(FormatVersion::V2));
    harness
}

#[test]
fn an_entry_without_rows_ends_the_wait() {
    let mut harness = primary_of_format_2();
    let failing = || {
        let conditions = vec![Condition::new("absent".into(), Only::Present)];
        let update = Update { only: Only::Always, action: Action::Delete };
        let batch = Batch { conditions, steps: vec![Step::update("k".into(), update, "".into())] };
        Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }))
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
    let events = events_of(&mut primary_of_format_2(), command, 1);
    assert!(events.iter().any(|it| it.key == expected.key && it.value == expected.value));
}
