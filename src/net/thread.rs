//! The single-threaded runtime on which endpoints run.

use std::future::Future;
use std::io;
use std::panic;

use tokio::runtime::{Builder, LocalOptions};
use tokio::task::spawn_local;

/// Runs `work` to completion on this thread. Neither `work` nor the tasks that it spawns need to be
/// `Send`.
///
/// `work` is spawned as a task of the runtime. Waking a `LocalSet` task, or the future passed to
/// `block_on`, would cost a system call for every network or timer event.
///
/// # Errors
/// The runtime cannot be created.
pub fn run_on_thread<F>(work: F) -> io::Result<F::Output>
where
    F: Future + 'static,
    F::Output: 'static,
{
    let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?;
    let ended = runtime.block_on(async { spawn_local(work).await });
    Ok(ended.unwrap_or_else(|error| panic::resume_unwind(error.into_panic())))
}
