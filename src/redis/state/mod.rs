//! The state and limits that the connections of one thread share.

pub mod clients;
pub mod cluster_usage;
mod drain;
mod format;
pub mod shared;
pub mod slowlog;
pub mod stats;
pub mod threads;
pub mod tracked_stream;

use std::cell::{Cell, RefCell};
use std::io;
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::BytesMut;
use tandem_client::{Client, Session};
use tandem_protocol::database::Database;
use tandem_protocol::placement::Partitioner;
use tandem_session::coordinator::TransactionLimits;
use tokio::io::{AsyncRead, ReadBuf};

use crate::commands::databases::{CommandScope, check_name};
use crate::connection::PipelineQueue;
use crate::execution::blocked_clients::BlockedClients;
use crate::execution::coalescing::CoalescedCommands;
use crate::execution::pipelines::PipelineRunner;
use crate::pubsub::PubSub;
use crate::resp::parser::RequestLimits;
use crate::resp::reply::{RespReply, value_bytes};
use crate::state::clients::ClientRegistry;
use crate::state::cluster_usage::ClusterUsageCache;
use crate::state::stats::SidecarStats;
use drain::DrainState;
use format::KnownFormat;
use shared::SharedSidecar;

/// The sidecar's options.
#[derive(Clone, Debug)]
pub struct SidecarOptions {
    pub password: Option<Vec<u8>>,
    /// Whether `FLUSHALL` may delete all keys.
    pub may_flush: bool,
    /// Whether a transaction that cannot be atomic may run without atomicity: an oversized one, or
    /// at format 1 one that spans key sets.
    pub allow_split: bool,
    /// Whether the single-key commands of a pipeline run concurrently.
    pub is_unordered: bool,
    /// The limit on a connection's reply buffer.
    pub reply_bytes_max: usize,
    /// The limit on a script's processor time.
    pub script_time_max: Duration,
    /// The initial threshold of `SLOWLOG`. `None` disables the log.
    pub slowlog_threshold: Option<Duration>,
    /// The connection limit.
    pub clients_max: usize,
    /// The number of threads that serve connections.
    pub threads: NonZeroUsize,
    /// The timeout of an operation.
    pub timeout: Duration,
}

/// The limits of a transaction that consists of steps. The largest value always fits in its reply.
pub(crate) fn transaction_limits(session: &Session, reply_bytes_max: usize) -> TransactionLimits {
    let read_bytes_max = Some(reply_bytes_max.max(session.value_bytes_max()));
    TransactionLimits { patience: None, read_bytes_max }
}

/// Empty buffers that an idle connection has released.
#[derive(Default)]
pub struct SpareBuffers {
    pub queue: PipelineQueue,
    pub coalesced: CoalescedCommands,
    pub replies: BytesMut,
}

/// Bytes of commands and replies that all connections may buffer, beyond one full reply buffer.
const BUFFERED_BYTES_MAX: usize = 1 << 30;

/// A connection that buffers at most this much is exempt from the shared limit.
const EXEMPT_BYTES: usize = 64 << 10;

/// Reservations are rounded down to a multiple of this size, so that small commands and messages
/// do not change the sum that all threads share.
const RESERVATION_UNIT: usize = 4 << 10;

/// The size of the shared read buffer.
const READ_BYTES: usize = 64 << 10;

/// The size of the buffer pool, and the largest capacity for commands that is pooled.
const SPARES_MAX: usize = 128;
const SPARE_COMMANDS_MAX: usize = 256;

/// One thread of the RESP server: the state that its connections share.
pub struct RespServer {
    pub shared: Arc<SharedSidecar>,
    pub client: Client,
    pub options: SidecarOptions,
    pub blocked: Rc<BlockedClients>,
    pub pipelines: PipelineRunner,
    format: KnownFormat,
    /// The cluster's mapping of keys to key sets, which never changes.
    partitioner: Cell<Option<Partitioner>>,
    /// By database.
    scopes: [CommandScope; Database::COUNT as usize],
    /// The connections, including those that were killed and have not ended yet.
    pub(crate) clients: Cell<usize>,
    pub(crate) drain: DrainState,
    pub(crate) registry: ClientRegistry,
    pub(crate) stats: RefCell<SidecarStats>,
    /// Only the first thread's cache is used.
    pub(crate) usage: ClusterUsageCache,
    /// For requests that belong to no connection.
    pub(crate) session: Session,
    pub(crate) pubsub: PubSub,
    /// Sessions of closed connections, reused because a cluster client can open only a limited
    /// number.
    pub(crate) sessions: RefCell<Vec<Session>>,
    buffer: RefCell<Box<[u8]>>,
    spares: RefCell<Vec<SpareBuffers>>,
}

impl RespServer {
    /// Must run on a thread of `net::run_on_thread`.
    #[must_use]
    pub fn new(shared: Arc<SharedSidecar>, client: Client) -> Rc<RespServer> {
        let options = shared.options.clone();
        crate::commands::scripts::limits::set_time_max(options.script_time_max);
        let session = client.session().with_timeout(options.timeout);
        let scope = |database| CommandScope { database, subscribers: shared.pubsub.counts.clone() };
        Rc::new(RespServer {
            blocked: BlockedClients::new(shared.wait_queues.clone(), &session),
            pipelines: PipelineRunner::spawn(
                session.clone(),
                options.timeout,
                options.reply_bytes_max,
            ),
            format: KnownFormat::new(session.clone()),
            scopes: Database::ALL.map(scope),
            shared,
            client,
            options,
            partitioner: Cell::new(None),
            clients: Cell::new(0),
            drain: DrainState::default(),
            registry: ClientRegistry::default(),
            stats: RefCell::default(),
            usage: ClusterUsageCache::default(),
            session,
            sessions: RefCell::default(),
            pubsub: PubSub::default(),
            spares: RefCell::default(),
            buffer: RefCell::new(vec![0; READ_BYTES].into()),
        })
    }

