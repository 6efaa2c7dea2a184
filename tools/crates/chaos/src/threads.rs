//! Named threads whose panics become errors, and the locks that those threads share.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{Builder, JoinHandle};

use anyhow::{Context, Result, anyhow};

/// A thread that returns a `T` or fails. Dropping it detaches the thread.
pub type Thread<T> = JoinHandle<Result<T>>;

/// # Errors
/// The thread cannot start.
pub fn spawn<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<Thread<T>> {
    let spawned = Builder::new().name(name.to_owned()).spawn(work);
    spawned.with_context(|| format!("starting the thread '{name}'"))
}

/// # Errors
/// The thread failed or panicked.
pub fn join<T>(thread: Thread<T>) -> Result<T> {
    let name = thread.thread().name().unwrap_or_default().to_owned();
    thread.join().map_err(|_| anyhow!("the thread '{name}' panicked"))?
}

/// Ignores poisoning, so that a run can still be reported after one of its threads has panicked.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
