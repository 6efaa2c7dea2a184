//! Runs a tool's work with a time limit, and always cleans up afterwards.
//!
//! The work runs on a separate thread. The caller's thread waits for its completion, a signal or
//! the time limit.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::on_this_thread;

/// Runs `work` until it completes, a signal arrives, or `time_max` elapses, and then runs
/// `cleanup`. A panic hook also runs `cleanup`, because a release build aborts on panic and runs no
/// destructors.
///
/// # Errors
/// The error of `work`, the reason why it was interrupted, or the error of `cleanup`.
pub fn supervise<T: Send + 'static>(
    time_max: Duration,
    cleanup: impl Fn() -> Result<()> + Send + Sync + 'static,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let cleanup = Arc::new(cleanup);
    let (on_panic, previous_hook) = (cleanup.clone(), std::panic::take_hook());
    std::panic::set_hook(Box::new(move |panic| {
        previous_hook(panic);
        if let Err(error) = on_panic() {
            eprintln!("not everything was stopped: {error:#}");
        }
    }));
    let result = limited(time_max, work);
    let cleaned = cleanup();
    result.and_then(|it| cleaned.map(|()| it))
}

/// Like `supervise`, but leaves the cleanup to the caller.
///
/// # Errors
/// The error of `work`, or the reason why it was interrupted.
pub fn limited<T: Send + 'static>(
    time_max: Duration,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let (done, result) = oneshot::channel();
    std::thread::Builder::new().name("work".to_owned()).spawn(move || {
        // The receiver is gone only when the process is about to exit.
        let _ = done.send(work());
    })?;
    on_this_thread(async {
        let mut interrupted = signal(SignalKind::interrupt()).context("listening for Ctrl-C")?;
        let mut terminated = signal(SignalKind::terminate()).context("listening for SIGTERM")?;
        tokio::select! {
            outcome = result => outcome.map_err(|_| anyhow!("its thread panicked"))?,
            () = tokio::time::sleep(time_max) => bail!("timed out after {time_max:?}"),
            _ = interrupted.recv() => bail!("interrupted"),
            _ = terminated.recv() => bail!("terminated"),
        }
    })
}
