//! Goal: a prepare at the limit of intents cannot block its worker, and a key
//! whose expiry has waited for an intent does not expire early.
//! Method: one worker without leases, and a quiet world whose TTL clock is moved back.

use tandem_protocol::Machine;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    BatchRole, Command, Outcome, Reply, Request, Step, TransactionId, TransactionNonce,
};
use tandem_protocol::time::Span;
use tandem_protocol::timing::Timing;
use tandem_protocol::ttl_clock::TtlClock;
use tandem_protocol::types::{KeySet, Origin, RequestNumber, Revision, SessionId};
use tandem_replication::effect::WorkerInput;
use tandem_replication::worker::harness::{WorkerHarness, configuration, settings};
use tandem_sim::WorldSettings;
use tandem_sim::clients::workload::key_in;

use crate::primary::{batch, in_role, put};
use crate::world::{Scripted, start_healthy};

/// A prepare in the first of two key sets.
fn prepare(step: Step) -> Command {
    let start = Revision::default();
    let id = TransactionId { nonce: TransactionNonce(1), record_set: KeySet(1), start };
    let role = BatchRole::Prepare { id, may_wait: true, timeout_ms: 500 };
    in_role(batch([step]), role)
}

#[test]
fn a_prepare_at_the_limit_of_intents_conflicts_without_a_lease() {
    let limits = ServerLimits { intents_max: 0, ..ServerLimits::default() };
    let mut harness = WorkerHarness::of(settings(limits, 2));
    harness.learn(configuration(1, 1, &[2]), &[]);
    harness.up(2, 10);
    harness.settle();
    harness.peer(10, harness.ack(1, 0));
    assert!(harness.is_open());
    harness.now += Timing::default().lease;

    let command = prepare(put(&key_in(KeySet(0), 2, "a"), "x"));
    let (number, base) = (RequestNumber(1), Revision::default());
    let origin = Origin { session: SessionId(1), number, answered_below: number, base };
    let request = harness.send(Request { origin: Some(origin), ..Request::new(command) });
    let reply = harness.answer(request);
    assert!(
        matches!(reply, Some(Reply::Executed { outcome: Outcome::LockConflict, .. })),
        "{reply:?}"
    );
}

#[test]
fn a_locked_key_does_not_expire_early_after_the_clock_has_moved_back() {
    let mut world = start_healthy(WorldSettings::quiet(3, 2, 2));
    let (client, set) = (world.add_client(None, None), KeySet(0));
    let key = key_in(set, 2, "a");
    let put = Command::PutWithTtl { key: key.clone(), value: "x".into(), ttl_ms: 100 };
    world.call(client, put);
    world.call(client, prepare(Step::get(key)));
    world.run(Span::from_millis(200));
    assert_eq!(world.truth.state(set).intents.len(), 1, "the expiry waits for the shared lock");

    let (now, primary) = (world.now(), world.truth.configurations[&set].primary.server);
    let node = world.servers.get_mut(&primary).expect("the primary has a node");
    let (now, worker) =
        (node.host.clock.read(now), &mut node.running.as_mut().expect("it runs").worker);
    let ahead_ms = worker.ttl_time(now).expect("it has a clock").0 - now.0 / 1_000_000;
    let earlier = TtlClock::from_wall_clock(ahead_ms - 2_000);
    worker.handle(now, WorkerInput::InheritClock(earlier), &mut Vec::new());

    world.until("the expiry", |world| world.truth.state(set).keys.is_empty());
    world.assert_sound();
}
