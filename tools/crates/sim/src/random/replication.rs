//! An operator who changes `min_write_copies`, and sets `replicas=all`, among faults (rule 12).

use std::num::NonZeroU16;

use tandem_protocol::message::{ClusterRequest, ReplicationChange};
use tandem_protocol::time::Span;

use super::driver::RandomDriver;
use super::schedule::Schedule;
use crate::faults::Fault;
use crate::rng::Rng;
use crate::world::World;

/// How long a healed cluster may take to agree on the floor.
const CONVERGENCE_MAX: Span = Span::from_millis(10_000);

/// When the operator changes the replication.
pub(super) fn schedule(seed: u64) -> Schedule {
    Schedule::new(Rng::new(seed.rotate_left(31) ^ 0x666c_6f6f_7273_2121), [100, 1_000, 5_000])
}

fn floor(copies: u16) -> ReplicationChange {
    ReplicationChange::MinWriteCopies(NonZeroU16::new(copies).expect("at least one replica"))
}

impl RandomDriver<'_> {
    /// Makes a change, if one is due. The metaserver may be down, or refuse.
    pub(super) fn edit_replication_if_due(&mut self) {
        let now = self.world.now();
        let Some(rng) = self.replication.as_mut().and_then(|it| it.poll(now)) else { return };
        let copies = self.world.settings.copies;
        let fault = match rng.below(16) {
            0 => Fault::Replication(ReplicationChange::Everywhere),
            1..4 => Fault::Copies(copies),
            _ => Fault::Replication(floor(rng.between(1, copies.into()) as u16)),
        };
        self.world.inject(fault);
    }

    /// Checks that every server enforces the metaserver's floor, and then restores the first one.
    pub(super) fn revert_write_floor(&mut self) {
        if self.replication.is_none() {
            return;
        }
        self.wait(CONVERGENCE_MAX, floor_obstacle);
        let change = floor(self.world.settings.min_write_copies);
        self.ask_until_moving(&ClusterRequest::SetReplication { change, dry_run: false });
        self.wait(CONVERGENCE_MAX, floor_obstacle);
    }
}

/// Finds a registered server that does not enforce the floor which the metaserver has stored.
fn floor_obstacle(world: &World) -> Option<String> {
    let stored = world.meta.disk.write_floor()?;
    world.servers.values().find_map(|server| {
        let worker = &server.running.as_ref()?.worker;
        let floor = worker.member().map(|_| worker.write_floor()).filter(|&it| it != stored)?;
        Some(format!("{} has min_write_copies = {floor} instead of {stored}", server.id))
    })
}
