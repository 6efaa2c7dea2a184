//! Cases of `min_write_copies`.

use std::num::NonZeroU16;

use tandem_protocol::message::ReplicationChange;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::time::Span;
use tandem_sim::faults::Fault;
use tandem_sim::trace::Trace;
use tandem_sim::{World, WorldSettings};

use super::disks::{put, verdict};
use super::metaserver::{configuration, current_configuration, node, until};

/// The secondary is removed at the floor of 2, which is then lowered. The primary accepts a write
/// alone, and is lost.
pub fn floor_lowered_after_a_removal() -> Result<(), String> {
    let (quiet, format) = (WorldSettings::quiet(2, 2, 1), FormatVersion::V2);
    let mut world =
        World::new(WorldSettings { min_write_copies: 2, format, ..quiet }, 1, Trace::default());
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
