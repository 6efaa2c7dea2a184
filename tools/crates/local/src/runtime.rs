//! A single-threaded Tokio runtime.

use anyhow::{Context, Result};
use tokio::runtime::LocalOptions;

/// Runs `work` on a runtime of its own on this thread.
///
/// # Errors
/// The error of `work`, or the runtime cannot start.
pub fn on_this_thread<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
        .context("starting a runtime")?;
    runtime.block_on(work)
}
