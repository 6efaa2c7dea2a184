//! Polling for a condition with a timeout. No other file of the cluster tests may sleep.

use std::time::Duration;

/// Polls `condition` until it returns `Ok`, and returns its value.
///
/// # Panics
/// After `timeout`, with `what` and the last error.
pub fn until<T>(what: &str, timeout: Duration, condition: impl FnMut() -> Result<T, String>) -> T {
    tandem_local::wait::until(what, timeout, condition).unwrap_or_else(|late| panic!("{late:#}"))
}

/// Waits until every thread of a process has stopped after SIGSTOP.
pub fn until_paused(pid: impl std::fmt::Display, timeout: Duration) {
    until("a paused process", timeout, || {
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("the process runs");
        let mut states =
            threads.flatten().flat_map(|it| std::fs::read_to_string(it.path().join("stat")));
        states.find(|it| !it.contains(") T ")).map_or(Ok(()), Err)
    });
}
