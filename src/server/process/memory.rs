//! The memory settings of a command.

/// Lets the system allocate memory in small pages. Clearing large ones takes a fifth of the time of
/// a short command, and holds a core for milliseconds in one that moves much data.
pub fn stay_small() {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!("cannot disable transparent huge pages: {error}");
    }
}
