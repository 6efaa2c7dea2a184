//! The configuration and the shared state of a server process, set up before its workers start.

use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result, bail, ensure};
use tandem_config::{AddressBook, ClusterConfig, Engine, ServerConfig, WorkerMemory};
use tandem_disk::durable::log::is_full;
use tandem_disk::durable::{CHECKPOINT_FILES, StoreResourceLimits};
use tandem_net::LiveCredentials;
use tandem_os::memory;
use tandem_protocol::identity::Identity;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::majority::VotersVersion;
use tandem_protocol::message::{DiskIdentity, ProcessLocation, Registration, SizeLimits};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::settings::SettingsCache;
use tandem_protocol::time::Span;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{Epoch, ServerId};

use super::access::AccessControl;
use super::client_usage::ClientLabels;
use super::links::calls::CallInbox;
use super::metrics::WorkerMetrics;
use super::redundancy::RedundancyMonitor;
use super::slow_log::SlowRequestLog;
use super::storage::opening;
use super::{files, settings, space};
use crate::process::notify::Watchdog;
use crate::process::{StateDir, StateDirError, StoredLayout, open_files, restart_check};

/// The state that all workers of a process share.
pub struct ServerContext {
    pub server: ServerConfig,
    pub location: ProcessLocation,
    pub cluster_name: String,
    pub key_sets: u16,
    /// The replication factor: that of `cluster.toml`, until the metaserver has sent its own.
    pub replicas: AtomicUsize,
    pub redundancy: Arc<RedundancyMonitor>,
    pub engine: Engine,
    /// Size of a file of a durable engine's log.
    pub log_file_bytes: u64,
    /// How far the log may grow past the checkpoint threshold while a checkpoint is in progress.
    pub log_lag_bytes: u64,
    /// The block cache and the open tables of each worker's store.
    pub store_resources: StoreResourceLimits,
    pub gauge: space::SpaceGauge,
    pub timing: Timing,
    pub idle_after: Span,
    pub scrub_interval: Span,
    pub limits: ServerLimits,
    pub script_executors: usize,
    /// The addresses of the metaservers.
    pub book: AddressBook,
    pub meta_identity: Identity,
    pub credentials: LiveCredentials,
    pub registration: Registration,
    /// The identity and the generation of a durable engine's disk.
    pub disk: Option<DiskIdentity>,
    /// The Unix time in seconds at which the disk got its generation.
    pub written: Option<i64>,
    /// See `EndpointOptions`.
    pub reset_seed: [u8; 32],
    /// The sizes of keys and values that all workers accept from clients.
    pub accepts: Mutex<SizeLimits>,
    /// The access rules for clients.
    pub access: Arc<AccessControl>,
    pub settings: Mutex<SettingsCache>,
    /// This server accepts no metaserver with earlier voters (rule 67).
    pub voters: Mutex<Option<VotersVersion>>,
    /// The format that the state directory had at the start.
    pub stored_format: FormatVersion,
    pub had_format_1: bool,
    /// Watches the workers' loops.
    pub watchdog: Watchdog,
    /// The address of the metrics endpoint, if it is enabled.
    pub metrics_address: Option<SocketAddr>,
    pub metrics: Vec<Arc<WorkerMetrics>>,
    pub client_labels: ClientLabels,
    /// The threshold of `slow_log`, unless the log is off.
    pub slow_request: Option<Span>,
    pub slow_log: SlowRequestLog,
    /// One for each worker.
    pub call_inboxes: Vec<CallInbox>,
}

