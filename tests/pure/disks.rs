//! Goal: outdated disks, damaged logs and power cuts lose no acknowledged write.
//! Method: two durable servers. The simulator's invariants check each step.

use tandem_protocol::message::Command;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Member, Op, Value};
use tandem_session::session::SessionCallOutcome;
use tandem_sim::clients::workload::keys_for;
use tandem_sim::faults::Fault;
use tandem_sim::storage::server_disk::ServerDisk;
use tandem_sim::{Node, World, WorldSettings};

use crate::world::{Scripted, node, start_cluster};

/// Two durable servers with one key set of two replicas.
fn pair() -> World {
    start_cluster(WorldSettings { durable: true, ..WorldSettings::quiet(2, 2, 1) })
}

/// Both servers were down, and the first one to return has last night's disk.
#[test]
fn an_old_disk_that_returns_first_does_not_serve() {
    let mut world = pair();
    world.put("old");
    let first = world.configuration().primary.server;
    world.inject(Fault::TakeImage(first));
    // A disk's age grows once a second, and only while the disk is written to.
    for value in ["a", "b", "c"] {
        world.put(value);
        world.run(Span::from_millis(1_200));
    }
    // The metaserver persists ages within 5 s.
    world.run(Span::from_millis(5_000));
    world.inject(Fault::Power);
    world.put_back(first);
    world.start(Node::Meta);
    world.start(Node::Server(first));
    world.run(Span::from_millis(12_000));
    world.assert_sound();
}

/// Both servers were down, and the first one to return has a log that lost an acknowledged write.
#[test]
fn a_damaged_log_that_returns_first_does_not_serve() {
    let mut world = pair();
    world.put("old");
    let before = world.configuration();
    let (first, second) = (before.primary.server, before.secondaries[0].server);
    world.inject(Fault::TakeImage(first));
    world.put("new");
    world.inject(Fault::Power);
    world.damage_log(first);
    world.start(Node::Meta);
    world.start(Node::Server(first));
    world.run(Span::from_millis(12_000));
    world.assert_sound();
    world.start(Node::Server(second));
    world.until("the resync", World::is_fully_replicated);
    world.assert_sound();
}

/// The power fails when some writes are on both disks, so they may have been acknowledged. The next
/// primary sends them again, in one message each. No crash may remove one of them from a disk.
#[test]
fn a_resent_window_never_shortens_a_log() {
    let mut settings = WorldSettings { durable: true, ..WorldSettings::quiet(2, 2, 1) };
    settings.limits.prepare_bytes_max = 64;
    let mut world = start_cluster(settings);
    let client = world.add_client(None, None);
    for key in keys_for(1, 8) {
        let put = Command::Put { key, value: Value::from(vec![1; 64]) };
        world.submit(client, put, Span::from_millis(10_000));
    }
    let is_logged = |world: &World| {
        disks(world).flat_map(ServerDisk::replicas).filter(|it| it.log.len() > 1).count() == 2
    };
    world.until("two uncommitted writes on both disks", is_logged);
    let members: Vec<Member> = world.configuration().members().collect();
    world.inject(Fault::Power);

    let replicated = disks(&world).map(shortest_log).min().expect("there are no disks");
    world.start(Node::Meta);
    members.into_iter().for_each(|it| world.start(node(it)));
    let has_dropped = |world: &World| disks(world).any(|it| shortest_log(it) < replicated);
    let has_dropped = world.run_until(Span::from_millis(10_000), has_dropped);
    assert!(!has_dropped, "a crash would drop a replicated write from a disk");
    world.assert_sound();
}

fn disks(world: &World) -> impl Iterator<Item = &ServerDisk> {
    world.servers.values().filter_map(|it| it.server_disk.as_ref())
}

/// The earliest op at which the log on `disk` can end after a crash.
fn shortest_log(disk: &ServerDisk) -> Op {
    let mut disk = disk.clone();
    let ends = (0..=disk.written()).filter_map(|surviving| {
        disk.sync(surviving);
        disk.replicas().map(|it| it.log.last().map_or(it.applied, |last| last.0)).min()
    });
    ends.min().unwrap_or_default()
}

/// The successor must not wait for the stalled disk for a second timeout (rule 16).
#[test]
fn a_stalled_disk_of_the_primary_pauses_writes_for_one_timeout() {
    let mut world = pair();
    world.put("before");
    let stalled = world.configuration().primary;
    world.inject(Fault::Stall(stalled.server, Span::from_millis(10_000)));
    let client = world.add_client(None, None);
    let put = Command::Put { key: keys_for(1, 1).remove(0), value: "during".into() };
    let put = world.submit(client, put, Span::from_millis(3_000));
    let outcome = world.complete(client, put);
    assert!(matches!(outcome, SessionCallOutcome::Done(_)), "{outcome:?}");
    assert!(world.configuration().members().all(|it| it != stalled));
    world.until_copies(2);
    world.assert_sound();
}
