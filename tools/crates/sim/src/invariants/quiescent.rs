//! Liveness: once the cluster has healed and the clients have stopped, nothing is left half done.
//!
//! There is no intent, transaction record, revoked lease or garbage. No key, field or lease is past
//! its deadline, no key belongs to a lease that does not exist, and nobody waits for a free lock.
//! No server is a learner, or has data of a key set of which it is not a member. No primary has a
//! reservation or an upload.

use tandem_protocol::message::LeaseState;
use tandem_protocol::row::Expiration;
use tandem_protocol::space::DataSize;
use tandem_protocol::types::{Configuration, Expiry, Key, KeySet, ServerId};
use tandem_replication::replica::Replica;

use crate::oracle::GroundTruth;
use crate::world::World;

pub const NAME: &str = "quiescent";

/// What the cluster has yet to clean up; none if there is nothing.
#[must_use]
pub fn obstacle(world: &World) -> Option<String> {
    world.truth.configurations.iter().find_map(|(&set, configuration)| {
        if let Some(server) = abandoned_copy(world, set, configuration) {
            return Some(format!("{server} still has a copy of {set}, but is not a member"));
        }
        let Some(now) = world.ttl_clock(configuration.primary.server) else {
            return Some(format!("the primary of {set} has no TTL clock"));
        };
        let primary =
            world.running(configuration.primary.server).and_then(|it| it.worker.replica(set));
        if let Some(bytes @ 1..) = primary.map(Replica::large_transaction_bytes) {
            return Some(format!(
                "{set} still has {bytes} bytes of reservations, uploads or parts"
            ));
        }
        leftover(set, now, &world.truth).map(|it| format!("{set} still has {it} at {now:?}"))
    })
}

fn abandoned_copy(world: &World, set: KeySet, configuration: &Configuration) -> Option<ServerId> {
    let is_outside = |id: &ServerId| configuration.members().all(|it| it.server != *id);
    world.servers.keys().copied().filter(is_outside).find(|&id| {
        world.running(id).is_some_and(|running| {
            running.worker.replica(set).is_some_and(|it| it.is_learner())
                || running.engine.set_stats(set) != DataSize::default()
        })
    })
}

fn leftover(set: KeySet, now: Expiry, truth: &GroundTruth) -> Option<String> {
    let state = truth.state(set);
    let intent = state.intents.values().next().map(|it| format!("{it:?}"));
    let record = || state.records.iter().next().map(|it| format!("the record {it:?}"));
    let lease = || {
        let mut leases = state.leases.iter();
        let found = leases.find(|(_, it)| match it.state {
            LeaseState::Revoked => true,
            LeaseState::Waiting { .. } => it.deadline <= now || !state.keys.contains_key(&it.key),
            LeaseState::Held { .. } => it.deadline <= now,
        });
        found.map(|it| format!("the lease {it:?}"))
    };
    let key = || {
        let found = state.keys.iter().find(|(_, it)| match it.expiration {
            Expiration::Never => false,
            Expiration::At(deadline) => deadline <= now,
            Expiration::WithLease(lease) => !truth.state(lease.set).is_live(lease.nonce),
        });
        found.map(|it| format!("the key {it:?}"))
    };
    let field = || {
        let is_due = |key: &&Key| state.field_deadlines(key).values().any(|it| *it <= now);
        state.keys.keys().find(is_due).map(|key| format!("a field of {key:?}"))
    };
    let garbage = || state.garbage.iter().next().map(|it| format!("the garbage {it:?}"));
    intent.or_else(record).or_else(lease).or_else(key).or_else(field).or_else(garbage)
}

#[cfg(test)]
mod tests {
    //! Goal: an intent, a record, an expired key and an orphaned key are found.
    //! Method: a key set with one such row.

    use tandem_protocol::row::LeaseId;

    use super::super::locks_hold::LocksHold;
    use super::super::tests::*;
    use super::*;

    #[test]
    fn each_leftover_is_found() {
        let is_left = |rows: Vec<_>| {
            let mut history = History::<LocksHold>::new();
            assert_eq!(history.commit(0, &rows), Ok(()));
            leftover(KeySet(0), CLOCK, &history.truth).is_some()
        };
        assert!(!is_left(expiring("a", Expiration::At(Expiry(CLOCK.0 + 1)))));
        assert!(is_left(expiring("a", Expiration::At(CLOCK))));
        assert!(is_left(expiring(
            "a",
            Expiration::WithLease(LeaseId { set: KeySet(1), nonce: 1 })
        )));
        assert!(is_left(vec![intent(1, "a")]) && is_left(vec![record(1)]));
    }
}
