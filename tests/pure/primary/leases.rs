//! Goal: leases delete exactly their keys, and locks are granted in order (rules 45 and 46).
//! Method: virtual time, and direct inspection of the store.

use tandem_protocol::message::{
    Condition, LeaseAction, LeaseCommand, LeaseKind, LeaseState, Refusal, Requirement, StepAction,
};
use tandem_protocol::row::LeaseId;
use tandem_protocol::system::LEASE_INDEX_PREFIX;

use super::*;

/// The name key of all leases here. It is in the record key set.
fn name() -> Key {
    key(SETS - 1, 1)
}

fn command(nonce: u64, action: LeaseAction) -> Command {
    Command::Lease(Box::new(LeaseCommand { key: name(), nonce, action }))
}

fn acquire(nonce: u64, ttl_ms: u64, waits: bool) -> Command {
    let value = nonce.to_string().into();
    command(nonce, LeaseAction::Acquire { kind: LeaseKind::Lock, value, ttl_ms, waits })
}

fn state(reply: Reply) -> Option<LeaseState> {
    let Outcome::Lease(lease) = outcome(reply) else { panic!("not a lease") };
    lease.map(|it| it.state)
}

fn attach(nonce: u64, set: u16, keys: impl IntoIterator<Item = Key>) -> Batch {
    let (lease, attaches) = (LeaseId { set: KeySet(SETS - 1), nonce }, KeySet(set));
    let step = |key| Step { key, action: StepAction::PutWithLease { value: "1".into(), lease } };
    let condition = Condition { key: name(), requires: Requirement::Lease { nonce, attaches } };
    Batch { conditions: vec![condition], steps: keys.into_iter().map(step).collect() }
}

#[test]
fn a_lease_deletes_only_the_keys_that_are_still_attached() {
    let (mut node, keys) = (Node::new(), Vec::from_iter(keys(0).take(1_000)));
    node.call(acquire(1, 1_000, false));
    node.commit_transaction(attach(1, 0, keys.iter().cloned()));
    node.call(Command::Put { key: keys[0].clone(), value: "detached".into() });
    node.call(Command::Incr { key: keys[1].clone(), by: 1 });

    node.run_for(900);
    let before = [0, 1, 2].map(|set| node.revision(set).op.0);
    assert!(matches!(
        state(node.call(command(1, LeaseAction::Renew))),
        Some(LeaseState::Held { .. })
    ));
    assert_eq!([0, 1, 2].map(|set| node.revision(set).op.0), [before[0], before[1], before[2] + 1]);

    assert!((999..1_005).contains(&node.run_until(|it| it.stored(&name()).is_none()).as_millis()));
    assert_eq!(
        node.transact(attach(1, 1, [key(1, 0)])),
        TransactionOutcome::ConditionFailed { index: 0 }
    );
    assert_eq!(state(node.call(command(1, LeaseAction::Await { timeout_ms: 9_000 }))), None);
    assert_eq!((node.store.stats().keys, node.stored(&keys[0])), (1, Some("detached".into())));
    assert_eq!(node.count_rows(0, LEASE_INDEX_PREFIX) + node.count_rows(2, LEASE_INDEX_PREFIX), 0);
}

#[test]
fn a_revocation_waits_for_an_attach_that_is_committed_but_not_resolved() {
    let (mut node, a) = (Node::new(), key(0, 0));
    node.call(acquire(1, 99_000, false));
    let (id, Batch { conditions, steps }) = (node.begin(), attach(1, 0, [a.clone()]));
    let intents = vec![node.prepare(id, batch(steps))];
    node.call(in_role(Batch { conditions, steps: Vec::new() }, BatchRole::Commit { id, intents }));
    assert_eq!(state(node.call(command(1, LeaseAction::Revoke))), Some(LeaseState::Revoked));
    assert_eq!(state(node.call(command(1, LeaseAction::Await { timeout_ms: 9_000 }))), None);
    assert_eq!((node.stored(&a), node.worker.transaction_stats(node.now).intents), (None, 0));
}

