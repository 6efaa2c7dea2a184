//! Explicit-state search: visits all reachable states breadth first, so that the first
//! counterexample is a shortest one.
//!
//! For each visited state the search stores a 64-bit fingerprint (hash compaction), the parent
//! state and the index of the action between them. It keeps full states only until they are
//! expanded. It reconstructs a counterexample by replaying its actions from the start.

use std::collections::HashSet;
use std::hash::{BuildHasherDefault, Hasher};
use std::rc::Rc;
use std::time::Duration;

use crate::spec::WorldSpec;
use crate::stopwatch::Stopwatch;
use crate::world::ModelWorld;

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

struct Search {
    spec: Rc<WorldSpec>,
    seen: HashSet<u64, BuildHasherDefault<IdentityHasher>>,
    /// For each state in the order of discovery: the previous state, and the action between them.
    origins: Vec<(u32, u16)>,
    steps: usize,
    depth: usize,
}

/// Explores a world.
#[must_use]
pub fn explore(spec: &Rc<WorldSpec>, bounds: Bounds) -> SearchResult {
    let watch = Stopwatch::start();
    let mut search = Search {
        spec: Rc::clone(spec),
        seen: HashSet::default(),
        origins: Vec::new(),
        steps: 0,
        depth: 0,
    };
    let (end, counterexample) = search.run(bounds, &watch);
    SearchResult {
        steps: search.steps,
        states: search.origins.len(),
        depth: search.depth,
        took: watch.elapsed(),
        end,
        counterexample,
    }
}

impl Search {
    fn run(&mut self, bounds: Bounds, watch: &Stopwatch) -> (SearchEnd, Option<Counterexample>) {
        let first = ModelWorld::begin(Rc::clone(&self.spec));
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
                if self.steps.is_multiple_of(64) && watch.elapsed() >= bounds.time_max {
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
    fn expand(
        &mut self,
        origin: u32,
        world: &ModelWorld,
        next: &mut Vec<(u32, ModelWorld)>,
    ) -> Option<u32> {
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
        let mut world = ModelWorld::begin(Rc::clone(&self.spec));
        let mut steps = Vec::new();
        for number in numbers.into_iter().rev() {
            let action = world.enabled().swap_remove(usize::from(number));
            steps.push(world.describe(&action));
            world = world.step(&action).expect("it happened before");
        }
        let violation = world.violation().expect("it was broken before");
        let (property, message) = (violation.property, violation.message.clone());
        Counterexample { property, message, steps }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a search visits every state, stops at its limits, and describes the path to a broken
    //! property.
    //! Method: the smallest worlds, with and without a planted bug.

    use tandem_protocol::mutants::{Mutant, plant};

    use super::*;

    const BOUNDS: Bounds = Bounds { states_max: 100_000, time_max: Duration::from_secs(600) };

    fn world(name: &str) -> Rc<WorldSpec> {
        let spec = crate::worlds::all().into_iter().find(|it| it.name == name);
        Rc::new(spec.expect("it is one of the worlds"))
    }

    #[test]
    fn a_small_world_is_exhausted_with_the_same_result_every_time() {
        let first = explore(&world("pair"), BOUNDS);
        let again = explore(&world("pair"), BOUNDS);
        assert_eq!(first.end, SearchEnd::Exhausted);
        assert!(first.states > 100, "time and a write make states");
        assert_eq!((first.states, first.steps), (again.states, again.steps));
    }

    #[test]
    fn a_search_reports_the_limit_that_stopped_it() {
        let bounds = Bounds { states_max: 50, ..BOUNDS };
        assert_eq!(explore(&world("pair"), bounds).end, SearchEnd::StatesBound);
    }

    #[test]
    fn a_planted_bug_is_found_with_the_path_to_it() {
        plant(Some(Mutant::OpensAtOnce));
        let outcome = explore(&world("pair-epoch"), BOUNDS);
        plant(None);
        let found = outcome.counterexample.expect("two primaries serve");
        assert_eq!(found.property, "disjoint-leases");
        assert_eq!(found.steps.len(), 2, "{:?}", found.steps);
    }
}
