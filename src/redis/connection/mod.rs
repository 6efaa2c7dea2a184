//! One client's connection: its state, and the loop that reads commands and writes replies.

mod abandonment;
mod atomic;
mod backlog;
mod blocking;
mod client_commands;
mod dispatch;
mod input;
mod local_commands;
mod multi;
mod optimistic;
mod output;
mod pending;
mod pipeline;
mod push_back;
mod scripts;
mod subscriptions;
mod yielding;

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use tandem_client::{CommandPipeline, Recipient, RecipientGuard, Session};
use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::time::{Span, Time};
use tandem_session::pipeline::RecentKeySets;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::OwnedSemaphorePermit;

use crate::execution::coalescing::CoalescedCommands;
use crate::execution::offload::has_many_elements;
use crate::execution::script_groups::OptimisticCommands;
use crate::resp::failure::Failure;
use crate::resp::parser::{ProtocolError, RequestParser};
use crate::resp::reply::{RespReply, RespVersion};
use crate::state::clients::ClientRecord;
use crate::state::{BufferReservation, RespServer, SpareBuffers};
use backlog::BacklogAfterFailure;
use input::ConnectionReader;
use multi::{MultiState, WatchedKeys};
use output::ConnectionWriter;
use pending::{ClientReplyMode, UnansweredCommands};
pub use pipeline::PipelineQueue;
use subscriptions::Subscriptions;
use yielding::AwaitedKeys;

/// Buffered replies are written to the socket once they reach this size.
const WRITE_BYTES: usize = 64 << 10;

/// While the sidecar drains, a socket is closed once its client has been silent for this long.
const LINGER: Duration = Duration::from_secs(1);

/// How often a long pipeline uses its socket and yields to other connections.
pub const POLL_INTERVAL: Span = Span::from_millis(5);

pub struct RespConnection {
    pub server: Rc<RespServer>,
    pub id: u64,
    pub session: Session,
    /// Dropped when the client no longer waits for a reply; see `abandonment.rs`.
    recipient: Option<RecipientGuard>,
    /// Sends the requests of `coalesced`.
    pub requests: CommandPipeline,
    pub version: RespVersion,
    /// What `CLIENT LIST` shows.
    record: Rc<ClientRecord>,
    unanswered: UnansweredCommands,
    pub database: Database,
    /// The client has not authenticated.
    pub needs_auth: bool,
    /// The commands since `MULTI`.
    pub multi: Option<MultiState>,
    pub watched: WatchedKeys,
    pub is_closing: bool,
    pub subscriptions: Subscriptions,
    /// Commands that were parsed and have not run yet; see `dispatch.rs`.
    pub queue: PipelineQueue,
    pub coalesced: CoalescedCommands,
    pub scripts: OptimisticCommands,
    /// The cluster refused a command of the latest pipeline.
    pub was_refused: bool,
    /// The key sets whose commits the connection may share with others.
    recent_sets: RefCell<RecentKeySets>,
    /// The connection's share of `--resp-clients`.
    pub slot: Option<OwnedSemaphorePermit>,
    pub backlog: BacklogAfterFailure,
    awaited_keys: AwaitedKeys,
    pub input: ConnectionReader,
    output: ConnectionWriter,
    /// The connection's share of the memory for buffers.
    reservation: BufferReservation,
    polled_at: Time,
    /// The latest reading of the clock. Commands that are parsed together share one reading, and so
    /// do replies that arrive together.
    now: Time,
}

impl RespConnection {
    #[must_use]
    pub fn new(
        server: Rc<RespServer>,
        record: Rc<ClientRecord>,
        session: Session,
        reader: Box<dyn AsyncRead + Unpin>,
        writer: Box<dyn AsyncWrite + Unpin>,
    ) -> RespConnection {
        let (needs_auth, now) = (server.options.password.is_some(), clock::now());
        let (recipient, guard) = Recipient::new();
        RespConnection {
            id: record.id,
            requests: session.command_pipeline(),
            session: session.with_recipients([recipient]),
            recipient: Some(guard),
            version: RespVersion::Resp2,
            record,
            unanswered: UnansweredCommands::default(),
            database: Database::DEFAULT,
            needs_auth,
            multi: None,
            watched: WatchedKeys::default(),
            is_closing: false,
            subscriptions: Subscriptions::default(),
            queue: PipelineQueue::default(),
            coalesced: CoalescedCommands::default(),
            scripts: OptimisticCommands::default(),
            was_refused: false,
            recent_sets: RefCell::default(),
            slot: None,
            backlog: BacklogAfterFailure::default(),
            awaited_keys: AwaitedKeys::default(),
            input: ConnectionReader::new(reader, RequestParser::new(server.limits(), needs_auth)),
            output: ConnectionWriter::new(writer),
            reservation: server.reserve_buffer(),
            polled_at: now,
            now,
            server,
        }
    }

