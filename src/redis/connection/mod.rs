//! One client's connection: its state, and the loop that reads commands and writes replies.
//!
//! | Type | Owns |
//! |---|---|
//! | `ClientSocket` | the input and output buffers, and the commands that wait for a reply |
//! | `CommandQueue` | the commands that have not run, their order, and their cancellation |
//! | `MultiState`, `WatchedKeys` | the commands since `MULTI`, and the keys since `WATCH` |
//! | `Subscriptions` | the channels and patterns, and their messages |

mod authentication;
mod backlog;
mod blocking;
mod client_commands;
mod dispatch;
mod idle;
mod input;
mod local_commands;
mod multi;
mod output;
mod pending;
mod queue;
mod snapshot;
mod socket;
mod subscriptions;
mod tracking;
mod yielding;

use std::io;
use std::rc::Rc;
use std::time::Duration;

use tandem_client::Session;
use tandem_client::engine::Recipient;
use tandem_protocol::database::Database;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_session::pipeline::ConnectionId;
use tokio::sync::OwnedSemaphorePermit;

use crate::execution::runner::{CommandRunner, InfoSource};
use crate::pubsub::PushMessage;
use crate::resp::failure::Failure;
use crate::resp::parser::ProtocolError;
use crate::resp::reply::RespReply;
use crate::state::clients::ClientRecord;
use crate::state::shared::ClientStreamHalves;
use crate::state::{RespServer, SpareBuffers};
use multi::{MultiState, WatchedKeys};
use queue::CommandQueue;
use socket::ClientSocket;
use subscriptions::Subscriptions;
use yielding::AwaitedKeys;

/// While the sidecar drains, a socket is closed once its client has been silent for this long.
const LINGER: Duration = Duration::from_secs(1);

/// With more unsent replies, pushes stay in their queue, which is bounded.
const PUSH_BUFFER_BYTES_MAX: usize = 1 << 20;
/// The output buffer takes the messages of subscriptions until it has this size.
const MESSAGE_BUFFER_BYTES: usize = 64 << 10;

pub struct RespConnection {
    server: Rc<RespServer>,
    /// Returns to the server's pool.
    session: Session,
    socket: ClientSocket,
    runner: CommandRunner,
    queue: CommandQueue,
    database: Database,
    multi: Option<MultiState>,
    watched: WatchedKeys,
    subscriptions: Subscriptions,
    awaited_keys: AwaitedKeys,
    /// The connection's share of `--resp-clients`.
    permit: Option<OwnedSemaphorePermit>,
}

fn executor_on(server: &Rc<RespServer>, session: Session) -> CommandRunner {
    let described = server.clone();
    let info: InfoSource = Rc::new(move |sections| {
        let server = described.clone();
        Box::pin(async move { crate::introspection::info::run(&server, &sections).await })
    });
    CommandRunner::new(server.cluster.clone(), session, info)
}

impl RespConnection {
    #[must_use]
    pub fn new(
        server: Rc<RespServer>,
        record: Rc<ClientRecord>,
        halves: ClientStreamHalves,
        permit: OwnedSemaphorePermit,
    ) -> RespConnection {
        let (recipient, guard) = Recipient::new();
        let recipient = (!planted(Mutant::RemovalTimesOut)).then_some(recipient);
        let session = authentication::take_session(&server);
        let runner = executor_on(&server, session.engine().with_recipients(recipient));
        RespConnection {
            queue: CommandQueue::new(ConnectionId(record.id), runner.clone()),
            socket: ClientSocket::new(server.clone(), record, halves, guard),
            database: server.cluster.options.database,
            server,
            session,
            runner,
            multi: None,
            watched: WatchedKeys::default(),
            subscriptions: Subscriptions::default(),
            awaited_keys: AwaitedKeys::default(),
            permit: Some(permit),
        }
    }

