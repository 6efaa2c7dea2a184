//! Goal: an idle cluster does almost no work, responds immediately, and still repairs failures.
//! Method: count steps and measure virtual time in simulated worlds without random faults.

use tandem_protocol::message::{Command, Reply};
use tandem_protocol::session::SessionCallOutcome;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, ServerId};
use tandem_sim::invariants::healed;
use tandem_sim::trace::Trace;
use tandem_sim::{Node, World, WorldSettings};

const SECOND: Span = Span::from_millis(1_000);
const LONG: Span = Span::from_millis(20_000);
const FIRST: Node = Node::Server(ServerId(1));

fn is_idle(world: &World) -> bool {
    (1..=3).all(|id| world.running(ServerId(id)).is_some_and(|it| it.worker.is_idle()))
}

fn idle_world() -> World {
    let settings = WorldSettings { idle_after: Some(SECOND), ..WorldSettings::quiet(3, 2, 6) };
    let mut world = World::new(settings, 1, Trace::default());
    world.start_all();
    world.run(LONG);
    assert!(is_idle(&world));
    world
}

fn configurations(world: &World) -> Vec<Configuration> {
    world.meta.disk.sets().filter_map(|row| row.configuration.clone()).collect()
}

/// Runs an operation from a new client. The response must arrive before any timer fires.
fn execute(world: &mut World, operation: Command) -> Reply {
    let client = world.add_client(None, None);
    let operation = world.submit(client, operation, LONG);
    world.run(Span::from_millis(10));
    match world.clients[&client].running.outcomes.get(&operation) {
        Some(SessionCallOutcome::Done(answer)) => answer.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_idle_cluster_takes_few_steps_and_responds_immediately() {
    let mut world = idle_world();
    let (before, steps) = (configurations(&world), world.trace.steps());
    world.run(LONG);
    let steps = world.trace.steps() - steps;
    assert!(steps < 20 * 20, "{steps} steps in 20 s");
    let answer = execute(&mut world, Command::Get { key: "k".into() });
    assert!(matches!(answer, Reply::Absent { .. }), "{answer:?}");
    assert!(!is_idle(&world) && world.run_until(LONG, is_idle));
    assert_eq!(configurations(&world), before);
}

#[test]
fn a_key_expires_in_an_idle_cluster() {
    let mut world = idle_world();
    execute(&mut world, Command::PutWithTtl { key: "k".into(), value: "v".into(), ttl_ms: 9_000 });
    world.run(Span::from_millis(6_000));
    assert!(is_idle(&world));
    world.run(Span::from_millis(3_100));
    let servers = (1..=3).filter_map(|id| world.running(ServerId(id)));
    let ops = servers.flat_map(|it| it.worker.replicas()).map(|it| it.log().committed().0);
    assert_eq!(ops.max(), Some(2), "the put and its delete");
}

#[test]
fn the_death_of_an_idle_server_is_repaired() {
    for tenths in 0..10 {
        let mut world = idle_world();
        world.run(SECOND.scaled(tenths, 10));
        world.kill(FIRST);
        let is_served = |world: &World| healed::unavailable(world).is_none();
        assert!(world.run_until(Span::from_millis(1_400), is_served), "at {tenths}");
    }
}

#[test]
fn an_idle_primary_keeps_its_role_without_the_metaserver() {
    let mut world = idle_world();
    let before = configurations(&world);
    world.cut(FIRST, Node::Meta);
    world.cut(Node::Meta, FIRST);
    world.run(Span::from_millis(2_000));
    assert_eq!(configurations(&world), before);
}

#[test]
fn lost_and_reordered_heartbeats_cause_no_failover() {
    let mut world = idle_world();
    let before = configurations(&world);
    let network = &mut world.network.settings;
    (network.drop_ppm, network.duplicate_ppm) = (20_000, 200_000);
    network.delay_max = Span::from_millis(10);
    world.run(LONG.scaled(30, 1));
    assert_eq!(configurations(&world), before);
}
