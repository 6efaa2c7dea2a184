//! Calls to the threads that serve connections.
//!
//! A call runs between two steps of its thread's tasks, so it sees the effects of every command
//! whose reply a client has received. A thread calls itself in the same way as any other.

use std::num::NonZeroUsize;
use std::rc::Rc;

use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;

use super::RespServer;

/// Further callers wait, including the accept loop.
const QUEUED_CALLS_MAX: usize = 256;

type ThreadCall = Box<dyn FnOnce(&Rc<RespServer>) + Send>;

/// The calls that wait for one thread.
pub struct SidecarThreadInbox(mpsc::Receiver<ThreadCall>);

/// The senders to all inboxes. A thread that has ended is left out of all results; its end stops
/// the sidecar.
pub struct SidecarThreads(Vec<mpsc::Sender<ThreadCall>>);

impl SidecarThreads {
    pub fn new(count: NonZeroUsize) -> (SidecarThreads, Vec<SidecarThreadInbox>) {
        let channels = (0..count.get()).map(|_| mpsc::channel(QUEUED_CALLS_MAX));
        let (senders, inboxes) = channels.map(|it| (it.0, SidecarThreadInbox(it.1))).unzip();
        (SidecarThreads(senders), inboxes)
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Queues a call for one thread, without waiting for it to run.
    pub async fn post(&self, thread: usize, call: impl FnOnce(&Rc<RespServer>) + Send + 'static) {
        drop(self.0[thread].send(Box::new(call)).await);
    }

    /// Runs a function on one thread.
    async fn call<T: Send + 'static>(
        &self,
        thread: usize,
        call: impl FnOnce(&Rc<RespServer>) -> T + Send + 'static,
    ) -> Option<T> {
        let (reply, result) = oneshot::channel();
        self.post(thread, |server| drop(reply.send(call(server)))).await;
        result.await.ok()
    }

    /// Runs a function on every thread.
    pub async fn call_all<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Rc<RespServer>) -> T + Clone + Send + 'static,
    ) -> Vec<T> {
        let calls = (0..self.count()).map(|thread| self.call(thread, call.clone()));
        join_all(calls).await.into_iter().flatten().collect()
    }

    /// Runs a task on one thread, and waits for its result.
    pub async fn run<F: Future<Output: Send> + 'static>(
        &self,
        thread: usize,
        task: impl FnOnce(Rc<RespServer>) -> F + Send + 'static,
    ) -> Option<F::Output> {
        let (reply, result) = oneshot::channel();
        let spawn = |server: &Rc<RespServer>| {
            let task = task(server.clone());
            spawn_local(async { drop(reply.send(task.await)) });
        };
        self.post(thread, spawn).await;
        result.await.ok()
    }

    /// Runs a task on every thread, and waits for all results.
    pub async fn run_all<F: Future<Output: Send> + 'static>(
        &self,
        task: impl FnOnce(Rc<RespServer>) -> F + Clone + Send + 'static,
    ) -> Vec<F::Output> {
        let tasks = (0..self.count()).map(|thread| self.run(thread, task.clone()));
        join_all(tasks).await.into_iter().flatten().collect()
    }
}

impl RespServer {
    /// Serves the connections and the calls that arrive in this thread's inbox, forever.
    pub async fn run(self: &Rc<RespServer>, SidecarThreadInbox(mut calls): SidecarThreadInbox) {
        self.cluster.prefetch_partitioner();
        while let Some(call) = calls.recv().await {
            call(self);
        }
    }
}
