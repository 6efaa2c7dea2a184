//! Goal: a former member is promoted only if it has every write, whatever `min_write_copies` is.
//! Method: two servers whose link is cut. The simulator's invariants check each step.

use std::num::NonZeroU16;

use tandem_protocol::message::{Command, ReplicationChange};
use tandem_protocol::time::Span;
use tandem_sim::faults::Fault;
use tandem_sim::trace::Trace;
use tandem_sim::{Node, World, WorldSettings};

use crate::world::{SET, Scripted, node, start_cluster};

/// The secondary is removed at the floor of 2, which is then lowered. The primary accepts a write
/// alone, and is lost.
#[test]
fn a_former_member_is_not_promoted_after_the_floor_is_lowered() {
    let quiet = WorldSettings::quiet(2, 2, 1);
    let mut world = World::new(WorldSettings { min_write_copies: 2, ..quiet }, 1, Trace::default());
    world.use_cluster_settings();
    world.start_all();
    world.until("the key set", |world| world.stored_configuration().is_some());
    world.put("on both replicas");
    let pair = world.configuration();
    world.inject(Fault::CutBoth(node(pair.primary), node(pair.secondaries[0])));
    world.until_copies(1);
    world.inject(Fault::Replication(ReplicationChange::MinWriteCopies(NonZeroU16::MIN)));
    world.put("on one replica");
    world.inject(Fault::Fence(world.configuration().primary));
    world.run(Span::from_millis(10_000));
    world.assert_sound();
}

/// The primary restarts with an entry above its commit cap.
#[test]
fn a_former_member_is_not_promoted_after_a_restart() {
    write_during_a_removal(|world, primary| {
        world.run(Span::from_millis(100));
        world.kill(primary);
        world.start(primary);
    })
}

/// The primary resigns with an entry above its commit cap, before it learns of the removal.
#[test]
fn a_former_member_is_not_promoted_after_a_resignation() {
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
fn write_during_a_removal(interrupt: impl FnOnce(&mut World, Node)) {
    let (quiet, disk_time) = (WorldSettings::quiet(2, 2, 1), Span::from_millis(20));
    let (disk_min, disk_max) = (disk_time, disk_time);
    let mut world = start_cluster(WorldSettings {
        min_write_copies: 2,
        durable: true,
        disk_min,
        disk_max,
        ..quiet
    });
    let (client, timeout) = (world.add_client(None, None), Span::from_millis(20_000));
    let completed = |world: &World| world.outcomes(client).len();
    world.submit(client, Command::Put { key: "a".into(), value: "x".into() }, timeout);
    world.until("the first write", |world| completed(world) == 1);
    let pair = world.configuration();
    world.inject(Fault::CutBoth(node(pair.primary), node(pair.secondaries[0])));
    world.milestones.clear();
    world.until("the decision to remove", |world| {
        world.milestones.iter().any(|it| it.name == "persisting")
    });
    world.submit(client, Command::Put { key: "a".into(), value: "y".into() }, timeout);
    world.run(Span::from_millis(5));
    interrupt(&mut world, node(pair.primary));
    world.until("the second write", |world| completed(world) == 2);
    assert!(world.truth.committed[&SET].len() > 1, "the second write was not prepared in time");
    let sole = world.configuration();
    world.inject(Fault::Fence(sole.primary));
    world.run(Span::from_millis(10_000));
    world.assert_sound();
    assert!(world.configuration().epoch == sole.epoch, "the ex-member lacks a write");
}
