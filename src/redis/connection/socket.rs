//! A client's socket: its buffers, the replies that go into them, and the client's departure.

use std::rc::Rc;
use std::time::Duration;

use tandem_client::engine::RecipientGuard;
use tandem_os::clock;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::time::Time;

use super::input::ConnectionReader;
use super::output::ConnectionWriter;
use super::pending::UnansweredCommands;
use super::tracking::ClientTracking;
use crate::execution::shared::offload::{YIELD_INTERVAL, has_many_elements};
use crate::memory::{BufferReservation, EXEMPT_BYTES};
use crate::pubsub::{PushMessage, PushQueue};
use crate::resp::failure::Failure;
use crate::resp::reply::{RespReply, RespVersion};
use crate::state::RespServer;
use crate::state::clients::ClientRecord;
use crate::state::shared::ClientStreamHalves;

/// Buffered replies are written to the socket once they reach this size.
const WRITE_BYTES: usize = 64 << 10;

/// Invalidations wait this long for the replies that should precede them.
const INVALIDATION_DELAY_MAX: Duration = Duration::from_millis(100);

pub struct ClientSocket {
    pub server: Rc<RespServer>,
    /// What `CLIENT LIST` shows.
    pub record: Rc<ClientRecord>,
    pub input: ConnectionReader,
    pub output: ConnectionWriter,
    pub unanswered: UnansweredCommands,
    pub version: RespVersion,
    /// The client has not authenticated.
    pub needs_auth: bool,
    pub tracking: Option<Box<ClientTracking>>,
    /// No further command runs.
    pub is_closing: bool,
    /// Dropped when the client no longer waits for a reply.
    recipient: Option<RecipientGuard>,
    reservation: BufferReservation,
    /// The size of the results that wait for their turn in `output`, if that is large.
    held_bytes: usize,
    polled_at: Time,
    /// The latest reading of the clock. Commands that are parsed together share one reading, and so
    /// do replies that arrive together.
    pub now: Time,
}

impl ClientSocket {
    pub fn new(
        server: Rc<RespServer>,
        record: Rc<ClientRecord>,
        (reader, writer): ClientStreamHalves,
        recipient: RecipientGuard,
    ) -> ClientSocket {
        let needs_auth = server.shared.options.needs_auth();
        let now = clock::now();
        ClientSocket {
            input: ConnectionReader::new(server.clone(), reader, needs_auth),
            output: ConnectionWriter::new(writer),
            unanswered: UnansweredCommands::new(server.clone(), record.clone()),
            reservation: server.user.buffers.reserve(),
            held_bytes: 0,
            server,
            record,
            version: RespVersion::Resp2,
            needs_auth,
            tracking: None,
            is_closing: false,
            recipient: Some(recipient),
            polled_at: now,
            now,
        }
    }

    /// The connection has become another user's.
    pub fn move_to(&mut self, server: &Rc<RespServer>) {
        self.unanswered.move_to(server.clone());
        (self.server, self.input.server) = (server.clone(), server.clone());
        self.reservation = server.user.buffers.reserve();
        self.update_reservation();
    }

    /// The connection's task runs again, after a wait for its client.
    pub fn on_wake_up(&mut self) {
        self.now = clock::now();
        self.polled_at = self.now;
    }

    /// Buffers a reply. At the buffer's limit, waits until the client reads.
    pub async fn reply(&mut self, reply: RespReply) {
        self.now = clock::now();
        self.reply_in_batch(reply).await;
    }

    /// Like `reply`, for a caller that has updated `now` since it last waited.
    pub async fn reply_in_batch(&mut self, reply: RespReply) {
        // A client without the password must not be able to take much memory.
        let limit = match self.needs_auth {
            true => WRITE_BYTES,
            false => self.server.cluster.options.reply_bytes_max,
        };
        self.buffer_reply(reply).await;
        if self.output.buffer.len() >= WRITE_BYTES.min(limit) {
            self.output.try_write();
            while !self.update_reservation() && self.output.buffer.len() >= WRITE_BYTES
                || self.output.buffer.len() > limit
            {
                self.write_or_close().await;
            }
            self.now = clock::now();
        }
        // A long pipeline uses its socket, and yields to other connections.
        if self.now.since(self.polled_at) >= YIELD_INTERVAL && self.input.buffered_bytes() > 0 {
            self.output.try_write();
            self.input.read_ahead();
            self.update_reservation();
            tokio::task::yield_now().await;
            self.on_wake_up();
        }
    }

    /// Buffers a reply without waiting for the client, even above the buffer's limit.
    pub async fn buffer_reply(&mut self, reply: RespReply) {
        if let Some(tracking) = &mut self.tracking
            && tracking.is_ordered()
        {
            let answered = self.record.commands.get() - self.unanswered.count() as u64;
            for push in Box::pin(tracking.preceding_invalidations(self.now, answered)).await {
                if self.version == RespVersion::Resp3 {
                    self.output.push(&push, self.version);
                }
            }
        }
        match self.unanswered.on_reply(&reply, self.now) {
            true if has_many_elements(&reply) => {
                Box::pin(self.output.push_large(reply, self.version)).await;
            }
            true => self.output.push(&self.explain_error(reply), self.version),
            false => {}
        }
    }

    /// Counts the results that the caller keeps while earlier replies wait for the client. Returns
    /// false if the shared memory has no room for them.
    pub fn hold_results(&mut self, bytes: usize) -> bool {
        let is_large = bytes > EXEMPT_BYTES;
        let fits = !(is_large && self.server.user.buffers.is_overdrawn());
        if is_large || self.held_bytes > 0 {
            self.held_bytes = if is_large { bytes } else { 0 };
            self.update_reservation();
        }
        fits
    }

