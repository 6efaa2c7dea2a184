//! One client's connection: its state, and the loop that reads commands and writes replies.

use std::io;
use std::rc::Rc;

use bytes::Bytes;
use tandem_client::{CommandPipeline, Session};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tokio::io::{AsyncRead, AsyncWrite};

use super::dispatch::Backlog;
use super::input::Input;
use super::output::{Output, value_bytes};
use super::port::{Hold, Port};
use super::reply::{Reply, Version};
use super::request::{Fault, Requests};
use super::subscriptions::Subscriptions;
use super::transaction::{Queue, Watched};
use super::wave::Wave;

/// Bytes of replies that gather before they are written.
const WRITE_BYTES: usize = 64 << 10;

/// How often a long pipeline uses its socket and yields to other connections.
pub const POLL_INTERVAL: Span = Span::from_millis(5);

pub struct Connection {
    pub port: Rc<Port>,
    pub id: u64,
    pub session: Session,
    pub pipeline: CommandPipeline,
    pub version: Version,
    pub name: Bytes,
    /// The client has not authenticated.
    pub is_stranger: bool,
    /// The commands since `MULTI`.
    pub queue: Option<Queue>,
    pub watched: Watched,
    pub closes: bool,
    pub subscriptions: Subscriptions,
    /// The commands that were parsed and have not run yet.
    pub wave: Wave,
    pub backlog: Backlog,
    pub input: Input,
    output: Output,
    /// The connection's share of the memory for buffers.
    hold: Hold,
    polled_at: Time,
}

impl Connection {
    #[must_use]
    pub fn new(
        port: Rc<Port>,
        id: u64,
        session: Session,
        reader: Box<dyn AsyncRead + Unpin>,
        writer: Box<dyn AsyncWrite + Unpin>,
    ) -> Connection {
        let is_stranger = port.options.password.is_some();
        Connection {
            id,
            pipeline: session.command_pipeline(),
            session,
            version: Version::Two,
            name: Bytes::new(),
            is_stranger,
            queue: None,
            watched: Watched::default(),
            closes: false,
            subscriptions: Subscriptions::default(),
            wave: Wave::default(),
            backlog: Backlog::default(),
            input: Input::new(reader, Requests::new(port.sizes(), is_stranger)),
            output: Output::new(writer),
            hold: port.hold(),
            polled_at: clock::now(),
            port,
        }
    }

    /// Serves the client until it leaves.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn serve(&mut self) -> io::Result<()> {
        while !self.closes {
            self.run_received().await;
            if self.closes || self.input.has_ended() {
                break;
            }
            self.wait().await;
        }
        while !self.output.buffer.is_empty() {
            self.output.write_some().await;
        }
        self.output.shutdown().await
    }

    /// Runs all complete commands.
    async fn run_received(&mut self) {
        self.polled_at = clock::now();
        while !self.closes {
            match self.input.next(self.is_stranger) {
                Ok(Some(received)) => self.dispatch(received).await,
                Ok(None) if self.wave.is_empty() => break,
                // More commands may be read ahead meanwhile.
                Ok(None) => self.flush().await,
                Err(Fault(message)) => {
                    self.flush().await;
                    self.close_with(Reply::Error(message));
                }
            }
        }
        self.output.try_write();
    }

    /// Waits until the client sends or reads, or a subscription has messages.
    async fn wait(&mut self) {
        if !self.hold.hold(self.input.buffered_bytes()) {
            let message = "ERR the sidecar's buffer for incomplete commands is full; retry later";
            return self.close_with(Reply::error(message));
        }
        self.update_hold();
        let is_sent = self.output.buffer.is_empty();
        if is_sent {
            let buffer = std::mem::take(&mut self.output.buffer);
            self.port.keep_spare(std::mem::take(&mut self.wave), buffer);
        }
        let messages = tokio::select! {
            biased;
            () = self.output.write_some(), if !is_sent => Ok(Vec::new()),
            () = self.input.read(&self.port) => Ok(Vec::new()),
            messages = self.subscriptions.next(), if is_sent => messages,
        };
        if is_sent {
            (self.wave, self.output.buffer) = self.port.take_spare();
        }
        match messages {
            Ok(messages) => messages.iter().for_each(|it| self.output.push(it, self.version)),
            Err(error) => self.close_with(error),
        }
    }

    /// Buffers a reply. At the buffer's limit, waits until the client reads.
    pub(super) async fn reply(&mut self, reply: Reply) {
        // A client without the password must not be able to take much memory.
        let limit = if self.is_stranger { WRITE_BYTES } else { self.port.options.reply_bytes_max };
        // Only a read can fail here: a transaction checks its replies before it commits.
        let reply = self.port.check_reply_size(value_bytes(&reply)).err().unwrap_or(reply);
        self.output.push(&self.explain_denial(reply), self.version);
        if self.output.buffer.len() >= WRITE_BYTES.min(limit) {
            self.output.try_write();
            while !self.update_hold() && self.output.buffer.len() >= WRITE_BYTES
                || self.output.buffer.len() > limit
            {
                self.write_or_close().await;
            }
        }
        if clock::now().since(self.polled_at) >= POLL_INTERVAL && self.input.buffered_bytes() > 0 {
            self.output.try_write();
            self.input.read_ahead(&self.port);
            self.update_hold();
            tokio::task::yield_now().await;
            self.polled_at = clock::now();
        }
    }

    /// Puts the real reason into `NOPERM` if the sidecar is revoked; `client::Error` lacks it.
    fn explain_denial(&self, reply: Reply) -> Reply {
        if matches!(&reply, Reply::Error(message) if message.starts_with("NOPERM "))
            && let Some(reason) = self.port.client.revocation()
        {
            return Reply::Error(format!("NOPERM access denied: {reason}"));
        }
        reply
    }

    /// Whether the connection's buffers fit into the memory that all connections share.
    fn update_hold(&mut self) -> bool {
        self.hold.hold(self.input.buffered_bytes() + self.output.buffer.len())
    }

    async fn write_or_close(&mut self) {
        let timeout = self.port.options.timeout;
        if tokio::time::timeout(timeout, self.output.write_some()).await.is_err() {
            tracing::error!(
                client = self.id,
                buffered_bytes = self.output.buffer.len(),
                limit_bytes = self.port.options.reply_bytes_max,
                "closing a Redis connection that is not reading its replies (see \
                 --resp-reply-buffer)"
            );
            self.abort();
        }
    }

    /// Drops the unsent replies and the commands that have not run.
    pub(super) fn abort(&mut self) {
        self.output.discard();
        self.wave = Wave::default();
        self.closes = true;
    }

    fn close_with(&mut self, error: Reply) {
        self.output.push(&self.explain_denial(error), self.version);
        self.closes = true;
    }

    /// Forgets all that the client has set.
    pub fn reset(&mut self) {
        self.subscriptions = Subscriptions::default();
        self.queue = None;
        self.watched = Watched::default();
        self.name = Bytes::new();
        self.version = Version::Two;
        self.is_stranger = self.port.options.password.is_some();
    }
}
