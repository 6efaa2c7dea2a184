//! Goal: a key does not outlive a lease whose record has forgotten the key's key set, as a record
//! that is recovered from an old replica can (rule 45).
//! Method: a key is attached without telling the lease, and a new loss epoch starts the search for
//! orphaned keys while the lease is still held.

use tandem_protocol::message::{Command, LeaseAction, LeaseCommand, LeaseKind, Step, StepAction};
use tandem_protocol::row::LeaseId;
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, LossEpoch};
use tandem_sim::WorldSettings;
use tandem_sim::clients::collections::standalone;
use tandem_sim::clients::workload::key_in;
use tandem_sim::faults::Fault;

use crate::world::{Scripted, start_healthy};

#[test]
fn a_key_is_deleted_although_its_lease_does_not_list_it() {
    let mut world = start_healthy(WorldSettings::quiet(3, 2, 2));
    // The invariants reject this state, unless data was lost.
    world.is_checked = false;
    let client = world.add_client(None, None);
    let (set, lease) = (KeySet(0), LeaseId { set: KeySet(1), nonce: 7 });
    let (kind, value) = (LeaseKind::Named, "holder".into());
    let action = LeaseAction::Acquire { kind, value, ttl_ms: 5_000, waits: false };
    let acquire = LeaseCommand { key: key_in(lease.set, 2, "lease"), nonce: lease.nonce, action };
    let action = StepAction::PutWithLease { value: "x".into(), lease };
    let steps = vec![Step { key: key_in(set, 2, "a"), action }];
    world.call(client, Command::Lease(Box::new(acquire)));
    world.call(client, standalone(steps));

    // The operator repeats the request until it has taken effect.
    let is_raised = (0..20).any(|_| {
        world.inject(Fault::Raise(LossEpoch(1)));
        world.run_until(Span::from_millis(50), |it| it.truth.loss_epoch(set) == LossEpoch(1))
    });
    assert!(is_raised);
    world.run(Span::from_millis(2_000));
    assert!(world.truth.state(lease.set).holds(lease.nonce));
    assert_eq!(world.truth.state(set).keys.len(), 1, "the key lives as long as its lease");

    world.until("the deletion of the key", |world| world.truth.state(set).keys.is_empty());
}
