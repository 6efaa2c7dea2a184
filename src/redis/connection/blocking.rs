//! Runs a blocking command (rule 55).
//!
//! ```text
//!   read the keys --> attempt --> join the queues --> wait --> attempt --> reply
//!                                                       ^---------'
//! ```
//!
//! The attempt of a client that has left is dropped. It then sends no further request, so it cannot
//! take elements after an outage. Only a pop in flight continues, so that its elements can go back.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use tandem_os::clock;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_session::blocking::AttemptOutcome;

use super::RespConnection;
use super::socket::invalidate_all;
use crate::commands::blocking::{BlockingMode, BlockingPlan};
use crate::commands::errors::{cancelled, is_unavailable};
use crate::execution::blocking::attempt::{BlockingAttempt, BlockingProgress, BlockingReply};
use crate::execution::shared::blocked_clients::{BlockedClient, RETRY_DELAY, WaiterSignal};
use crate::resp::reply::RespReply;

/// The limit on the keys of one command, each of which needs a poll.
const KEYS_MAX: usize = 16_384;

/// An attempt may take this long after the end of the input. A client that has only closed its
/// sending side still expects a reply, and the sidecar cannot tell it from one that has left.
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);

impl RespConnection {
    /// Runs a blocking command after all earlier commands, and buffers its reply.
    pub(super) async fn block(&mut self, plan: BlockingPlan) {
        self.flush().await;
        self.socket.is_closing |= self.socket.output.is_broken();
        if self.socket.is_closing {
            return;
        }
        if self.queue.is_cancelled(&self.socket, None) {
            return self.socket.reply(cancelled()).await;
        }
        let Some(BlockingReply { reply, push_back }) = self.run_blocking(plan).await else {
            self.socket.is_closing = true;
            return;
        };
        if is_unavailable(&reply) {
            self.queue.on_failure(&mut self.socket);
        }
        let Some(push_back) = push_back else { return self.socket.reply(reply).await };
        if !self.socket.deliver(reply).await && !planted(Mutant::PopNotPushedBack) {
            let is_draining = || self.server.is_draining();
            Box::pin(push_back.run(&self.runner, self.socket.record.id, is_draining)).await;
        }
    }

    /// Returns `None` if the connection must close without a reply.
    async fn run_blocking(&mut self, mut plan: BlockingPlan) -> Option<BlockingReply> {
        if plan.keys.len() > KEYS_MAX {
            let message = format!("ERR cannot block on more than {KEYS_MAX} keys");
            return Some(RespReply::error(message).into());
        }
        let cluster = self.server.cluster.clone();
        let deadline = plan.timeout.map(|timeout| clock::now() + Span::from(timeout));
        let has_expired = || deadline.is_some_and(|deadline| deadline <= clock::now());
        let id = cluster.blocked.next_id();
        plan.bind(self.database);
        // The client's place in the queues of its keys, after an attempt that found nothing.
        let mut place: Option<BlockedClient> = None;
        let mut retry_deadline = None;
        loop {
            let mut woken_by = None;
            if let Some(place) = &place {
                match self.wait_for_signal(place, deadline).await? {
                    WaiterSignal::End(reply) => return Some(reply.into()),
                    WaiterSignal::Attempt(key) => woken_by = Some(key),
                }
            }
            // A client that moves elements to a stalled key set stays out of the queues until that
            // key set answers, or it would hold up later clients.
            if plan.destination().is_some_and(|key| cluster.is_suspect(key)) {
                place = None;
                woken_by = None;
            }
            let attempt = self.attempt(&mut plan, woken_by.as_ref(), &mut place, retry_deadline);
            let outcome = match attempt.await? {
                BlockingProgress::Done(error) if matches!(error.reply, RespReply::Error(_)) => {
                    return Some(error);
                }
                BlockingProgress::Done(reply) => {
                    place.inspect(|place| place.report(AttemptOutcome::Served));
                    return Some(reply);
                }
                BlockingProgress::Empty if woken_by.is_some() && has_expired() => {
                    return Some(RespReply::NullArray.into());
                }
                BlockingProgress::Empty => AttemptOutcome::Empty,
                // Nothing shows that the keys are empty.
                BlockingProgress::Failed(error) if has_expired() => return Some(error.into()),
                BlockingProgress::Failed(_) => {
                    self.socket.while_invalidating(tokio::time::sleep(RETRY_DELAY)).await;
                    if !self.may_wait() {
                        return None;
                    }
                    AttemptOutcome::Failed
                }
            };
            // Only a retry is cut short, so a short timeout does not fail on a healthy cluster.
            retry_deadline = deadline.filter(|_| outcome == AttemptOutcome::Failed);
            if let Some(place) = &place {
                place.report(outcome);
            } else if outcome == AttemptOutcome::Empty {
                if let BlockingMode::Read(read) = &mut plan.mode {
                    read.on_wait();
                }
                place = Some(cluster.blocked.join(id, self.socket.record.id, &plan));
            }
        }
    }

