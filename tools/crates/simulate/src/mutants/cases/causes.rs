//! Cases of planned work and failures.

use tandem_sim::simulate_maintenance;

/// Graceful stops, some of which a crash interrupts.
pub fn maintenance() -> Result<(), String> {
    (0..4).try_for_each(|seed| simulate_maintenance(seed).map(drop).map_err(|it| it.to_string()))
}
