//! An operator who raises revisions among faults, as `restore` does (rule 31).
//!
//! The operator repeats the request in bursts, so some attempts are abandoned half way.

use tandem_protocol::time::Span;
use tandem_protocol::types::LossEpoch;

use super::driver::RandomDriver;
use super::schedule::Schedule;
use crate::faults::Fault;
use crate::rng::Rng;

/// The distance between two floors: far more loss epochs than a run's disasters use.
const STEP: u32 = 1_000;

/// The longest pause between two requests of a burst.
const POLL_MAX: Span = Span::from_millis(60);

/// The operator of a run.
#[derive(Clone, Debug)]
pub(super) struct Raises {
    schedule: Schedule,
    floor: LossEpoch,
}

impl Raises {
    pub fn new(seed: u64) -> Raises {
        let rng = Rng::new(seed.rotate_left(29) ^ 0x7261_6973_6520_6974);
        Raises { schedule: Schedule::new(rng, [1_000, 5_000, 15_000]), floor: LossEpoch(STEP) }
    }
}

impl RandomDriver<'_> {
    /// Sends a request, if one is due. The metaserver may be down.
    pub(super) fn raise_if_due(&mut self) {
        let now = self.world.now();
        let Some(raises) = &mut self.raises else { return };
        let floor = raises.floor;
        let is_done = self.world.truth.configurations.values().all(|it| it.loss_epoch >= floor);
        // A burst ends when the floor is reached, or when the operator abandons the attempt.
        let burst_gap = |rng: &mut Rng| (!is_done && !rng.chance(150_000)).then_some(POLL_MAX);
        if raises.schedule.poll_with(now, burst_gap).is_none() {
            return;
        }
        if is_done {
            raises.floor.0 += STEP;
        } else {
            self.world.inject(Fault::Raise(floor));
        }
    }
}
