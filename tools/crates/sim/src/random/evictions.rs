//! Space pressure: random servers ask for evictions at random times (rule 71).

use tandem_protocol::time::{Span, Time};

use super::driver::RandomDriver;
use super::options::one_of;
use crate::faults::Fault;
use crate::rng::Rng;

#[derive(Clone, Debug)]
pub(super) struct EvictionRequests {
    rng: Rng,
    /// The longest time between two requests.
    gap_max: Span,
    next: Time,
}

impl EvictionRequests {
    pub fn new(seed: u64) -> EvictionRequests {
        let mut rng = Rng::new(seed ^ u64::from_be_bytes(*b"eviction"));
        let gap_max = Span::from_millis(one_of(&mut rng, [10, 100, 500]));
        EvictionRequests { rng, gap_max, next: Time(0) }
    }
}

impl RandomDriver<'_> {
    pub(super) fn evict_if_due(&mut self) {
        let now = self.world.now();
        let Some(requests) = self.evictions.as_mut().filter(|it| it.next <= now) else {
            return;
        };
        requests.next = now + requests.rng.span(Span::ZERO, requests.gap_max);
        let servers: Vec<_> = self.world.servers.keys().copied().collect();
        let (bytes, is_for_size) =
            (one_of(&mut requests.rng, [1, 40, 1 << 20]), requests.rng.chance(300_000));
        if let Some(&server) = requests.rng.pick(&servers) {
            self.world.inject(Fault::Evict { server, bytes, is_for_size });
        }
    }
}