    /// Reads from a client through the shared buffer, so that idle connections need no buffer.
    ///
    /// # Errors
    /// The connection broke.
    pub async fn read(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        into: &mut BytesMut,
    ) -> io::Result<usize> {
        std::future::poll_fn(|context| {
            let mut buffer = self.buffer.borrow_mut();
            let mut read = ReadBuf::new(&mut buffer);
            ready!(Pin::new(&mut *stream).poll_read(context, &mut read))?;
            into.extend_from_slice(read.filled());
            Poll::Ready(Ok(read.filled().len()))
        })
        .await
    }

    /// Returns an idle connection's buffers to the pool, unless they are large.
    pub(super) fn keep_spare(&self, buffers: SpareBuffers) {
        let SpareBuffers { queue, coalesced, replies } = &buffers;
        assert!(
            queue.is_empty() && coalesced.is_empty() && replies.is_empty(),
            "no client gets another client's replies"
        );
        let is_small = queue.capacity().max(coalesced.capacity()) <= SPARE_COMMANDS_MAX
            && replies.capacity() <= READ_BYTES;
        let mut spares = self.spares.borrow_mut();
        if is_small && spares.len() < SPARES_MAX {
            spares.push(buffers);
        }
    }

    pub(super) fn take_spare(&self) -> SpareBuffers {
        self.spares.borrow_mut().pop().unwrap_or_default()
    }

    pub(crate) fn scope(&self, database: Database) -> &CommandScope {
        &self.scopes[usize::from(database.index())]
    }

    /// The cluster's limit, which a client without `cluster.toml` learns when it connects.
    #[must_use]
    pub fn value_bytes_max(&self) -> usize {
        self.session.value_bytes_max()
    }

    #[must_use]
    pub fn limits(&self) -> RequestLimits {
        let arg_bytes_max = self.value_bytes_max();
        RequestLimits { arg_bytes_max, command_bytes_max: 2 * arg_bytes_max + (16 << 20) }
    }

    /// # Errors
    /// Neither the metaserver nor a server is reachable.
    pub async fn spread(&self) -> Result<Partitioner, RespReply> {
        if let Some(partitioner) = self.partitioner.get() {
            return Ok(partitioner);
        }
        let view = self.client.view(self.options.timeout).await;
        let partitioner = view.map_err(RespReply::no_effect)?.spread();
        // A cluster that waits for its first servers has no key sets yet.
        if partitioner.count == 0 {
            return Err(RespReply::no_effect("the cluster has not created its key sets yet"));
        }
        self.partitioner.set(Some(partitioner));
        Ok(partitioner)
    }

    #[must_use]
    pub fn known_spread(&self) -> Option<Partitioner> {
        self.partitioner.get()
    }

    /// # Errors
    /// The cluster cannot store this key in the database.
    pub fn check_key(&self, database: Database, key: &[u8]) -> Result<(), RespReply> {
        check_name(database, key)?;
        let key_bytes_max = self.client.limits().key_bytes_max as usize;
        let bytes_max = key_bytes_max.saturating_sub(database.prefix().len());
        if (1..=bytes_max).contains(&key.len()) {
            return Ok(());
        }
        let cause = if key.is_empty() { "empty" } else { "too large" };
        Err(RespReply::error(format!(
            "ERR the key is {cause}; keys must be 1 to {bytes_max} bytes long"
        )))
    }

    /// # Errors
    /// A reply with so many bytes of values cannot be buffered.
    pub fn check_reply_size(&self, bytes: usize) -> Result<(), RespReply> {
        if bytes > self.options.reply_bytes_max.max(self.value_bytes_max()) {
            return Err(RespReply::error("ERR not applied: the reply exceeds --resp-reply-buffer"));
        }
        Ok(())
    }

    /// Replaces the reply to a read by an error if it cannot be buffered.
    #[must_use]
    pub fn limit_reply(&self, reply: RespReply) -> RespReply {
        self.check_reply_size(value_bytes(&reply)).err().unwrap_or(reply)
    }

    /// The bytes that connections may still buffer.
    #[must_use]
    pub fn free_buffer_bytes(&self) -> usize {
        BUFFERED_BYTES_MAX
            .saturating_add(self.options.reply_bytes_max)
            .saturating_sub(self.shared.buffered_bytes.load(Relaxed))
    }

    /// An empty reservation for a new connection.
    #[must_use]
    pub fn reserve_buffer(self: &Rc<RespServer>) -> BufferReservation {
        BufferReservation { server: self.clone(), bytes: 0 }
    }
}

/// A connection's share of the buffer memory, released on drop.
pub struct BufferReservation {
    server: Rc<RespServer>,
    bytes: usize,
}

impl BufferReservation {
    /// Sets the size of the reservation. Returns false if the shared limit is exceeded.
    pub fn resize(&mut self, bytes: usize) -> bool {
        let reserved = bytes - bytes % RESERVATION_UNIT;
        if reserved != self.bytes {
            // The addition wraps around, so it also subtracts.
            self.server.shared.buffered_bytes.fetch_add(reserved.wrapping_sub(self.bytes), Relaxed);
            self.bytes = reserved;
        }
        bytes <= EXEMPT_BYTES || self.server.free_buffer_bytes() > 0
    }
}

impl Drop for BufferReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