    /// Returns `None` if the connection must close.
    async fn wait_for_signal(
        &mut self,
        place: &BlockedClient,
        deadline: Option<Time>,
    ) -> Option<WaiterSignal> {
        while self.may_wait() && !self.socket.input.is_full() {
            let left = deadline.map(|deadline| Duration::from(deadline.since(clock::now())));
            let signal = tokio::select! {
                biased;
                () = self.wait(true) => continue,
                signal = place.signal() => signal,
                () = tokio::time::sleep(left.unwrap_or_default()), if left.is_some() => {
                    WaiterSignal::End(RespReply::NullArray)
                }
            };
            self.socket.unanswered.on_unblocked();
            return Some(signal);
        }
        None
    }

    /// As in Redis, the end of the input ends a wait, also after a half-close.
    fn may_wait(&mut self) -> bool {
        self.socket.input.read_ahead();
        !self.socket.is_closing && !self.socket.input.has_ended() && !self.server.is_draining()
    }

    /// Runs an attempt, which fails by `deadline` unless its write may have been applied. Returns
    /// `None` if the client has left. A move that stalls gives up its place in the queue, because
    /// the cause may be its destination.
    async fn attempt(
        &mut self,
        plan: &mut BlockingPlan,
        woken_by: Option<&Bytes>,
        place: &mut Option<BlockedClient>,
        deadline: Option<Time>,
    ) -> Option<BlockingProgress> {
        let cluster = &self.server.cluster;
        let left = deadline.map_or(Duration::MAX, |deadline| deadline.since(clock::now()).into());
        let timeout = cluster.options.timeout.min(left.max(RETRY_DELAY));
        let attempt = BlockingAttempt::new(&self.runner, self.database, timeout);
        let keys = plan.keys.clone();
        let is_move = plan.destination().is_some();
        let stall = async {
            if is_move && place.is_some() {
                tokio::time::sleep(cluster.stall_timeout()).await;
                *place = None;
            }
        };
        let is_caching = self.socket.is_caching();
        let departure = async {
            tokio::time::sleep(HALF_CLOSE_GRACE).await;
            // Further pops must read these keys first, so that they can be abandoned.
            keys.iter().for_each(|key| cluster.blocked.set_backlog(key, false));
            self.socket.input.until_ended().await;
        };
        let mut running = Box::pin(attempt.run(plan, woken_by));
        tokio::select! {
            biased;
            _ = join(stall, departure) => {}
            progress = &mut running => return Some(progress),
            never = invalidate_all(&self.socket.record.pushes, &mut self.socket.output),
                if is_caching => never,
        }
        if !attempt.is_popping() && !planted(Mutant::AttemptOutlivesClient) {
            return None;
        }
        // The client has left, so its connection no longer counts against the limit.
        self.permit = None;
        Some(running.await)
    }
}
