//! Explicit-state search: visits all reachable states breadth first, so that the first
//! counterexample is a shortest one.
//!
//! For each visited state the search stores a 64-bit fingerprint (hash compaction), the parent
//! state and the index of the action between them. It keeps full states only until they are
//! expanded. It reconstructs a counterexample by replaying its actions from the start.

use std::collections::HashSet;
use std::hash::{BuildHasherDefault, Hasher};
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::time::Time;

/// A state of a world, as the search sees it.
pub trait State: Clone {
    type Action;

    /// All actions that are possible in this state, in a deterministic order.
    fn enabled(&self) -> Vec<Self::Action>;

    /// The state after an action, or `None` if the action leads nowhere.
    fn step(&self, action: &Self::Action) -> Option<Self>;

    /// Equal for states that can never be distinguished.
    fn fingerprint(&self) -> u64;

    /// A property that this state breaks, or that the step to it broke.
    fn violation(&self) -> Option<ModelViolation>;

    /// An action in this state, as a line of a counterexample.
    fn describe(&self, action: &Self::Action) -> String;
}

/// A broken property, as text.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ModelViolation {
    pub property: &'static str,
    pub message: String,
}

/// The result of checking properties.
pub type Checked = Result<(), ModelViolation>;

/// The limits of a search.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    pub states_max: usize,
    pub time_max: Duration,
}

/// Why a search ended.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SearchEnd {
    /// Every state was visited.
    Exhausted,
    Violated,
    StatesBound,
    TimeBound,
}

/// A broken property and a shortest path to it, as text.
#[derive(Clone, Debug)]
pub struct Counterexample {
    pub property: &'static str,
    pub message: String,
    pub steps: Vec<String>,
}

/// The results of a search.
#[derive(Clone, Debug)]
pub struct SearchResult {
    /// Steps that were taken, to new and to known states.
    pub steps: usize,
    /// Distinguishable states.
    pub states: usize,
    pub depth: usize,
    pub took: Duration,
    pub end: SearchEnd,
    pub counterexample: Option<Counterexample>,
}

/// A hasher for fingerprints, which are hashes already.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("only fingerprints are kept");
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = value;
    }
}

struct Search<S> {
    first: S,
    seen: HashSet<u64, BuildHasherDefault<IdentityHasher>>,
    /// For each state in the order of discovery: the previous state, and the action between them.
    origins: Vec<(u32, u16)>,
    steps: usize,
    depth: usize,
}

/// Explores the states that are reachable from `first`.
#[must_use]
pub fn explore(first: &impl State, bounds: Bounds) -> SearchResult {
    let began = clock::now();
    let mut search = Search {
        first: first.clone(),
        seen: HashSet::default(),
        origins: Vec::new(),
        steps: 0,
        depth: 0,
    };
    let (end, counterexample) = search.run(bounds, began);
    SearchResult {
        steps: search.steps,
        states: search.origins.len(),
        depth: search.depth,
        took: elapsed(began),
        end,
        counterexample,
    }
}

/// Real time only bounds a search. The state machines get their time from their world.
fn elapsed(since: Time) -> Duration {
    clock::now().since(since).into()
}

impl<S: State> Search<S> {
    fn run(&mut self, bounds: Bounds, began: Time) -> (SearchEnd, Option<Counterexample>) {
        let first = self.first.clone();
        self.seen.insert(first.fingerprint());
        self.origins.push((0, 0));
        if first.violation().is_some() {
            return (SearchEnd::Violated, Some(self.counterexample(0)));
        }
        let mut level = vec![(0_u32, first)];
        while !level.is_empty() {
            let mut next = Vec::new();
            for (origin, world) in level.drain(..) {
                if self.origins.len() >= bounds.states_max {
                    return (SearchEnd::StatesBound, None);
                }
                if self.steps.is_multiple_of(64) && elapsed(began) >= bounds.time_max {
                    return (SearchEnd::TimeBound, None);
                }
                if let Some(broken) = self.expand(origin, &world, &mut next) {
                    self.depth += 1;
                    return (SearchEnd::Violated, Some(self.counterexample(broken)));
                }
            }
            self.depth += usize::from(!next.is_empty());
            level = next;
        }
        (SearchEnd::Exhausted, None)
    }

    /// Takes every possible step from a state, and stores the new states. Returns a state that
    /// breaks a property.
    fn expand(&mut self, origin: u32, world: &S, next: &mut Vec<(u32, S)>) -> Option<u32> {
        for (number, action) in world.enabled().iter().enumerate() {
            self.steps += 1;
            let Some(reached) = world.step(action) else { continue };
            if !self.seen.insert(reached.fingerprint()) {
                continue;
            }
            let state = u32::try_from(self.origins.len()).expect("memory ends before numbers do");
            self.origins.push((origin, u16::try_from(number).expect("few things can happen")));
            if reached.violation().is_some() {
                return Some(state);
            }
            next.push((state, reached));
        }
        None
    }

    /// The path from the start to a state.
    fn counterexample(&self, state: u32) -> Counterexample {
        let mut numbers = Vec::new();
        let mut at = state;
        while at != 0 {
            let (origin, number) = self.origins[at as usize];
            numbers.push(number);
            at = origin;
        }
        let mut world = self.first.clone();
        let mut steps = Vec::new();
        for number in numbers.into_iter().rev() {
            let action = world.enabled().swap_remove(usize::from(number));
            steps.push(world.describe(&action));
            world = world.step(&action).expect("it happened before");
        }
        let ModelViolation { property, message } = world.violation().expect("it was broken before");
        Counterexample { property, message, steps }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a search visits every state, stops at its limits, and describes the path to a broken
    //! property.
    //! Method: the smallest worlds, with and without a planted bug.

    use tandem_protocol::mutants::Mutant;

    use super::*;
    use crate::catalog::{self, AnySpec};

    const BOUNDS: Bounds = Bounds { states_max: 100_000, time_max: Duration::from_secs(600) };

    fn world(name: &str) -> AnySpec {
        catalog::find(name).expect("it is one of the worlds")
    }

    #[test]
    fn a_small_world_is_exhausted_with_the_same_result_every_time() {
        let first = world("pair").explore(None, BOUNDS);
        let again = world("pair").explore(None, BOUNDS);
        assert_eq!(first.end, SearchEnd::Exhausted);
        assert!(first.states > 100, "time and a write make states");
        assert_eq!((first.states, first.steps), (again.states, again.steps));
    }

    #[test]
    fn a_search_reports_the_limit_that_stopped_it() {
        let bounds = Bounds { states_max: 50, ..BOUNDS };
        assert_eq!(world("pair").explore(None, bounds).end, SearchEnd::StatesBound);
    }

    #[test]
    fn a_planted_bug_is_found_with_the_path_to_it() {
        let outcome = world("pair-epoch").explore(Some(Mutant::OpensAtOnce), BOUNDS);
        let found = outcome.counterexample.expect("two primaries serve");
        assert_eq!(found.property, "disjoint-leases");
        assert_eq!(found.steps.len(), 2, "{:?}", found.steps);
    }
}