impl ServerContext {
    /// Creates the context of a server whose state directory is locked.
    ///
    /// # Errors
    /// The server's files cannot be read, or its configuration does not match its stored data.
    pub fn new(
        config: &ClusterConfig,
        server: &ServerConfig,
        state: &StateDir,
        process: u32,
    ) -> Result<ServerContext> {
        let known = state.cluster()?;
        if known.is_none() {
            check_worker_count(config, server)?;
        }
        let stored = StoredLayout::read(state.path())?;
        check_stored_layout(config, server, stored)?;
        if config.engine() == Engine::Durable && stored.workers.is_none() {
            state.store_workers(server.workers.len())?;
        }
        let identity = config.server_identity(server.id);
        let files = config.credential_files(&identity);
        let credentials = LiveCredentials::load(&config.ca_file(), &files.certificate, &files.key)?;
        let registration = Registration {
            server: server.id,
            workers: server.advertise.clone(),
            cluster: known.map(|it| it.cluster),
            highest_epoch: known.map_or(Epoch(0), |it| it.highest_epoch),
            inherits: None,
            process,
        };
        let disk = match config.engine() {
            Engine::Durable => {
                Some(DiskIdentity { directory_id: state.directory_id()?, generation: state.age()? })
            }
            Engine::Memory => None,
        };
        let gauge = space::SpaceGauge::new(config, server);
        let memory = worker_memory(config, server);
        let file_bytes = |log_bytes| gauge.log_file_bytes(log_bytes / CHECKPOINT_FILES);
        let log_file_bytes = file_bytes(memory.checkpoint_log);
        let lag_file_bytes = file_bytes(memory.checkpoint_lag);
        let files = files::tables(server.id, server.workers.len(), open_files::allowed())?;
        let context = ServerContext {
            server: server.clone(),
            location: config.location().clone(),
            cluster_name: config.name().to_owned(),
            key_sets: config.key_sets(),
            engine: config.engine(),
            log_file_bytes,
            log_lag_bytes: CHECKPOINT_FILES * lag_file_bytes,
            store_resources: StoreResourceLimits {
                cache_bytes: memory.cache,
                files,
                stores: server.workers.len() as u64,
                table_bytes: gauge.table_bytes(),
            },
            gauge,
            timing: config.timing(),
            idle_after: config.idle_after(),
            scrub_interval: config.scrub_interval(),
            limits: server_limits(config, &memory),
            script_executors: config.script_executors(),
            book: AddressBook::new(config),
            meta_identity: config.meta_identity(),
            credentials,
            registration,
            disk,
            written: state.written()?,
            reset_seed: state.reset_seed()?,
            accepts: Mutex::new(config.server_limits().sizes()),
            access: Arc::default(),
            settings: Mutex::default(),
            voters: Mutex::new(state.voters().unwrap_or_else(|error| {
                tracing::warn!("{error}; accepting the voters of the next metaserver");
                None
            })),
            stored_format: known.map(|it| it.format).unwrap_or_default(),
            had_format_1: state.had_format_1()?,
            watchdog: Watchdog::new(server.workers.len()),
            replicas: config.replicas().into(),
            redundancy: Arc::default(),
            call_inboxes: server.workers.iter().map(|_| CallInbox::default()).collect(),
            metrics_address: config.metrics(),
            metrics: server.workers.iter().map(|_| Arc::default()).collect(),
            client_labels: ClientLabels::default(),
            slow_request: config.slow_request(),
            slow_log: SlowRequestLog::default(),
        };
        settings::load(&context, state);
        Ok(context)
    }

