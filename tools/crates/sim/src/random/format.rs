//! The format versions of a random run, and the operator who raises the format (rule 35).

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
    /// The failovers before format 2, and before format 3 if the run gets there.
    after_failovers: u64,
    format_3_after_failovers: Option<u64>,
    next_request: Time,
}

/// Draws the first format of a run with this many `failovers`, and the plan for its finalization.
/// A run stays at format 1 only if none of its features needs format 2. Of the others, every third
/// seed starts at format 1, so that even a few consecutive seeds include a finalization. With
/// `Feature::Format3`, another third starts at format 2, and the last at format 3.
pub(super) fn draw(
    seed: u64,
    rng: &mut Rng,
    features: Features,
    failovers: u64,
) -> (FormatVersion, Option<Finalization>) {
    let has_format_3 = features.has(Feature::Format3);
    let format_3_after_failovers = has_format_3.then(|| rng.below(failovers / 2 + 1));
    let plan = |after_failovers| {
        Some(Finalization { after_failovers, format_3_after_failovers, next_request: Time(0) })
    };
    let needs_format_2 = features.of_format_2() != Features::NONE
        || features.has(Feature::Replication)
        || features.has(Feature::Redis)
        || has_format_3;
    if !needs_format_2 && rng.chance(500_000) {
        (FormatVersion::V1, None)
    } else if seed.is_multiple_of(3) {
        (FormatVersion::V1, plan(rng.below(failovers / 3)))
    } else if has_format_3 && seed % 3 == 2 {
        (FormatVersion::V3, plan(0))
    } else {
        (FormatVersion::V2, plan(0))
    }
}

impl RandomDriver<'_> {
    /// Asks for the finalization until it has taken effect.
    pub(super) fn finalize_format_if_due(&mut self) {
        let now = self.world.now();
        let Some(plan) = self.finalization.as_mut().filter(|it| now >= it.next_request) else {
            return;
        };
        let format = if plan.format_3_after_failovers.is_some_and(|it| self.failovers >= it) {
            FormatVersion::V3
        } else if self.failovers >= plan.after_failovers {
            FormatVersion::V2
        } else {
            return;
        };
        if self.world.final_format() < format {
            plan.next_request = now + RETRY;
            self.world.inject(Fault::FinalizeFormat(format));
        }
    }
}