    /// Serves the client until it disconnects or the sidecar drains.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn serve(&mut self) -> io::Result<()> {
        while !self.is_closing {
            self.run_received().await;
            self.unanswered.release();
            if self.is_closing || self.input.has_ended() {
                break;
            }
            self.wait().await;
        }
        if self.server.is_draining() && !self.subscriptions.is_empty() {
            Box::pin(self.deliver_published()).await;
        }
        self.output.write_all().await;
        self.output.shutdown().await?;
        // Input that reaches a closed socket resets it, which drops the replies in transit.
        while self.server.is_draining() && !self.output.is_broken() && !self.input.has_ended() {
            let discard = self.input.discard(&self.server);
            if Box::pin(tokio::time::timeout(LINGER, discard)).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    /// Runs all complete commands.
    async fn run_received(&mut self) {
        self.now = clock::now();
        self.polled_at = self.now;
        while !self.is_closing {
            match self.input.next(self.needs_auth) {
                _ if self.record.is_killed() => self.abort(),
                _ if self.server.is_draining() => {
                    self.flush().await;
                    self.is_closing = true;
                }
                Ok(Some(received)) => self.dispatch(received).await,
                Ok(None) if !self.has_buffered_commands() => break,
                // More commands may be read ahead meanwhile.
                Ok(None) => self.flush().await,
                Err(ProtocolError(message)) => {
                    self.flush().await;
                    self.close_with(RespReply::error(message));
                }
            }
        }
        self.output.try_write();
    }

    /// Waits until the client sends or reads, a subscription has messages, or the sidecar drains.
    async fn wait(&mut self) {
        if !self.reservation.resize(self.input.buffered_bytes()) {
            let message = "ERR the sidecar's buffer for incomplete commands is full; retry later";
            return self.close_with(RespReply::error(message));
        }
        self.update_reservation();
        self.publish_activity();
        let is_sent = self.output.buffer.is_empty();
        if is_sent {
            self.server.keep_spare(SpareBuffers {
                queue: std::mem::take(&mut self.queue),
                coalesced: std::mem::take(&mut self.coalesced),
                replies: std::mem::take(&mut self.output.buffer),
            });
        }
        let messages = tokio::select! {
            biased;
            () = self.output.write_some(), if !is_sent => Ok(()),
            () = self.input.read(&self.server) => Ok(()),
            messages = self.subscriptions.ready(is_sent) => messages,
            () = self.server.until_draining() => Ok(()),
        };
        if is_sent {
            SpareBuffers {
                queue: self.queue,
                coalesced: self.coalesced,
                replies: self.output.buffer,
            } = self.server.take_spare();
        }
        self.is_closing |= self.record.is_killed();
        match messages {
            Ok(()) => self.buffer_messages(),
            Err(error) if is_sent => self.close_with(error),
            Err(_) => self.abort(),
        }
    }

    /// Buffers a reply. At the buffer's limit, waits until the client reads.
    pub(super) async fn reply(&mut self, reply: RespReply) {
        self.now = clock::now();
        self.reply_in_batch(reply).await;
    }

    /// Like `reply`, for a caller that has updated `now` since it last waited.
    async fn reply_in_batch(&mut self, reply: RespReply) {
        // A client without the password must not be able to take much memory.
        let limit = if self.needs_auth { WRITE_BYTES } else { self.server.options.reply_bytes_max };
        match self.note_reply(&reply, self.now) {
            true if has_many_elements(&reply) => {
                Box::pin(self.output.push_large(reply, self.version)).await;
            }
            true => self.output.push(&self.explain_denial(reply), self.version),
            false => {}
        }
        if self.output.buffer.len() >= WRITE_BYTES.min(limit) {
            self.output.try_write();
            while !self.update_reservation() && self.output.buffer.len() >= WRITE_BYTES
                || self.output.buffer.len() > limit
            {
                self.write_or_close().await;
            }
            self.now = clock::now();
        }
        if self.now.since(self.polled_at) >= POLL_INTERVAL && self.input.buffered_bytes() > 0 {
            self.output.try_write();
            self.input.read_ahead(&self.server);
            self.update_reservation();
            tokio::task::yield_now().await;
            self.now = clock::now();
            self.polled_at = self.now;
        }
    }

    /// Adds the reason to `NOPERM` if the sidecar's certificate is revoked. `client::Error` does
    /// not carry the reason.
    fn explain_denial(&self, reply: RespReply) -> RespReply {
        if matches!(reply, RespReply::Error(Failure::Denied(_)))
            && let Some(reason) = self.server.client.revocation()
        {
            return RespReply::Error(Failure::Denied(format!("access denied: {reason}")));
        }
        reply
    }

    /// Whether the connection's buffers fit into the memory that all connections share.
    fn update_reservation(&mut self) -> bool {
        self.reservation.resize(self.input.buffered_bytes() + self.output.buffer.len())
    }

    async fn write_or_close(&mut self) {
        let timeout = self.server.options.timeout;
        if tokio::time::timeout(timeout, self.output.write_some()).await.is_err() {
            tracing::error!(
                client = self.id,
                buffered_bytes = self.output.buffer.len(),
                limit_bytes = self.server.options.reply_bytes_max,
                "closing a Redis connection that is not reading its replies (see \
                 --resp-reply-buffer)"
            );
            self.abort();
        }
    }

    /// Drops the unsent replies and the commands that have not run.
    pub(super) fn abort(&mut self) {
        self.output.discard();
        self.queue = PipelineQueue::default();
        self.coalesced = CoalescedCommands::default();
        self.scripts = OptimisticCommands::default();
        self.is_closing = true;
    }

    fn close_with(&mut self, error: RespReply) {
        self.output.push(&self.explain_denial(error), self.version);
        self.is_closing = true;
    }

    /// Restores the state of a new connection (`RESET`).
    pub fn reset(&mut self) {
        self.subscriptions = Subscriptions::default();
        self.multi = None;
        self.watched = WatchedKeys::default();
        let mut labels = self.record.labels.borrow_mut();
        labels.name.clear();
        (labels.no_evict, labels.no_touch) = (false, false);
        self.unanswered.set_mode(ClientReplyMode::On);
        self.database = Database::DEFAULT;
        self.version = RespVersion::Resp2;
        self.needs_auth = self.server.options.password.is_some();
    }
}