    pub fn accepts(&self) -> SizeLimits {
        *self.accepts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn accept(&self, limits: SizeLimits) {
        *self.accepts.lock().unwrap_or_else(PoisonError::into_inner) = limits;
    }
}

/// Locks the state directory. On a full disk this frees the space that is reserved for a start, or
/// waits for space if there is none.
///
/// # Errors
/// Another process has it, or the disk refused.
pub fn lock(server: &ServerConfig) -> Result<StateDir> {
    let mut space_wait = opening::DiskSpaceWait::default();
    loop {
        match StateDir::lock(&server.state) {
            Err(StateDirError::Io { path, error }) if is_full(&error) => {
                if !opening::release_reserves(&server.state, server.workers.len())? {
                    space_wait.wait(&path, &error);
                }
            }
            locked => return Ok(locked?),
        }
    }
}

/// Checks that server `id`, which runs with `running`, could start with `next` and would be
/// accepted by the metaserver.
///
/// # Errors
/// The reason why the server would exit instead.
pub fn check_restart(running: &ClusterConfig, next: &ClusterConfig, id: ServerId) -> Result<()> {
    let file = next.path().display();
    let servers = running.server(id).zip(next.server(id));
    let (old, new) = servers.with_context(|| format!("{file} does not list server {}", id.0))?;
    restart_check::fixed_settings(running, next)?;
    let workers = old.workers.len();
    let count = new.workers.len();
    ensure!(
        count == workers,
        "{file} lists {count} `workers` for server {}, but the number cannot change while the \
         cluster runs: list {workers} workers again",
        id.0
    );
    restart_check::addresses(&old.workers, &new.workers)?;
    let stored = StoredLayout::read(&new.state)?;
    if restart_check::changes_directory(&old.state, &new.state)? {
        match stored.cluster {
            None => check_worker_count(next, new)?,
            Some(cluster) => ensure!(
                StoredLayout::read(&old.state)?.cluster == Some(cluster),
                "{} belongs to another cluster: set `state` in {file} to an empty directory",
                new.state.display()
            ),
        }
    }
    check_stored_layout(next, new, stored)
}

/// Checks that a new server can replicate. Each worker connects to the workers with its own number,
/// so servers divide the key sets in the same way only if they have equally many.
fn check_worker_count(config: &ClusterConfig, server: &ServerConfig) -> Result<()> {
    let count = server.workers.len();
    match config.servers().iter().find(|it| it.workers.len() != count) {
        Some(other) if config.replicas() > 1 => bail!(
            "{} lists {count} `workers` for server {}, but {} for server {}: replication needs the \
             same number of workers on every server",
            config.path().display(),
            server.id.0,
            other.workers.len(),
            other.id.0
        ),
        Some(_) | None => Ok(()),
    }
}

/// Checks that the stored data fits the configuration. The data is partitioned by worker, so a
/// different number of workers would not find it, and the in-memory engine would ignore it.
///
/// # Errors
/// `cluster.toml` does not match the contents of the state directory.
fn check_stored_layout(
    config: &ClusterConfig,
    server: &ServerConfig,
    stored: StoredLayout,
) -> Result<()> {
    let count = server.workers.len();
    let file = config.path().display();
    let directory = server.state.display();
    let id = server.id.0;
    if let Some(owner) = stored.server.filter(|&it| it != server.id) {
        bail!(
            "{directory} is the state directory of server {}, not of server {id}: check whether \
             two disks, or two `state` settings in {file}, were swapped. Nothing was changed",
            owner.0
        );
    }
    match (config.engine(), stored.workers) {
        (Engine::Durable, Some(stored)) if stored != count => bail!(
            "{file} lists {count} `workers` for server {id}, but the data in {directory} is \
             partitioned for {stored}: list {stored} workers again"
        ),
        (Engine::Memory, Some(_)) => bail!(
            "{file} has engine = \"memory\", but {directory} contains durable data of server {id}: \
             set engine = \"durable\" again; or, if all of its key sets have replicas on other \
             servers, move the directory elsewhere and the server will resync"
        ),
        (Engine::Durable, _) | (Engine::Memory, None) => Ok(()),
    }
}

/// A worker with a smaller budget uses no transparent huge pages. With a budget of 128 MiB, they
/// added 40 to 70 MiB to a server's memory, and no throughput.
const HUGE_PAGES_BUDGET_MIN: u64 = 1 << 30;

/// Divides the server's memory budget, configures the process for it, and logs the result.
fn worker_memory(config: &ClusterConfig, server: &ServerConfig) -> WorkerMemory {
    let host_bytes = memory::limit();
    let memory = config.worker_memory(server, host_bytes);
    if let Some((budget, host)) = config.memory_budget().zip(host_bytes).filter(|it| it.0 > it.1) {
        tracing::warn!(
            "memory_budget ({} MiB) exceeds the memory of this host or container ({} MiB): lower \
             it, or the server can run out of memory",
            budget >> 20,
            host >> 20
        );
    }
    if config.memory_budget().is_some() && memory.budget < memory.recommended {
        tracing::warn!(
            "a busy server can exceed this memory_budget: raise it to {} MiB",
            (memory.recommended * server.workers.len() as u64).div_ceil(1 << 20)
        );
    }
    if config.engine() == Engine::Durable {
        if memory.budget < HUGE_PAGES_BUDGET_MIN {
            crate::process::memory::disable_huge_pages();
        }
        tracing::info!(
            budget_mib = memory.budget >> 20,
            block_cache_mib = memory.cache >> 20,
            checkpoint_log_kib = memory.checkpoint_log >> 10,
            watch_history_kib = memory.watch_history >> 10,
            "memory budget of each worker"
        );
    }
    memory
}

/// In test builds, `TANDEM_PAGE_ENTRIES` makes the pages of collections tiny, and the parts of
/// intents.
fn server_limits(config: &ClusterConfig, memory: &WorkerMemory) -> ServerLimits {
    let watch_history_bytes_max = memory.watch_history as usize;
    let limits = ServerLimits { watch_history_bytes_max, ..config.server_limits() };
    #[cfg(feature = "hooks")]
    if let Some(entries) = std::env::var("TANDEM_PAGE_ENTRIES").ok().and_then(|it| it.parse().ok())
    {
        let entries = usize::max(entries, 4);
        return ServerLimits {
            collection_page_entries_max: entries,
            intent_part_rows_max: entries,
            ..limits
        };
    }
    limits
}