    /// Sends a reply that has the only copy of some data. Returns false only if the socket has
    /// refused a part of it, so that the data is never delivered twice (rule 55). The end of the
    /// input proves nothing, because a half-closed client still reads.
    pub async fn deliver(&mut self, reply: RespReply) -> bool {
        self.input.read_ahead();
        if self.input.has_ended() {
            if self.unanswered.on_reply(&reply, clock::now()) {
                self.output.push(&reply, self.version);
            }
            self.output.write_all_with_probe().await;
        } else {
            self.reply(reply).await;
            self.output.try_write();
            Box::pin(self.write_while_reading()).await;
        }
        self.now = clock::now();
        self.is_closing |= self.output.is_broken();
        !self.output.is_broken()
    }

    /// Writes all replies. A client may send its whole pipeline before it reads any.
    async fn write_while_reading(&mut self) {
        while !self.output.buffer.is_empty() {
            let may_read =
                self.update_reservation() && !self.input.has_ended() && !self.input.is_full();
            tokio::select! {
                biased;
                () = self.output.write_some() => {}
                () = self.input.read(), if may_read => {}
            }
        }
    }

    /// Runs commands that do not block. If they may have removed data, they outlast `--timeout`
    /// only while the client is connected (rule 49).
    pub async fn while_connected<T>(&mut self, work: impl AsyncFnOnce() -> T) -> T {
        let is_caching = self.is_caching();
        let departure = async {
            tokio::time::sleep(self.server.cluster.options.timeout).await;
            tokio::select! {
                biased;
                () = self.input.until_ended() => {}
                () = self.server.until_draining() => {}
            }
            self.recipient = None;
            std::future::pending().await
        };
        tokio::select! {
            biased;
            output = work() => output,
            never = departure => never,
            never = invalidate_all(&self.record.pushes, &mut self.output), if is_caching => never,
        }
    }

    /// Waits for the cluster, without delaying the invalidation of the client's cache.
    pub async fn while_invalidating<T>(&mut self, work: impl Future<Output = T>) -> T {
        let is_caching = self.is_caching();
        tokio::select! {
            biased;
            output = work => output,
            never = invalidate_all(&self.record.pushes, &mut self.output), if is_caching => never,
        }
    }

    pub fn is_caching(&self) -> bool {
        self.tracking.is_some() && self.version == RespVersion::Resp3
    }

    /// Adds the causes that `client::Error` does not carry: a revoked certificate to `NOPERM`, the
    /// unreachable servers to `TRYAGAIN` and `UNCERTAIN`, and the state of a namespace.
    fn explain_error(&self, mut reply: RespReply) -> RespReply {
        match &mut reply {
            RespReply::Error(Failure::Denied(cause)) => {
                if let Some(reason) = self.server.cluster.client.revocation() {
                    *cause = format!("access denied: {reason}");
                } else if self.server.user.keyspace() != Keyspace::Shared {
                    let name = &self.server.user.name;
                    return RespReply::no_effect(format!(
                        "the namespace {name} is offline or deleted, or this password is retired"
                    ));
                }
            }
            RespReply::Error(Failure::OutOfSpace(cause))
                if let Some(options) = &*self.server.cluster.user().namespace.read()
                    && let Some(bytes_max) = options.bytes_max
                    && cause.contains(tandem_client::QUOTA_EXCEEDED) =>
            {
                let name = &self.server.user.name;
                *cause = format!(
                    "command not allowed when used memory > 'maxmemory' ({bytes_max} bytes); \
                     delete keys, or raise the size of the namespace {name}"
                );
            }
            RespReply::Error(Failure::NoEffect(cause) | Failure::Unknown(cause)) => {
                let workers = self.server.shared.unreachable_workers();
                if !workers.is_empty() {
                    let names = Vec::from_iter(workers.iter().take(3).map(ToString::to_string));
                    *cause = format!("{cause}; this sidecar cannot reach {}", names.join(", "));
                }
            }
            _ => {}
        }
        reply
    }

    /// Whether the input alone fits into the memory that all connections share.
    pub fn reserve_input(&mut self) -> bool {
        let fits = self.reservation.resize(self.input.buffered_bytes());
        self.update_reservation();
        fits
    }

    /// Whether both buffers and the held results fit into the memory that all connections share.
    fn update_reservation(&mut self) -> bool {
        let buffered_bytes = self.input.buffered_bytes() + self.output.buffer.len();
        self.reservation.resize(buffered_bytes + self.held_bytes)
    }

    async fn write_or_close(&mut self) {
        let options = &self.server.cluster.options;
        if tokio::time::timeout(options.timeout, self.output.write_some()).await.is_err() {
            tracing::error!(
                client = self.record.id,
                buffered_bytes = self.output.buffer.len(),
                limit_bytes = options.reply_bytes_max,
                "closing a Redis connection that is not reading its replies (see \
                 --resp-reply-buffer)"
            );
            self.abort();
        }
    }

    /// Drops the unsent replies, and closes the connection.
    pub fn abort(&mut self) {
        self.output.discard();
        self.is_closing = true;
    }

    pub fn close_with(&mut self, error: RespReply) {
        self.output.push(&self.explain_error(error), self.version);
        self.is_closing = true;
    }
}

/// Clears the client's cache while its invalidations wait for a slow command. They stay queued,
/// because that command's reply may need them.
pub async fn invalidate_all<T>(pushes: &PushQueue, output: &mut ConnectionWriter) -> T {
    let message = PushMessage::InvalidateAll.into_reply(RespVersion::Resp3, false).map(Box::new);
    loop {
        Box::pin(tokio::time::sleep(INVALIDATION_DELAY_MAX)).await;
        if let Some(message) = message.as_ref().filter(|_| pushes.has_messages()) {
            output.push(message, RespVersion::Resp3);
            output.try_write();
        }
    }
}
