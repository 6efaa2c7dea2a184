//! A bounded pool of threads for blocking work. Threads start on demand, so a worker whose data is
//! cached has none. They exit when the pool is dropped.

use std::sync::{Arc, Mutex, PoisonError, mpsc};

use anyhow::{Context, Result};
use tokio::sync::mpsc as queue;

use crate::data::executors::unpin_worker;

type Job<R> = Box<dyn FnOnce() -> R + Send>;

/// Starts jobs in order, and sends their results to one channel. The caller bounds the queue.
pub struct ThreadPool<R> {
    name: &'static str,
    /// The number of threads that may still be started.
    unstarted: usize,
    jobs: mpsc::Sender<Job<R>>,
    inbox: Arc<Mutex<mpsc::Receiver<Job<R>>>>,
    results: queue::UnboundedSender<R>,
}

impl<R: Send + 'static> ThreadPool<R> {
    pub fn new(name: &'static str, threads: usize, results: queue::UnboundedSender<R>) -> Self {
        let (jobs, inbox) = mpsc::channel();
        ThreadPool { name, unstarted: threads, jobs, inbox: Arc::new(Mutex::new(inbox)), results }
    }

    /// Queues a job.
    ///
    /// # Errors
    /// A thread cannot be started.
    pub fn run(&mut self, job: impl FnOnce() -> R + Send + 'static) -> Result<()> {
        if self.unstarted > 0 {
            let (inbox, results) = (self.inbox.clone(), self.results.clone());
            let serve = move || {
                let next = || inbox.lock().unwrap_or_else(PoisonError::into_inner).recv();
                while let Ok(job) = next() {
                    // The receiver is dropped only when the process exits.
                    let _ = results.send(job());
                }
            };
            unpin_worker();
            let thread = std::thread::Builder::new().name(self.name.to_owned());
            thread.spawn(serve).with_context(|| format!("cannot start a {} thread", self.name))?;
            self.unstarted -= 1;
        }
        // The pool itself holds the receiver.
        let _ = self.jobs.send(Box::new(job));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: jobs run concurrently, on no more threads than the limit, which exit with the pool.
    //! Method: jobs that finish only in groups of the pool's size report their threads.

    use std::collections::HashSet;
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn jobs_run_concurrently_on_a_bounded_number_of_threads() {
        let (results, mut heard) = queue::unbounded_channel();
        let mut pool = ThreadPool::new("test", 3, results);
        let barrier = Arc::new(Barrier::new(3));
        for _ in 0..12 {
            let barrier = barrier.clone();
            let job = move || {
                barrier.wait();
                std::thread::current().id()
            };
            pool.run(job).expect("a thread");
        }
        drop(pool);
        let threads: Vec<_> = std::iter::from_fn(|| heard.blocking_recv()).collect();
        assert_eq!((threads.len(), threads.iter().collect::<HashSet<_>>().len()), (12, 3));
    }
}
