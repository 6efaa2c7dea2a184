//! Cases with outdated or copied disks, and with an outdated state of the metaserver.

use std::net::{Ipv4Addr, SocketAddr};

use tandem_metaserver::effect::MetaInput;
use tandem_protocol::Machine;
use tandem_protocol::message::{Command, DiskIdentity, LogEnd, Registration, ToMeta};
use tandem_protocol::time::Span;
use tandem_protocol::types::{
    DiskGeneration, Epoch, Incarnation, Key, LinkId, Member, Op, ServerId, StateDirectoryId, Value,
    WorkerId,
};
use tandem_sim::clients::workload::keys_for;
use tandem_sim::faults::Fault;
use tandem_sim::storage::server_disk::ServerDisk;
use tandem_sim::{Node, World, WorldSettings};

use super::ensure;
use super::metaserver::{SET, current_configuration, node, quiet, start_cluster, until};

/// Two durable servers with one key set of two replicas.
fn pair() -> Result<World, String> {
    start_cluster(WorldSettings { durable: true, ..WorldSettings::quiet(2, 2, 1) })
}

pub(super) fn put(world: &mut World, value: &str) -> Result<(), String> {
    let client = world.add_client(None, None);
    let key: Key = keys_for(1, 1).remove(0);
    let value = Value::copy_from_slice(value.as_bytes());
    world.submit(client, Command::Put { key, value }, Span::from_millis(10_000));
    until(world, "the write", |world| world.clients[&client].running.outcomes.len() == 1)
}

pub(super) fn verdict(world: &World) -> Result<(), String> {
    world.violation.as_ref().map_or(Ok(()), |it| Err(it.message.clone()))
}

/// Both servers were down, and the first one to return has last night's disk.
pub fn old_disk_alone() -> Result<(), String> {
    let mut world = pair()?;
    put(&mut world, "old")?;
    let first = current_configuration(&world)?.primary.server;
    world.inject(Fault::TakeImage(first));
    // A disk's age grows once a second, and only while the disk is written to.
    for value in ["a", "b", "c"] {
        put(&mut world, value)?;
        world.run(Span::from_millis(1_200));
    }
    // The metaserver persists ages within 5 s.
    world.run(Span::from_millis(5_000));
    world.inject(Fault::Power);
    world.put_back(first);
    world.start(Node::Meta);
    world.start(Node::Server(first));
    world.run(Span::from_millis(12_000));
    verdict(&world)
}

/// Both servers were down, and the first one to return has a log that lost an acknowledged write.
pub fn damaged_log_alone() -> Result<(), String> {
    let mut world = pair()?;
    put(&mut world, "old")?;
    let before = current_configuration(&world)?;
    let (first, second) = (before.primary.server, before.secondaries[0].server);
    world.inject(Fault::TakeImage(first));
    put(&mut world, "new")?;
    world.inject(Fault::Power);
    world.damage_log(first);
    world.start(Node::Meta);
    world.start(Node::Server(first));
    world.run(Span::from_millis(12_000));
    verdict(&world)?;
    world.start(Node::Server(second));
    until(&mut world, "the resync", World::is_fully_replicated)?;
    verdict(&world)
}

/// Passes the registration of a process of `server` to the metaserver, without simulating the
/// process.
fn enroll(
    world: &mut World,
    server: ServerId,
    inherits: Incarnation,
    directory_id: u8,
    op: u64,
) -> Result<(), String> {
    let link = LinkId(1 << 40 | u64::from(server.0) << 8 | u64::from(directory_id));
    let now = world.meta.host.clock.read(world.now());
    let meta = world.meta.running.as_mut().ok_or("the metaserver is down")?;
    let member = Member { server, incarnation: Incarnation(0) };
    let up = MetaInput::ServerUp { link, member, worker: WorkerId(0) };
    meta.machine.handle(now, up, &mut Vec::new());
    let registration = Registration {
        server,
        workers: vec![SocketAddr::from((Ipv4Addr::LOCALHOST, 9_000))],
        cluster: None,
        highest_epoch: Epoch(1),
        inherits: Some(inherits),
        process: 77,
    };
    let disk = DiskIdentity {
        directory_id: StateDirectoryId([directory_id; 16]),
        generation: DiskGeneration(1 << 40),
    };
    let logs = vec![LogEnd { set: SET, epoch: Epoch(1), op: Op(op) }];
    let message = ToMeta::RegisterWithDisk { registration, disk, logs };
    meta.machine.handle(now, MetaInput::FromServer { link, message }, &mut Vec::new());
    Ok(())
}

