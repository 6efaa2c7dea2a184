//! The worlds of metaservers that commit by majority, as states of the search.

use std::cell::Cell;
use std::rc::Rc;

use tandem_sim::majority::steps::{MajoritySpec, RegisterWorld, VoterStep};

use crate::fingerprint::Fingerprint;
use crate::search::{Bounds, ModelViolation, SearchEnd, SearchResult, State, explore};

#[derive(Clone)]
struct SearchedWorld {
    world: RegisterWorld,
    /// Whether the search has reached a complete state.
    has_completed: Rc<Cell<bool>>,
}

/// # Panics
/// If the world is vacuous.
pub fn explore_world(spec: &'static MajoritySpec, bounds: Bounds) -> SearchResult {
    let first = SearchedWorld { world: RegisterWorld::begin(spec), has_completed: Rc::default() };
    let result = explore(&first, bounds);
    let is_vacuous = result.end == SearchEnd::Exhausted && !first.has_completed.get();
    assert!(!is_vacuous, "{} never uses all of its terms and batches", spec.name);
    result
}

impl State for SearchedWorld {
    type Action = VoterStep;

    fn enabled(&self) -> Vec<VoterStep> {
        self.has_completed.update(|has_completed| has_completed || self.world.is_complete());
        self.world.enabled()
    }

    fn step(&self, step: &VoterStep) -> Option<SearchedWorld> {
        let mut next = self.clone();
        next.world.apply(*step);
        Some(next)
    }

    fn fingerprint(&self) -> u64 {
        Fingerprint::timeless().of(&self.world)
    }

    fn violation(&self) -> Option<ModelViolation> {
        let message = self.world.violation.clone()?;
        Some(ModelViolation { property: "commits-kept", message })
    }

    fn describe(&self, step: &VoterStep) -> String {
        format!("{step:?}")
    }
}