#[test]
fn a_page_of_keys_waits_for_an_attach_that_is_committed_but_not_resolved() {
    let (mut node, mut keys) = (Node::new(), Vec::from_iter(keys(0).take(3)));
    keys.sort();
    node.call(acquire(1, 99_000, false));
    let (id, Batch { conditions, steps }) = (node.begin(), attach(1, 0, keys.iter().cloned()));
    let intents = vec![node.prepare(id, batch(steps))];
    node.call(in_role(Batch { conditions, steps: Vec::new() }, BatchRole::Commit { id, intents }));
    let (lease, after) = (LeaseId { set: KeySet(SETS - 1), nonce: 1 }, Some(keys[0].clone()));
    let page = node.call(Command::LeaseKeys { set: KeySet(0), lease, after });
    let Reply::Page { records, .. } = page else { panic!("not a page") };
    assert_eq!(Vec::from_iter(records.into_iter().map(|it| it.key)), keys[1..]);
}

#[test]
fn a_lock_passes_to_its_waiters_in_order() {
    let mut node = Node::new();
    let mut previous = state(node.call(acquire(9, 99_000, true)));
    for (nonce, ttl_ms) in [(5, 99_000), (7, 10), (1, 99_000), (3, 99_000)] {
        assert!(matches!(
            state(node.call(acquire(nonce, ttl_ms, true))),
            Some(LeaseState::Waiting { .. })
        ));
    }
    assert_eq!(state(node.call(acquire(2, 99_000, false))), None);
    // Waiter 7 expires. A release, a delete and the end of a TTL each pass the lock on.
    node.run_for(20);
    let expiring = Command::PutWithTtl { key: name(), value: "other".into(), ttl_ms: 30 };
    for (release, next) in
        [(command(9, LeaseAction::Revoke), 5), (Command::Delete { key: name() }, 1), (expiring, 3)]
    {
        let poll = node.send(command(next, LeaseAction::Await { timeout_ms: 9_000 }));
        assert!(node.replies.is_empty());
        node.call(release);
        assert!(node.run_until(|it| !it.replies.is_empty()) < Span::from_millis(50));
        let granted = node.reply(poll).and_then(state);
        assert!(matches!(granted, Some(LeaseState::Held { .. })) && granted > previous);
        assert_eq!(node.stored(&name()), Some(next.to_string().into()));
        previous = granted;
    }
    assert_eq!(state(node.call(command(1, LeaseAction::Renew))), None);
    assert_eq!(node.worker.transaction_stats(node.now).leases, 1);
    assert_eq!(node.count_rows(2, LEASE_INDEX_PREFIX), 1);
}

#[test]
fn the_keys_of_a_lease_that_was_lost_are_deleted() {
    let mut node = Node::new();
    node.call(acquire(1, 99_000, false));
    node.commit_transaction(attach(1, 0, [key(0, 0)]));
    node.configure(SETS - 1, 1);
    node.call(acquire(2, 99_000, false));
    node.commit_transaction(attach(2, 0, [key(0, 1)]));
    node.run_for(1_000);
    assert_eq!((node.stored(&key(0, 0)), node.stored(&key(0, 1))), (None, Some("1".into())));
}

#[test]
fn the_memory_of_leases_is_bounded() {
    let limits = ServerLimits { leases_bytes_max: 2_000, ..ServerLimits::default() };
    let mut node = Node::with(limits);
    let replies = Vec::from_iter((0..5).map(|nonce| node.call(acquire(nonce, 99_000, true))));
    assert_eq!(replies[4], Reply::Refused(Refusal::TooManyLeases { bytes_max: 2_000 }));
    node.call(command(1, LeaseAction::Revoke));
    assert!(state(node.call(acquire(5, 99_000, true))).is_some());
}
