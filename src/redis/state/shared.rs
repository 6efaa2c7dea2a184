//! The state that makes several threads one Redis server.
//!
//! State that every command changes, such as the counters and the connections, belongs to one
//! thread (`RespServer`), and is read by a call to that thread (`threads.rs`). The state here is
//! shared instead. `GET` and `SET` only read atomic variables of it, which rarely change.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64};
use std::sync::{Arc, OnceLock};

use futures_util::future::LocalBoxFuture;
use parking_lot::{Mutex, RwLock};
use tandem_client::NamespaceLogins;
use tandem_client::engine::MemoryPool;
use tandem_os::clock;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{SidecarId, UNREACHABLE_SERVERS_MAX, WorkerAddress};
use tandem_protocol::time::{Span, Time};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;

use super::namespaces::NamespaceTable;
use super::reports::SidecarLocation;
use super::stats::CommandLatencyObserver;
use super::tcp::ClientTcpStream;
use super::threads::{SidecarThreadInbox, SidecarThreads};
use super::users::{DEFAULT_USER, NamedUsers, SharedUser};
use crate::memory::{BufferBudget, working_memory};
use crate::options::SidecarOptions;
use crate::random::random_number;

/// The reading and the writing half of a client's connection.
pub type ClientStreamHalves = (Box<dyn AsyncRead + Unpin>, Box<dyn AsyncWrite + Unpin>);

/// Performs the server's side of a TLS handshake. This crate does not depend on a TLS library.
pub type RespTlsHandshake = Arc<
    dyn Fn(ClientTcpStream) -> LocalBoxFuture<'static, io::Result<ClientStreamHalves>>
        + Send
        + Sync,
>;

/// Blocks until it has an RDB file of all keys. This crate does not depend on backups.
pub type SnapshotSource = Arc<dyn Fn() -> Result<File, String> + Send + Sync>;

/// Like `SnapshotSource` for a namespace, given its passwords.
pub type NamespaceSnapshotSource =
    Arc<dyn Fn(Keyspace, NamespaceLogins) -> Result<File, String> + Send + Sync>;

/// How often an HTTP request is logged.
const HTTP_REPORT_INTERVAL: Span = Span::from_millis(60_000);

/// The state that all threads of a sidecar share.
pub struct SharedSidecar {
    pub options: SidecarOptions,
    /// Creates the observer of each `RespServer`.
    pub latency_observers: OnceLock<Box<dyn Fn() -> CommandLatencyObserver + Send + Sync>>,
    pub namespace_snapshots: OnceLock<NamespaceSnapshotSource>,
    pub(crate) default_user: Arc<SharedUser>,
    pub(crate) users: RwLock<NamedUsers>,
    /// Without it, no password of a namespace is accepted.
    pub(super) namespaces: OnceLock<NamespaceTable>,
    /// The ID in the default user's reports, under which the namespaces report too.
    pub(super) report_id: OnceLock<SidecarId>,
    pub(super) location: OnceLock<SidecarLocation>,
    pub(crate) snapshot_permit: Semaphore,
    pub(crate) threads: SidecarThreads,
    pub(crate) tls: Option<RespTlsHandshake>,
    pub(crate) since: Time,
    /// Identifies this process in `INFO`.
    pub(crate) run_id: u64,
    /// The TCP port, or 0.
    pub(crate) port: AtomicU16,
    pub(crate) last_client_id: AtomicU64,
    /// Each connection holds a permit, also after it was killed and until it has ended.
    pub(crate) connection_permits: Arc<Semaphore>,
    /// Each TLS handshake in progress holds a permit.
    pub(crate) handshake_permits: Semaphore,
    pub(super) buffers: Arc<BufferBudget>,
    pub(crate) working_memory: Arc<MemoryPool>,
    pub(crate) is_draining: AtomicBool,
    http_reported_at: Mutex<Option<Time>>,
    unreachable_workers: Mutex<Vec<WorkerAddress>>,
}

impl SharedSidecar {
    /// Also returns an inbox for each thread, which passes it to `RespServer::run`. With `tls`,
    /// every TCP connection starts with that handshake.
    #[must_use]
    pub fn new(
        options: SidecarOptions,
        tls: Option<RespTlsHandshake>,
    ) -> (Arc<SharedSidecar>, Vec<SidecarThreadInbox>) {
        let (threads, inboxes) = SidecarThreads::new(options.threads);
        let permits = options.clients_max.min(Semaphore::MAX_PERMITS);
        let buffers = BufferBudget::new(options.transaction_bytes_max, options.reply_bytes_max);
        let shared = SharedSidecar {
            latency_observers: OnceLock::new(),
            default_user: SharedUser::new(DEFAULT_USER, &options, buffers.clone()),
            namespace_snapshots: OnceLock::new(),
            namespaces: OnceLock::new(),
            report_id: OnceLock::new(),
            users: RwLock::default(),
            location: OnceLock::new(),
            snapshot_permit: Semaphore::new(1),
            threads,
            tls,
            since: clock::now(),
            run_id: random_number(),
            port: AtomicU16::new(0),
            last_client_id: AtomicU64::new(0),
            connection_permits: Arc::new(Semaphore::new(permits)),
            handshake_permits: Semaphore::new(permits),
            buffers,
            working_memory: working_memory(&options),
            is_draining: AtomicBool::new(false),
            http_reported_at: Mutex::default(),
            unreachable_workers: Mutex::default(),
            options,
        };
        (Arc::new(shared), inboxes)
    }

    /// Waits until every thread serves its inbox. Returns false if a thread has ended instead.
    pub async fn until_started(&self) -> bool {
        self.threads.call_all(|_| ()).await.len() == self.threads.count()
    }

    /// One worker of each server that this sidecar cannot reach.
    #[must_use]
    pub fn unreachable_workers(&self) -> Vec<WorkerAddress> {
        self.unreachable_workers.lock().clone()
    }

    /// Sets the workers that the error replies and the reports name (rule 73).
    pub fn set_unreachable_workers(&self, mut workers: Vec<WorkerAddress>) {
        workers.truncate(UNREACHABLE_SERVERS_MAX);
        *self.unreachable_workers.lock() = workers;
    }

    pub(crate) fn report_http_request(&self) {
        let mut reported_at = self.http_reported_at.lock();
        let now = clock::now();
        if reported_at.is_none_or(|it| now.since(it) >= HTTP_REPORT_INTERVAL) {
            *reported_at = Some(now);
            tracing::warn!(
                "closing a Redis connection that sent an HTTP request (POST or Host:); this may \
                 be a cross-protocol scripting attack"
            );
        }
    }
}
