//! The format versions of a random run, and the operator who finalizes format 2 (rule 35).

use tandem_protocol::row::FormatVersion;
use tandem_protocol::time::{Span, Time};

use super::driver::RandomDriver;
use super::features::{Feature, Features};
use crate::faults::Fault;
use crate::rng::Rng;

/// The pause before the operator repeats the request.
const RETRY: Span = Span::from_millis(100);

/// The operator's plan.
#[derive(Clone, Copy, Debug)]
pub(super) struct Finalization {
    after_failovers: u64,
    next_request: Time,
}

/// Draws the first format of a run with this many `failovers`, and the plan for its finalization.
/// A run stays at format 1 only if none of its features needs format 2. Of the others, every third
/// seed starts at format 1, so that even a few consecutive seeds include a finalization.
pub(super) fn draw(
    seed: u64,
    rng: &mut Rng,
    features: Features,
    failovers: u64,
) -> (FormatVersion, Option<Finalization>) {
    let plan = |after_failovers| Some(Finalization { after_failovers, next_request: Time(0) });
    let needs_format_2 = features.of_format_2() != Features::NONE
        || features.has(Feature::Replication)
        || features.has(Feature::Redis);
    if !needs_format_2 && rng.chance(500_000) {
        (FormatVersion::V1, None)
    } else if seed.is_multiple_of(3) {
        (FormatVersion::V1, plan(rng.below(failovers / 3)))
    } else {
        (FormatVersion::V2, plan(0))
    }
}

impl RandomDriver<'_> {
    /// Asks for the finalization until it has taken effect.
    pub(super) fn finalize_format_if_due(&mut self) {
        let now = self.world.now();
        if let Some(plan) = &mut self.finalization
            && self.failovers >= plan.after_failovers
            && now >= plan.next_request
            && !self.world.is_finalized()
        {
            plan.next_request = now + RETRY;
            self.world.inject(Fault::FinalizeFormat);
        }
    }
}
