//! The state and limits that one user's connections on one thread share.

pub mod clients;
pub mod cluster_usage;
mod drain;
mod monitors;
mod namespace_reports;
pub mod namespaces;
pub mod parameters;
mod profile;
pub mod reports;
pub mod shared;
pub mod slowlog;
pub mod stats;
pub mod tcp;
pub mod threads;
pub mod tracked_stream;
pub mod users;

use std::cell::{OnceCell, RefCell, RefMut};
use std::io;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::BytesMut;
use tandem_client::{Client, Session};
use tokio::io::{AsyncRead, ReadBuf};

use crate::commands::scripts::limits::ScriptLimits;
use crate::execution::cluster::ClusterAccess;
use crate::execution::shared::pipelines::PipelineQueue;
use crate::execution::steps::coalescing::CoalescedCommands;
use crate::options::SidecarOptions;
use crate::pubsub::PubSub;
use crate::resp::parser::RequestLimits;
use clients::ClientRegistry;
use cluster_usage::ClusterUsageCache;
use drain::DrainState;
use profile::KeyCounters;
use shared::SharedSidecar;
use stats::{SidecarCounters, SidecarStats};
use users::SharedUser;

/// The size of the shared read buffer.
const READ_BYTES: usize = 64 << 10;

/// The size of the buffer pool, and the largest capacity for commands that is pooled.
const SPARES_MAX: usize = 128;
const SPARE_COMMANDS_MAX: usize = 256;

/// Empty buffers that an idle connection has released.
#[derive(Default)]
pub(crate) struct SpareBuffers {
    pub queue: PipelineQueue,
    pub coalesced: CoalescedCommands,
    pub replies: BytesMut,
}

/// One user on one thread: the state that its connections share.
pub struct RespServer {
    pub shared: Arc<SharedSidecar>,
    pub(crate) user: Arc<SharedUser>,
    /// The default user's server, which accepts the thread's connections and owns the `others`.
    default: Weak<RespServer>,
    others: RefCell<Vec<Rc<RespServer>>>,
    /// Only in the default user's server: the client of all namespaces on this thread.
    namespace_client: OnceCell<Client>,
    pub(crate) cluster: Rc<ClusterAccess>,
    pub(crate) pubsub: Rc<PubSub>,
    pub(crate) drain: Rc<DrainState>,
    pub(crate) registry: ClientRegistry,
    pub(crate) stats: Rc<RefCell<SidecarStats>>,
    pub(crate) key_counters: RefCell<KeyCounters>,
    /// Only the first thread's cache is used.
    usage: ClusterUsageCache,
    /// Sessions of closed connections, reused because servers keep a deduplication record for each.
    pub(crate) sessions: RefCell<Vec<Session>>,
    /// All users of the thread share these buffers.
    buffer: Rc<RefCell<Box<[u8]>>>,
    spares: Rc<RefCell<Vec<SpareBuffers>>>,
}

impl RespServer {
    /// The default user's server. Must run in a Tokio `LocalSet`.
    #[must_use]
    pub fn new(shared: Arc<SharedSidecar>, client: Client) -> Rc<RespServer> {
        let SidecarOptions { script_time_max, script_bytes_max, .. } = shared.options;
        ScriptLimits { time_max: script_time_max, bytes_max: script_bytes_max }.install();
        RespServer::of_user(shared.clone(), shared.default_user.clone(), client, None)
    }

    fn of_user(
        shared: Arc<SharedSidecar>,
        user: Arc<SharedUser>,
        client: Client,
        default: Option<&Rc<RespServer>>,
    ) -> Rc<RespServer> {
        client.session().engine().share_memory(shared.working_memory.clone());
        let cluster = ClusterAccess::new(
            user.execution.clone(),
            shared.options.in_keyspace(user.keyspace()),
            client,
        );
        cluster.buffers.get_or_init(|| user.buffers.clone());
        let observer = shared.latency_observers.get().map(|new_observer| new_observer());
        Rc::new_cyclic(|own| RespServer {
            pubsub: PubSub::new(cluster.clone(), user.pubsub.clone()),
            shared,
            user,
            default: default.map_or_else(|| own.clone(), Rc::downgrade),
            others: RefCell::default(),
            namespace_client: OnceCell::new(),
            cluster,
            drain: default.map(|server| server.drain.clone()).unwrap_or_default(),
            registry: ClientRegistry::default(),
            stats: Rc::new(RefCell::new(SidecarStats { observer, ..SidecarStats::default() })),
            key_counters: RefCell::default(),
            usage: ClusterUsageCache::default(),
            sessions: RefCell::default(),
            spares: default.map(|server| server.spares.clone()).unwrap_or_default(),
            buffer: default.map_or_else(
                || Rc::new(RefCell::new(vec![0; READ_BYTES].into())),
                |server| server.buffer.clone(),
            ),
        })
    }

    /// This thread's counters, including those that its cluster client keeps.
    pub(crate) fn counters(&self) -> RefMut<'_, SidecarCounters> {
        let mut counters = RefMut::map(self.stats.borrow_mut(), |stats| &mut stats.counters);
        counters.two_phase_commits +=
            self.cluster.session.engine().take_two_phase_commits(self.user.keyspace());
        counters
    }

    /// Reads from a client through the shared buffer, so that idle connections need no buffer.
    ///
    /// # Errors
    /// The connection broke.
    pub(crate) async fn read(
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
    pub(crate) fn keep_spare(&self, buffers: SpareBuffers) {
        let SpareBuffers { queue, coalesced, replies } = &buffers;
        assert!(
            queue.commands.is_empty() && coalesced.is_empty() && replies.is_empty(),
            "no client gets another client's replies"
        );
        let is_small = queue.commands.capacity().max(coalesced.capacity()) <= SPARE_COMMANDS_MAX
            && replies.capacity() <= READ_BYTES;
        let mut spares = self.spares.borrow_mut();
        if is_small && spares.len() < SPARES_MAX {
            spares.push(buffers);
        }
    }

    pub(crate) fn take_spare(&self) -> SpareBuffers {
        self.spares.borrow_mut().pop().unwrap_or_default()
    }

    pub(crate) fn limits(&self) -> RequestLimits {
        let arg_bytes_max = self.cluster.value_bytes_max();
        // The two largest values always fit.
        let command_bytes_max =
            self.shared.options.transaction_bytes_max.max(2 * arg_bytes_max + (1 << 20));
        RequestLimits { arg_bytes_max, command_bytes_max }
    }
}
