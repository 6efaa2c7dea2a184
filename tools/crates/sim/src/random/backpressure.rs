//! Slow checkpoints: the resync capacity of random servers changes at random times (rule 60).

use tandem_protocol::time::{Span, Time};
use tandem_replication::effect::ResyncCapacity::{Available, Exhausted, Overloaded};

use super::driver::RandomDriver;
use super::options::one_of;
use crate::faults::Fault;
use crate::rng::Rng;
use crate::world::World;

#[derive(Clone, Debug)]
pub(super) struct BackpressureFaults {
    rng: Rng,
    /// The longest time between two changes.
    gap_max: Span,
    next: Time,
}

impl BackpressureFaults {
    /// Gives every store of `world` a capacity, before its server starts.
    pub fn new(seed: u64, world: &mut World) -> BackpressureFaults {
        if let Some(fault_state) = &mut world.fault_state {
            fault_state.resync_capacities =
                world.servers.keys().map(|&it| (it, Available(1))).collect();
        }
        let mut rng = Rng::new(seed ^ u64::from_be_bytes(*b"capacity"));
        let gap_max = Span::from_millis(one_of(&mut rng, [20, 200, 1_000]));
        BackpressureFaults { rng, gap_max, next: Time(0) }
    }
}

impl RandomDriver<'_> {
    pub(super) fn change_resync_capacity_if_due(&mut self) {
        let now = self.world.now();
        let Some(faults) = self.backpressure.as_mut().filter(|it| it.next <= now) else { return };
        faults.next = now + faults.rng.span(Span::ZERO, faults.gap_max);
        let servers: Vec<_> = self.world.servers.keys().copied().collect();
        let capacities = [Overloaded, Exhausted, Available(1), Available(1), Available(2)];
        if let Some(&server) = faults.rng.pick(&servers) {
            self.world.inject(Fault::ResyncCapacity(server, one_of(&mut faults.rng, capacities)));
        }
    }
}
