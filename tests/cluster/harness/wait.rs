//! Waiting for a condition with a deadline: no other file of the cluster tests sleeps.

use std::time::Duration;

/// Checks `condition` until it returns `Ok`, and returns its value.
///
/// # Panics
/// After `patience`, with `what` and the last error.
pub fn until<T>(what: &str, patience: Duration, condition: impl FnMut() -> Result<T, String>) -> T {
    tandem_local::wait::until(what, patience, condition).unwrap_or_else(|late| panic!("{late:#}"))
}

/// Waits until every thread of a process has stopped after SIGSTOP.
pub fn until_paused(pid: impl std::fmt::Display, patience: Duration) {
    until("a paused process", patience, || {
        let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("it runs");
        let mut states =
            threads.flatten().flat_map(|it| std::fs::read_to_string(it.path().join("stat")));
        states.find(|it| !it.contains(") T ")).map_or(Ok(()), Err)
    });
}
