//! Metaserver takeovers at random times: the active metaserver pauses, and a standby takes over.

use tandem_protocol::time::Span;

use super::driver::RandomDriver;
use super::options::one_of;
use super::schedule::Schedule;
use crate::faults::Fault;
use crate::rng::Rng;

const BURST_GAP_MAX: Span = Span::from_millis(100);

/// When standbys take over.
pub(super) fn schedule(seed: u64) -> Schedule {
    Schedule::new(Rng::new(seed.rotate_left(29) ^ 0x7374_616e_6420_6279), [2_000, 8_000, 20_000])
}

impl RandomDriver<'_> {
    /// Injects a takeover, if one is due.
    pub(super) fn take_over_if_due(&mut self) {
        let now = self.world.now();
        let Some(standbys) = &mut self.standbys else { return };
        // Takeovers come in bursts. Without pauses between them, no recovery would ever finish.
        let burst_gap = |rng: &mut Rng| rng.chance(600_000).then_some(BURST_GAP_MAX);
        let Some(rng) = standbys.poll_with(now, burst_gap) else { return };
        let paused_max = Span::from_millis(one_of(rng, [1, 50, 2_000]));
        let paused = rng.span(Span::ZERO, paused_max);
        self.world.inject(Fault::TakeOver(paused));
    }
}
