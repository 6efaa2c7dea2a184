//! Bounds the open HTTP connections by evicting the least recently used one.
//!
//! Making a new connection wait instead would let idle keep-alive connections block a liveness
//! probe, which would then kill a healthy process.

use std::cell::Cell;
use std::future::Future;
use std::rc::Rc;

use tokio::task::{JoinHandle, spawn_local};

const CONNECTIONS_MAX: usize = 64;

/// How recently a connection was used, on a logical clock that all connections share.
pub struct ConnectionActivity {
    clock: Rc<Cell<u64>>,
    last: Cell<u64>,
}

impl ConnectionActivity {
    /// Makes the connection the most recently used one.
    pub fn touch(&self) {
        self.clock.set(self.clock.get() + 1);
        self.last.set(self.clock.get());
    }

    /// The connection streams events, and is evicted last.
    pub fn pin(&self) {
        self.last.set(u64::MAX);
    }
}

/// The tasks that serve connections.
#[derive(Default)]
pub struct HttpConnections {
    clock: Rc<Cell<u64>>,
    open: Vec<(Rc<ConnectionActivity>, JoinHandle<()>)>,
}

impl HttpConnections {
    /// Spawns the task of a new connection, which keeps its `ConnectionActivity` up to date.
    pub async fn spawn<F>(&mut self, serve: impl FnOnce(Rc<ConnectionActivity>) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        self.open.retain(|(_, task)| !task.is_finished());
        if self.open.len() >= CONNECTIONS_MAX
            && let Some(oldest) = (0..self.open.len()).min_by_key(|&it| self.open[it].0.last.get())
        {
            let (_, task) = self.open.remove(oldest);
            task.abort();
            // Waits until the socket is closed. The error only says that the task was aborted.
            let _ = task.await;
        }
        let activity =
            Rc::new(ConnectionActivity { clock: self.clock.clone(), last: Cell::new(0) });
        activity.touch();
        self.open.push((activity.clone(), spawn_local(serve(activity))));
    }
}
