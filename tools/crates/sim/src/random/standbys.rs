//! Metaserver takeovers at random times: the active metaserver pauses, and a standby takes over.
//!
//! This file has its own random generator, so that other runs do not depend on it.

use tandem_protocol::time::{Span, Time};

use super::driver::RandomDriver;
use crate::faults::Fault;
use crate::rng::Rng;

const BURST_GAP_MAX: Span = Span::from_millis(100);

/// When the next takeover is due.
#[derive(Clone, Debug)]
pub(super) struct Standbys {
    rng: Rng,
    /// Longest pause between two takeovers.
    gap_max: Span,
    next: Time,
}

impl Standbys {
    pub fn new(seed: u64) -> Standbys {
        let mut rng = Rng::new(seed.rotate_left(29) ^ 0x7374_616e_6420_6279);
        let gap_max = Span::from_millis([2_000, 8_000, 20_000][rng.below(3) as usize]);
        Standbys { rng, gap_max, next: Time(0) }
    }
}

impl RandomDriver<'_> {
    /// Injects a takeover, if one is due.
    pub(super) fn take_over_if_due(&mut self) {
        let now = self.world.now();
        let Some(standbys) = &mut self.standbys else { return };
        if now < standbys.next {
            return;
        }
        // Takeovers come in bursts. Without pauses between them, no recovery would ever finish.
        let gap_max = if standbys.rng.chance(600_000) { BURST_GAP_MAX } else { standbys.gap_max };
        standbys.next = now + standbys.rng.span(Span::ZERO, gap_max);
        let paused_max = Span::from_millis([1, 50, 2_000][standbys.rng.below(3) as usize]);
        let paused = standbys.rng.span(Span::ZERO, paused_max);
        self.world.inject(Fault::TakeOver(paused));
    }
}
