//! Polling for a condition with a timeout. No other file of the cluster tests may sleep.

use std::time::Duration;

/// Polls `condition` until it returns `Ok`, and returns its value.
///
/// # Panics
/// After `timeout`, with `what` and the last error.
pub fn until<T>(what: &str, timeout: Duration, condition: impl FnMut() -> Result<T, String>) -> T {
    tandem_local::wait::until(what, timeout, condition).unwrap_or_else(|late| panic!("{late:#}"))
}