    /// Serves the client until it disconnects or the sidecar drains.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn serve(&mut self) -> io::Result<()> {
        while !self.socket.is_closing {
            self.run_received().await;
            self.socket.unanswered.release();
            if self.socket.is_closing || self.socket.input.has_ended() {
                break;
            }
            self.wait(false).await;
        }
        if self.server.is_draining() && !self.subscriptions.is_empty() {
            Box::pin(self.subscriptions.deliver_published(&mut self.socket, &self.runner)).await;
        }
        let ClientSocket { input, output, .. } = &mut self.socket;
        output.write_all().await;
        output.shutdown().await?;
        // Input that reaches a closed socket resets it, which drops the replies in transit.
        while self.server.is_draining() && !output.is_broken() && !input.has_ended() {
            if Box::pin(tokio::time::timeout(LINGER, input.discard())).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    pub fn close(self) {
        let server = self.server.clone();
        let record = self.socket.record.clone();
        let session = self.session.clone();
        drop(self);
        server.registry.remove(&record);
        server.sessions.borrow_mut().push(session);
    }

    /// Runs all complete commands.
    async fn run_received(&mut self) {
        self.socket.on_wake_up();
        while !self.socket.is_closing {
            match self.socket.input.next(self.socket.needs_auth) {
                _ if self.socket.record.is_killed() => self.socket.abort(),
                _ if self.server.is_draining() => {
                    self.flush().await;
                    self.socket.is_closing = true;
                }
                Ok(Some(received)) => self.dispatch(received).await,
                Ok(None) if self.queue.is_empty() => break,
                // More commands may be read ahead meanwhile.
                Ok(None) => {
                    self.flush().await;
                    self.buffer_pushes();
                }
                Err(ProtocolError(message)) => {
                    self.flush().await;
                    self.socket.close_with(RespReply::error(message));
                }
            }
        }
        self.buffer_pushes();
        self.socket.output.try_write();
    }

    /// Is called only while no read is running, so an invalidation follows the reply that it
    /// affects.
    fn buffer_pushes(&mut self) {
        let RespConnection { socket, subscriptions, .. } = self;
        if socket.record.pushes.has_messages() && socket.output.buffer.len() < PUSH_BUFFER_BYTES_MAX
        {
            for message in socket.record.pushes.take() {
                socket.is_closing |= message == PushMessage::CommandsMissed;
                if let Some(reply) = message.into_reply(socket.version, !subscriptions.is_empty()) {
                    socket.output.push(&reply, socket.version);
                }
            }
        }
    }

    /// Runs the queued commands, and buffers their replies.
    fn flush(&mut self) -> impl Future<Output = ()> {
        self.queue.flush(&mut self.socket)
    }

    /// Waits until the client sends or reads, a subscription has messages, or the sidecar drains.
    async fn wait(&mut self, is_blocked: bool) {
        if !self.socket.reserve_input() {
            let message = "ERR the sidecar's buffer for incomplete commands is full; retry later";
            return self.socket.close_with(RespReply::error(message));
        }
        self.publish_activity();
        let RespConnection { server, socket, queue, subscriptions, .. } = self;
        let is_sent = socket.output.buffer.is_empty();
        // An idle connection lends its empty buffers to the other connections of its thread.
        if is_sent {
            server.keep_spare(SpareBuffers {
                queue: std::mem::take(&mut queue.pipelined),
                coalesced: std::mem::take(&mut queue.coalesced),
                replies: std::mem::take(&mut socket.output.buffer),
            });
        }
        // As in Redis, a client that waits for messages or elements is never idle.
        let may_be_idle = subscriptions.is_empty() && !is_blocked;
        let mut is_idle = false;
        let messages = tokio::select! {
            biased;
            () = socket.output.write_some(), if !is_sent => Ok(()),
            () = socket.input.read() => Ok(()),
            messages = subscriptions.ready(is_sent) => messages,
            () = socket.record.pushes.ready(), if is_sent => Ok(()),
            () = server.until_draining() => Ok(()),
            () = idle::timeout(&server.user, socket.now), if may_be_idle => {
                is_idle = true;
                Ok(())
            }
        };
        if is_idle && !server.user.monitors.has(&socket.record.pushes) {
            socket.abort();
        }
        if is_sent {
            SpareBuffers {
                queue: queue.pipelined,
                coalesced: queue.coalesced,
                replies: socket.output.buffer,
            } = server.take_spare();
        }
        socket.is_closing |= socket.record.is_killed();
        match messages {
            Ok(()) => subscriptions.buffer_messages(socket, MESSAGE_BUFFER_BYTES),
            // Some libraries crash on a reply that answers no command.
            Err(error) if server.user.keyspace() != Keyspace::Shared => {
                tracing::info!(namespace = server.user.name, ?error, "closing a subscriber");
                if let RespReply::Error(Failure::Denied(_)) = error
                    && let Some(login) = &*socket.record.login.borrow()
                {
                    server.shared.on_login_refused(login);
                }
                socket.is_closing = true;
                if !is_sent {
                    socket.abort();
                }
            }
            Err(error) if is_sent => socket.close_with(error),
            Err(_) => socket.abort(),
        }
        self.buffer_pushes();
    }
}
