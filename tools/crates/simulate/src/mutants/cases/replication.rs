//! Cases of `min_write_copies`.

use std::num::NonZeroU16;

use tandem_protocol::message::{Command, ReplicationChange};
use tandem_protocol::time::Span;
use tandem_sim::faults::Fault;
use tandem_sim::trace::Trace;
use tandem_sim::{Node, World, WorldSettings};

use super::disks::{put, verdict};
use super::ensure;
use super::metaserver::{SET, configuration, current_configuration, node, start_cluster, until};

/// The secondary is removed at the floor of 2, which is then lowered. The primary accepts a write
/// alone, and is lost.
pub fn floor_lowered_after_a_removal() -> Result<(), String> {
    let quiet = WorldSettings::quiet(2, 2, 1);
    let mut world = World::new(WorldSettings { min_write_copies: 2, ..quiet }, 1, Trace::default());
    world.use_cluster_settings();
    world.start_all();
    until(&mut world, "the key set", |world| configuration(world).is_some())?;
    put(&mut world, "on both replicas")?;
    let pair = current_configuration(&world)?;
    world.inject(Fault::CutBoth(node(pair.primary), node(pair.secondaries[0])));
    until(&mut world, "the removal", |it| configuration(it).is_some_and(|it| it.copies() == 1))?;
    world.inject(Fault::Replication(ReplicationChange::MinWriteCopies(NonZeroU16::MIN)));
    put(&mut world, "on one replica")?;
    world.inject(Fault::Fence(current_configuration(&world)?.primary));
    world.run(Span::from_millis(10_000));
    verdict(&world)
}

/// The primary restarts with an entry above its commit cap.
pub fn restart_after_a_removal() -> Result<(), String> {
    write_during_a_removal(|world, primary| {
        world.run(Span::from_millis(100));
        world.kill(primary);
        world.start(primary);
    })
}

/// The primary resigns with an entry above its commit cap, before it learns of the removal.
pub fn resignation_during_a_removal() -> Result<(), String> {
    write_during_a_removal(|world, primary| {
        world.cut(Node::Meta, primary);
        world.run(Span::from_millis(50));
        world.kill(Node::Meta);
        world.run(world.settings.timing.resign.scaled(3, 2));
        world.mend(Node::Meta, primary);
        world.start(Node::Meta);
    })
}

/// At the floor of 2, the primary prepares a write just after it has confirmed the removal of its
/// secondary. It reopens after `interrupt`, which commits the write, and is then lost.
fn write_during_a_removal(interrupt: impl FnOnce(&mut World, Node)) -> Result<(), String> {
    let (quiet, disk_time) = (WorldSettings::quiet(2, 2, 1), Span::from_millis(20));
    let (disk_min, disk_max) = (disk_time, disk_time);
    let mut world = start_cluster(WorldSettings {
        min_write_copies: 2,
        durable: true,
        disk_min,
        disk_max,
        ..quiet
    })?;
    let (client, timeout) = (world.add_client(None, None), Span::from_millis(20_000));
    let completed = |world: &World| world.clients[&client].running.outcomes.len();
    world.submit(client, Command::Put { key: "a".into(), value: "x".into() }, timeout);
    until(&mut world, "the first write", |world| completed(world) == 1)?;
    let pair = current_configuration(&world)?;
    world.inject(Fault::CutBoth(node(pair.primary), node(pair.secondaries[0])));
    world.milestones.clear();
    until(&mut world, "the decision to remove", |world| {
        world.milestones.iter().any(|it| it.name == "persisting")
    })?;
    world.submit(client, Command::Put { key: "a".into(), value: "y".into() }, timeout);
    world.run(Span::from_millis(5));
    interrupt(&mut world, node(pair.primary));
    until(&mut world, "the second write", |world| completed(world) == 2)?;
    ensure(world.truth.committed[&SET].len() > 1, "the second write was not prepared in time")?;
    let sole = current_configuration(&world)?;
    world.inject(Fault::Fence(sole.primary));
    world.run(Span::from_millis(10_000));
    verdict(&world)?;
    ensure(current_configuration(&world)?.epoch == sole.epoch, "the ex-member lacks a write")
}
