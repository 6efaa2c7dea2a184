//! An open loop: operations start when they are due, whether or not earlier operations have
//! completed.
//!
//! A session sends all due operations as one batch, in one write.

use std::future::poll_fn;
use std::task::{Context, Poll};

use anyhow::Result;
use tandem_os::clock;

use super::arrivals::Inbox;
use super::{OpGenerator, OpTicket, Pipeline, Window};
use crate::throughput::stats::SharedStats;

/// The limit on a session's operations in flight. Further due operations queue, and the queueing
/// counts as latency.
pub const IN_FLIGHT_MAX: usize = 2_048;

/// One session of an open loop.
pub(super) struct Session<P> {
    pub(super) pipeline: P,
    pub(super) source: OpGenerator,
    pub(super) inbox: Inbox,
    pub(super) stats: SharedStats,
    pub(super) window: Window,
}

impl<P: Pipeline> Session<P> {
    /// Runs all due operations until the pacer stops, and waits for the last one.
    pub(super) async fn run(mut self) -> Result<()> {
        let (mut in_flight, mut done) = (0, Vec::new());
        loop {
            let over = poll_fn(|cx| self.turn(cx, &mut in_flight, &mut done)).await?;
            let now = clock::now();
            for ticket in done.drain(..) {
                if let Some((request, ticket)) = self.source.follow_up(&ticket) {
                    self.pipeline.submit(request, ticket);
                    continue;
                }
                in_flight -= 1;
                self.stats.borrow_mut().on_due_done(&self.window, now, &ticket);
            }
            if over {
                break;
            }
        }
        // An operation that was due but never started has a latency of at least this much.
        let now = clock::now();
        let mut stats = self.stats.borrow_mut();
        while let Some(due) = self.inbox.take() {
            stats.on_left_over(&self.window, due, now.since(due));
        }
        Ok(())
    }

    /// Starts the due operations; ready with true once the run is over.
    fn turn(
        &mut self,
        context: &mut Context<'_>,
        in_flight: &mut usize,
        done: &mut Vec<OpTicket>,
    ) -> Poll<Result<bool>> {
        let over = self.inbox.listen(context);
        while !over && *in_flight < IN_FLIGHT_MAX {
            let Some(due) = self.inbox.take() else { break };
            let (request, ticket) = self.source.next(due);
            self.pipeline.submit(request, ticket);
            *in_flight += 1;
        }
        if over && *in_flight == 0 {
            return Poll::Ready(Ok(true));
        }
        self.pipeline.poll(context, done).map_ok(|()| false)
    }
}
