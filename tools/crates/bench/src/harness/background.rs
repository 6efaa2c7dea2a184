//! Work that runs on other threads until it is told to stop.
//!
//! A thread is stopped by closing its channel, so an early return or a panic stops it too.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow};

/// The stop signal of one thread.
pub struct StopSignal(Receiver<()>);

impl StopSignal {
    pub fn is_set(&self) -> bool {
        self.0.try_recv() != Err(TryRecvError::Empty)
    }

    /// Sleeps for `length`, or until the signal is set.
    pub fn is_set_within(&self, length: Duration) -> bool {
        self.0.recv_timeout(length) != Err(RecvTimeoutError::Timeout)
    }
}

/// A thread that is told to stop on `finish` or on drop.
pub struct Background<T> {
    running: Sender<()>,
    thread: JoinHandle<Result<T>>,
}

impl<T: Send + 'static> Background<T> {
    pub fn start(work: impl FnOnce(&StopSignal) -> Result<T> + Send + 'static) -> Background<T> {
        let (running, receiver) = channel();
        Background { running, thread: std::thread::spawn(move || work(&StopSignal(receiver))) }
    }

    pub fn is_finished(&self) -> bool {
        self.thread.is_finished()
    }

    /// Stops the thread, and returns its result.
    pub fn finish(self) -> Result<T> {
        drop(self.running);
        joined(self.thread.join())
    }
}

/// Runs `background` on another thread until `foreground` has returned. Returns both results.
pub fn alongside<B: Send, F>(
    background: impl Fn(&StopSignal) -> Result<B> + Sync,
    foreground: impl FnOnce() -> Result<F>,
) -> Result<(B, F)> {
    let (mut results, result) = alongside_each([()], |(), stop| background(stop), foreground)?;
    Ok((results.remove(0), result))
}

/// Like `alongside`, with a thread for each of `items`. An error of `foreground` takes precedence.
pub fn alongside_each<I: Send, B: Send, F>(
    items: impl IntoIterator<Item = I>,
    background: impl Fn(I, &StopSignal) -> Result<B> + Sync,
    foreground: impl FnOnce() -> Result<F>,
) -> Result<(Vec<B>, F)> {
    let background = &background;
    std::thread::scope(|scope| {
        let mut running = Vec::new();
        let mut threads = Vec::new();
        for item in items {
            let (sender, receiver) = channel();
            running.push(sender);
            threads.push(scope.spawn(move || background(item, &StopSignal(receiver))));
        }
        let result = foreground()?;
        drop(running);
        let results = threads.into_iter().map(|thread| joined(thread.join()));
        Ok((results.collect::<Result<Vec<B>>>()?, result))
    })
}

fn joined<T>(result: std::thread::Result<Result<T>>) -> Result<T> {
    result.map_err(|_| anyhow!("a background thread panicked"))?
}
