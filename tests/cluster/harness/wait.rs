//! Polling for a condition with a timeout. No other file of the cluster tests may sleep.

use std::time::Duration;

use super::RECOVERY_TIMEOUT;

/// Polls `condition` until it returns `Ok`, and returns its value.
///
/// # Panics
/// After `timeout`, with `what` and the last error.
pub fn until<T>(what: &str, timeout: Duration, condition: impl FnMut() -> Result<T, String>) -> T {
    tandem_local::wait::until(what, timeout, condition).unwrap_or_else(|late| panic!("{late:#}"))
}

/// Polls `text` until it contains `part`, for at most `RECOVERY_TIMEOUT`.
pub fn until_contains(part: &str, mut text: impl FnMut() -> String) {
    until(part, RECOVERY_TIMEOUT, || {
        let text = text();
        if text.contains(part) { Ok(()) } else { Err(text) }
    });
}
