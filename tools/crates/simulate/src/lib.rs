//! The common code of the simulator's commands: runs with sidecars, trace files, and reducing a
//! failing run.

mod output;
mod redis;
pub mod shrink;
pub mod table;
pub mod trace_file;

use tandem_protocol::time::Time;
use tandem_sim::faults::Fault;
use tandem_sim::{SimulationOptions, SimulationReport, World};

pub use output::Output;

/// Runs the world of a seed, which may include sidecars.
#[must_use]
pub fn simulate(seed: u64, options: SimulationOptions) -> SimulationReport {
    simulate_with(seed, options, None, &mut |_| ())
}

/// Like `simulate`. See `tandem_sim::simulate_with`.
pub fn simulate_with(
    seed: u64,
    options: SimulationOptions,
    script: Option<Vec<(Time, Fault)>>,
    observe: &mut dyn FnMut(&mut World),
) -> SimulationReport {
    tandem_sim::simulate_with(seed, options, script, Some(redis::application), observe)
}
