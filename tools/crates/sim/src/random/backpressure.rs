//! Slow checkpoints: the resync capacity of random servers changes at random times (rule 60).

use tandem_replication::effect::ResyncCapacity::{Available, Exhausted, Overloaded};

use super::driver::RandomDriver;
use super::options::one_of;
use super::schedule::Schedule;
use crate::faults::Fault;
use crate::rng::Rng;
use crate::world::World;

/// Gives every store of `world` a capacity, before its server starts, and schedules the changes.
pub(super) fn schedule(seed: u64, world: &mut World) -> Schedule {
    if let Some(fault_state) = &mut world.fault_state {
        fault_state.resync_capacities =
            world.servers.keys().map(|&it| (it, Available(1))).collect();
    }
    Schedule::new(Rng::new(seed ^ u64::from_be_bytes(*b"capacity")), [20, 200, 1_000])
}

impl RandomDriver<'_> {
    pub(super) fn change_resync_capacity_if_due(&mut self) {
        let now = self.world.now();
        let Some(rng) = self.backpressure.as_mut().and_then(|it| it.poll(now)) else { return };
        let capacities = [Overloaded, Exhausted, Available(1), Available(1), Available(2)];
        if let Some(&server) = rng.pick(&self.world.server_ids()) {
            self.world.inject(Fault::ResyncCapacity(server, one_of(rng, capacities)));
        }
    }
}
