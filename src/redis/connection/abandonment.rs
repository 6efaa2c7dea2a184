//! Ends the commands that wait beyond `--timeout` for a client that has left (rules 49 and 55).
//!
//! An attempt that is dropped sends no further request, so it cannot take elements after an outage.
//! Only a blocking pop in flight continues, because the sidecar must push its elements back.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use tandem_os::clock;
use tandem_protocol::time::Time;

use super::RespConnection;
use super::blocking::{ATTEMPT_TIMEOUT, BlockingProgress, PIPELINED_BYTES_MAX};
use super::input::ConnectionReader;
use crate::commands::blocking::BlockingPlan;
use crate::execution::blocked_clients::{BlockedClient, RETRY_DELAY};
use crate::resp::parser::RequestParser;
use crate::state::RespServer;

/// An attempt may take this long after the end of the input. A client that has only closed its
/// sending side still expects a reply, and the sidecar cannot tell it from one that has left.
const HALF_CLOSE_GRACE: Duration = Duration::from_secs(1);

impl RespConnection {
    /// Runs commands that do not block. If they may have removed data, they outlast `--timeout`
    /// only while the client is connected.
    pub(super) async fn while_connected<T>(&mut self, work: impl AsyncFnOnce(&Self) -> T) -> T {
        let (mut input, mut recipient) = (self.take_input(), self.recipient.take());
        let departure = async {
            tokio::time::sleep(self.server.options.timeout).await;
            tokio::select! {
                () = until_ended(&mut input, &self.server) => {}
                () = self.server.until_draining() => {}
            }
            recipient = None;
            std::future::pending().await
        };
        let output = tokio::select! {
            biased;
            output = work(self) => output,
            never = departure => never,
        };
        (self.input, self.recipient) = (input, recipient);
        output
    }

    /// Takes the input, so that it can be read while a command borrows the connection.
    fn take_input(&mut self) -> ConnectionReader {
        let parser = RequestParser::new(self.server.limits(), false);
        let no_input = ConnectionReader::new(Box::new(tokio::io::empty()), parser);
        std::mem::replace(&mut self.input, no_input)
    }

    /// Runs an attempt, which fails by `deadline` unless its write may have been applied. Returns
    /// `None` if the client has left. A move that stalls gives up `client`, its place in the queue,
    /// because the cause may be its destination.
    pub(super) async fn attempt_while_connected(
        &mut self,
        plan: &mut BlockingPlan,
        turn: Option<&Bytes>,
        client: &mut Option<BlockedClient>,
        deadline: Option<Time>,
    ) -> Option<BlockingProgress> {
        let left = deadline.map_or(Duration::MAX, |it| it.since(clock::now()).into());
        let timeout = self.server.options.timeout.min(left.max(RETRY_DELAY));
        let session = self.session.with_timeout(timeout).with_commit_timeout(ATTEMPT_TIMEOUT);
        let session = std::mem::replace(&mut self.session, session);
        let (mut input, mut slot) = (self.take_input(), self.slot.take());
        let (keys, is_popping) = (plan.keys.clone(), Cell::new(false));
        let is_move = plan.destination().is_some();
        let stall = async {
            if is_move && client.is_some() {
                tokio::time::sleep(self.stall_timeout()).await;
                *client = None;
            }
        };
        let departure = async {
            tokio::time::sleep(HALF_CLOSE_GRACE).await;
            // Further pops must read these keys first, so that they can be abandoned.
            keys.iter().for_each(|key| self.server.blocked.set_backlog(key, false));
            until_ended(&mut input, &self.server).await;
        };
        let mut attempt = Box::pin(self.attempt(plan, turn, &is_popping));
        let mut progress = tokio::select! {
            biased;
            _ = join(stall, departure) => None,
            progress = &mut attempt => Some(progress),
        };
        if progress.is_none() && is_popping.get() {
            slot = None;
            progress = Some((&mut attempt).await);
        }
        drop(attempt);
        (self.session, self.input, self.slot) = (session, input, slot);
        progress
    }
}

/// Reads ahead, as far as the limits on buffers allow, until the input ends.
async fn until_ended(input: &mut ConnectionReader, server: &RespServer) {
    let bytes_max = PIPELINED_BYTES_MAX.min(input.buffered_bytes() + server.free_buffer_bytes());
    while !input.has_ended() {
        if input.buffered_bytes() > bytes_max {
            return std::future::pending().await;
        }
        input.read(server).await;
    }
}
