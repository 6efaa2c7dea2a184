//! Memory settings of this process.

/// Disables transparent huge pages. Zeroing them takes a fifth of a short command's time, and
/// occupies a core for milliseconds during a bulk transfer.
pub fn disable_huge_pages() {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!("cannot disable transparent huge pages: {error}");
    }
}
