//! Goal: an idle cluster does almost no work, responds immediately, and still repairs failures.
//! Method: count steps and measure virtual time in simulated worlds without random faults.

use tandem_protocol::message::{Command, Reply};
use tandem_protocol::time::Span;
use tandem_protocol::timing::{DRIFT_PPM, Timing};
use tandem_protocol::types::{Configuration, ServerId};
use tandem_session::session::SessionCallOutcome;
use tandem_session::watch::{WatchScope, WatchStart};
use tandem_sim::clients::watchers::Consumer;
use tandem_sim::invariants::{calm, healed};
use tandem_sim::trace::Trace;
use tandem_sim::world::clock::Rates;
use tandem_sim::{Node, World, WorldSettings};

const SECOND: Span = Span::from_millis(1_000);
const LONG: Span = Span::from_millis(20_000);
const FIRST: Node = Node::Server(ServerId(1));

fn is_idle(world: &World) -> bool {
    (1..=3).all(|id| world.running(ServerId(id)).is_some_and(|it| it.worker.is_idle()))
}

fn running_world(idle_after: Option<Span>) -> World {
    let settings = WorldSettings { idle_after, ..WorldSettings::quiet(3, 2, 6) };
    let mut world = World::new(settings, 1, Trace::default());
    world.start_all();
    world.run(LONG);
    world
}

fn idle_world() -> World {
    let world = running_world(Some(SECOND));
    assert!(is_idle(&world));
    world
}

/// A world in which every key set has a waiting watch.
fn watched_world(idle_after: Option<Span>) -> World {
    let mut world = running_world(idle_after);
    let consumer = Consumer { pause_max: Span::ZERO, resume_ppm: 0, timeout: LONG.scaled(4, 1) };
    world.add_watcher(WatchScope::Prefix("".into()), WatchStart::Now, consumer);
    world.run(LONG);
    world
}

/// The number of steps that `world` takes during `work`.
fn steps(mut world: World, work: impl Fn(&mut World)) -> u64 {
    let (before, steps) = (configurations(&world), world.trace.steps());
    work(&mut world);
    assert_eq!(configurations(&world), before);
    world.trace.steps() - steps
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
fn clock_drift_causes_no_failover_in_an_idle_cluster() {
    for seed in 1..=8 {
        let (idle_after, rates) = (Some(SECOND), Rates::Extreme(DRIFT_PPM));
        let mut settings = WorldSettings { idle_after, rates, ..WorldSettings::quiet(3, 2, 6) };
        let [heartbeat, lease, grace] = [20, 60, 80].map(Span::from_millis);
        settings.timing = Timing::new(heartbeat, lease, grace);
        let mut world = World::new(settings, seed, Trace::default());
        world.start_all();
        world.run(SECOND);
        let epochs = calm::epochs(&world.truth);
        world.run(LONG);
        assert!(is_idle(&world));
        assert_eq!(calm::epochs(&world.truth), epochs, "seed {seed}");
    }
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

#[test]
fn a_watched_cluster_takes_about_half_the_steps_of_an_active_one() {
    let wait = |world: &mut World| world.run(LONG.scaled(6, 1));
    let [active, watched] = [None, Some(SECOND)].map(|it| steps(watched_world(it), wait));
    assert!(watched * 5 < active * 3, "{watched} steps instead of {active}");
}

#[test]
fn a_cluster_is_idle_between_occasional_reads() {
    let mut world = running_world(Some(SECOND.scaled(5, 1)));
    let before = configurations(&world);
    for _ in 0..20 {
        let answer = execute(&mut world, Command::Get { key: "k".into() });
        assert!(matches!(answer, Reply::Absent { .. }), "{answer:?}");
        assert!(!is_idle(&world) && world.run_until(Span::from_millis(500), is_idle));
        world.run(Span::from_millis(400));
    }
    assert_eq!(configurations(&world), before);
}

#[test]
fn short_idle_periods_do_not_lengthen_the_longest_write_of_a_failover() {
    let write_all = |world: &mut World, client| {
        let start = world.now();
        let put = |it| Command::Put { key: format!("k{it}").into(), value: "v".into() };
        let writes: Vec<_> = (0..30).map(|it| world.submit(client, put(it), LONG)).collect();
        assert!(world.run_until(LONG, |world| {
            let outcomes = &world.clients[&client].running.outcomes;
            writes.iter().all(|it| matches!(outcomes.get(it), Some(SessionCallOutcome::Done(_))))
        }));
        world.now().since(start)
    };
    let latency = |idle_after, run: u64| {
        let mut world = watched_world(idle_after);
        let client = world.add_client(None, None);
        // Connects the client, so that its reconnect backoff is not measured.
        write_all(&mut world, client);
        world.run(SECOND + SECOND.scaled(run, 10));
        world.kill(FIRST);
        world.run(Span::from_millis(run * 30));
        write_all(&mut world, client)
    };
    let worst = |idle_after| (0..10).map(|it| latency(idle_after, it)).max().expect("ten runs");
    let (active, idle) = (worst(None), worst(Some(SECOND)));
    // The phase of the heartbeats differs.
    assert!(idle <= active + Span::from_millis(50), "{idle:?} instead of {active:?}");
}

#[test]
fn a_partition_between_servers_is_detected_between_short_idle_periods() {
    let mut world = watched_world(Some(SECOND));
    let before = configurations(&world);
    assert!(world.run_until(LONG, is_idle));
    for other in [2, 3].map(|id| Node::Server(ServerId(id))) {
        world.cut(FIRST, other);
        world.cut(other, FIRST);
    }
    assert!(world.run_until(Span::from_millis(2_000), |world| configurations(world) != before));
}
