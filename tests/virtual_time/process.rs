//! A process of a virtual world: a group of tasks that can be killed at any await point.
//!
//! Each process is a separate `LocalSet` on the world's only thread. Dropping it drops every task,
//! connection and buffer at once, like SIGKILL.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, ready};

use anyhow::Result;
use tandem_os::clock;
use tandem_protocol::time::Span;
use tandem_sim::Node;
use tokio::task::{LocalSet, spawn_local};

use super::network::Net;
use super::wait;

/// A running or exited process.
pub struct Process {
    /// None once the process was killed or has exited.
    tasks: Rc<RefCell<Option<LocalSet>>>,
    /// The result of the main task.
    outcome: Rc<RefCell<Option<Result<()>>>>,
    net: Arc<Net>,
    node: Node,
}

impl Process {
    /// Starts a process on `node` that exits when `body` completes.
    pub fn start(
        net: &Arc<Net>,
        node: Node,
        body: impl Future<Output = Result<()>> + 'static,
    ) -> Process {
        let tasks = LocalSet::new();
        let outcome = Rc::new(RefCell::new(None));
        let reported = outcome.clone();
        tasks.spawn_local(async move {
            let ended = body.await;
            if let Err(error) = &ended {
                println!("{node} ended at {:?}: {error:#}", clock::now());
            }
            reported.replace(Some(ended));
        });
        let tasks = Rc::new(RefCell::new(Some(tasks)));
        let (net, held_tasks) = (net.clone(), tasks.clone());
        let process =
            Process { tasks: held_tasks, outcome: outcome.clone(), net: net.clone(), node };
        let mut computing = None;
        spawn_local(poll_fn(move |cx| {
            let busy = net.busy_for(node);
            if busy > Span::ZERO {
                ready!(computing.insert(Box::pin(wait::pause(busy))).as_mut().poll(cx));
            }
            let mut held = tasks.borrow_mut();
            let Some(running) = held.as_mut() else { return Poll::Ready(()) };
            net.enter(node);
            let idle = Pin::new(running).poll(cx);
            if idle.is_pending() && outcome.borrow().is_none() {
                return Poll::Pending;
            }
            // The main task has completed, so drop the other tasks.
            drop(held.take());
            net.unplug(node);
            Poll::Ready(())
        }));
        process
    }

    /// Kills the process at once.
    pub fn kill(&self) {
        if let Some(tasks) = self.tasks.borrow_mut().take() {
            drop(tasks);
            self.net.unplug(self.node);
        }
    }

    /// The main task's result, if the process exited by itself. Returned once.
    pub fn take_outcome(&self) -> Option<Result<()>> {
        self.outcome.borrow_mut().take()
    }

    #[must_use]
    pub fn runs(&self) -> bool {
        self.tasks.borrow().is_some()
    }
}