/// A server's machine was cloned, and both machines start.
pub fn a_clone_registers() -> Result<(), String> {
    let mut world = pair()?;
    let before = current_configuration(&world)?;
    let Member { server, incarnation } = before.primary;
    enroll(&mut world, server, incarnation, 9, 0)?;
    let decided = world.meta.running.as_ref().and_then(|it| it.machine.decided(SET).cloned());
    ensure(decided == Some(before), "a copy of its disk took a living server's place")
}

/// Both servers return after a power cut; the former primary's disk lacks the last writes.
pub fn the_shorter_log_was_primary() -> Result<(), String> {
    let mut world = pair()?;
    let before = current_configuration(&world)?;
    let (first, second) = (before.primary, before.secondaries[0]);
    world.kill(node(first));
    world.kill(node(second));
    // Simulated servers have the directory identity 0.
    enroll(&mut world, first.server, first.incarnation, 0, 7)?;
    enroll(&mut world, second.server, second.incarnation, 0, 9)?;
    let decided = world.meta.running.as_ref().and_then(|it| it.machine.decided(SET).cloned());
    let leader = decided.map(|it| it.primary.server);
    ensure(leader == Some(second.server), "the primary lacks what its secondary has")
}

/// The power fails when some writes are on both disks, so they may have been acknowledged. The next
/// primary sends them again, in one message each. No crash may remove one of them from a disk.
pub fn the_window_is_sent_again() -> Result<(), String> {
    let mut settings = WorldSettings { durable: true, ..WorldSettings::quiet(2, 2, 1) };
    settings.limits.prepare_bytes_max = 64;
    let mut world = start_cluster(settings)?;
    let client = world.add_client(None, None);
    for key in keys_for(1, 8) {
        let put = Command::Put { key, value: Value::from(vec![1; 64]) };
        world.submit(client, put, Span::from_millis(10_000));
    }
    let is_logged = |world: &World| {
        disks(world).flat_map(ServerDisk::replicas).filter(|it| it.log.len() > 1).count() == 2
    };
    until(&mut world, "two uncommitted writes on both disks", is_logged)?;
    let members: Vec<Member> = current_configuration(&world)?.members().collect();
    world.inject(Fault::Power);

    let replicated = disks(&world).map(shortest_log).min().ok_or("there are no disks")?;
    world.start(Node::Meta);
    members.into_iter().for_each(|it| world.start(node(it)));
    let has_dropped = |world: &World| disks(world).any(|it| shortest_log(it) < replicated);
    let has_dropped = world.run_until(Span::from_millis(10_000), has_dropped);
    ensure(!has_dropped, "a crash would drop a replicated write from a disk")?;
    verdict(&world)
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

/// The metaserver starts from a backup of its state that lacks the last changes. The server that
/// could bring it up to date is down.
pub fn old_state() -> Result<(), String> {
    let mut settings = WorldSettings { durable: true, ..quiet() };
    // Servers find a restarted metaserver before it decides anything.
    settings.network.idle = Span::from_millis(200);
    settings.network.reconnect_max = Span::from_millis(50);
    let mut world = start_cluster(settings)?;
    let copy = world.meta.disk.clone();
    let secondary = current_configuration(&world)?.secondaries[0];
    world.kill(node(secondary));
    let epoch = current_configuration(&world)?.epoch;
    until(&mut world, "the removal", |world| {
        world.meta.disk.set(SET).and_then(|it| it.configuration.as_ref()).map(|it| it.epoch)
            > Some(epoch)
    })?;
    world.run(Span::from_millis(200));
    world.kill(Node::Meta);
    world.meta.disk = copy;
    world.start(Node::Meta);
    world.run(Span::from_millis(5_000));
    let after = current_configuration(&world)?.epoch;
    ensure(after == epoch, "a metaserver changed what it had decided before")
}
