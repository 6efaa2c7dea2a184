//! Explores several worlds at a time. Each search is deterministic, and uses one thread.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::thread;

use crate::catalog::AnySpec;
use crate::search::{Bounds, SearchResult};

/// A search takes up to a few hundred megabytes. A large world takes gigabytes, and runs alone.
const THREADS_MAX: usize = 4;

/// Calls `report` with the result of each world, in the order of `specs`.
pub fn explore_all(
    specs: &[AnySpec],
    bounds: Bounds,
    mut report: impl FnMut(&AnySpec, SearchResult),
) {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let threads = if specs.iter().any(AnySpec::is_deep) { 1 } else { cores.min(THREADS_MAX) };
    let (next, (sender, results)) = (&AtomicUsize::new(0), mpsc::sync_channel(specs.len()));
    thread::scope(|scope| {
        for sender in std::iter::repeat_n(sender, threads) {
            scope.spawn(move || {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(spec) = specs.get(index) else { break };
                    sender.send((index, spec.explore(None, bounds))).expect("results are awaited");
                }
            });
        }
        let (mut finished, mut reported) = (BTreeMap::new(), 0);
        for (index, result) in results {
            finished.insert(index, result);
            while let Some(result) = finished.remove(&reported) {
                report(&specs[reported], result);
                reported += 1;
            }
        }
    });
}
