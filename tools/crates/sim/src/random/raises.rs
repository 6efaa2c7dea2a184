//! An operator who raises revisions among faults, as `restore` does (rule 31).
//!
//! The operator repeats the request in bursts, so some attempts are abandoned half way.

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::LossEpoch;

use super::driver::RandomDriver;
use crate::faults::Fault;
use crate::rng::Rng;

/// The distance between two floors: far more loss epochs than a run's disasters use.
const STEP: u32 = 1_000;

/// The longest pause between two requests of a burst.
const POLL_MAX: Span = Span::from_millis(60);

/// The operator of a run.
#[derive(Clone, Debug)]
pub(super) struct Raises {
    rng: Rng,
    /// The longest pause between two bursts.
    gap_max: Span,
    next: Time,
    floor: LossEpoch,
}

impl Raises {
    pub fn new(seed: u64) -> Raises {
        let mut rng = Rng::new(seed.rotate_left(29) ^ 0x7261_6973_6520_6974);
        let gap_max = Span::from_millis([1_000, 5_000, 15_000][rng.below(3) as usize]);
        Raises { rng, gap_max, next: Time(0), floor: LossEpoch(STEP) }
    }
}

impl RandomDriver<'_> {
    /// Sends a request, if one is due. The metaserver may be down.
    pub(super) fn raise_if_due(&mut self) {
        let now = self.world.now();
        let Some(raises) = self.raises.as_mut().filter(|it| now >= it.next) else { return };
        let floor = raises.floor;
        let is_done = self.world.truth.configurations.values().all(|it| it.loss_epoch >= floor);
        let ends_burst = is_done || raises.rng.chance(150_000);
        let pause_max = if ends_burst { raises.gap_max } else { POLL_MAX };
        raises.next = now + raises.rng.span(Span::ZERO, pause_max);
        if is_done {
            raises.floor.0 += STEP;
        } else {
            self.world.inject(Fault::Raise(floor));
        }
    }
}
