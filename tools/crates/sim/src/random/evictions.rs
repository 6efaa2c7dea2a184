//! Space pressure: random servers ask for evictions at random times (rule 71).

use super::driver::RandomDriver;
use super::options::one_of;
use super::schedule::Schedule;
use crate::faults::Fault;
use crate::rng::Rng;

/// When servers ask for evictions.
pub(super) fn schedule(seed: u64) -> Schedule {
    Schedule::new(Rng::new(seed ^ u64::from_be_bytes(*b"eviction")), [10, 100, 500])
}

impl RandomDriver<'_> {
    pub(super) fn evict_if_due(&mut self) {
        let now = self.world.now();
        let Some(rng) = self.evictions.as_mut().and_then(|it| it.poll(now)) else { return };
        let bytes = one_of(rng, [1, 40, 1 << 20]);
        let is_for_size = rng.chance(300_000);
        if let Some(&server) = rng.pick(&self.world.server_ids()) {
            self.world.inject(Fault::Evict { server, bytes, is_for_size });
        }
    }
}
