//! The metaserver process (`--role meta`).
//!
//! ```text
//!   control thread: server endpoint, state machine with MetaRuntime, supervisor
//!        |  ^                                   |  ^
//!        |  | status, administration           |  | persisted
//!        v  |                                   v  |
//!   client thread: client endpoint             journal thread: one transaction per batch
//! ```
//!
//! Clients have their own port and thread, so that a flood of view requests and handshakes cannot
//! starve heartbeats. The client thread serves the last durable view.
//!
//! | Module | Purpose |
//! |---|---|
//! | `control`, `clients` | the two network threads |
//! | `redirect` | the client port of a standby |
//! | `runtime`, `event_log` | perform the state machine's effects, and log its events |
//! | `state` | opens the durable state, and runs the journal thread |
//! | `majority` | replicates the state among several metaservers, and elects the active one |
//! | `servers` | supervises and probes server processes |
//! | `settings` | `cluster.toml` changes, quotas and size limits |
//! | `monitoring` | data for `status`, metrics and health probes |
//! | `restart`, `rebuild` | rolling restarts, and rebuilding lost state |

mod clients;
mod control;
mod event_log;
#[cfg(feature = "hooks")]
mod hooks;
mod majority;
mod monitoring;
mod namespaces;
mod rebuild;
mod redirect;
mod restart;
mod runtime;
mod servers;
mod settings;
mod sidecars;
mod state;

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use arc_swap::ArcSwap;
use tandem_config::{ClusterConfig, Engine};
use tandem_disk::journal::MetaStoreError;
use tandem_metaserver::MetaOptions;
use tandem_net::LiveCredentials;
use tandem_os::clock;
use tandem_protocol::majority::MetaserverId;
use tandem_protocol::records::MetaRecord;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::ClusterId;
use tandem_protocol::view::View;

use self::majority::Activation;
use self::monitoring::activity::ActivityTracker;
use self::monitoring::backups::LastBackup;
use self::monitoring::certificates::CertificateExpiries;
use self::monitoring::cluster_metrics::ClusterMetrics;
use self::monitoring::console::ConsoleSource;
use self::monitoring::http::MetaMetricsSource;
use self::monitoring::standbys::StandbyTracker;
use self::redirect::StandbyClientPort;
use self::servers::exits::LastServerExits;
use self::settings::quotas::QuotaMetrics;
use crate::console::events::EventLog;
use crate::etcd::LeadershipTerm;
use crate::finish_logs;
use crate::process::notify::Watchdog;
use crate::process::{self, StateDir, inherited, open_files, restart_check};
use state::MetaState;

pub use rebuild::{WAIT as REBUILD_WAIT, run as rebuild};
pub use servers::exits::last_log_line;
pub use state::own_name;
pub use state::writer::{JournalEvent, JournalThreadHandle, MetaRecordBatch};

/// The latest durable view, for clients. It is replaced atomically.
pub(super) type SharedView = Arc<ArcSwap<View>>;

/// Runs the metaserver until a signal stops it. Spawned servers keep running. With standbys, the
/// process first waits to become active, and restarts as a standby if it is deposed.
///
/// # Errors
/// The metaserver cannot start, or cannot persist its state. The message includes a remedy.
pub fn run(config: &ClusterConfig, id: Option<u16>) -> Result<()> {
    // A standby needs no SIGHUP to reload, because it watches its certificate files.
    inherited::survive_hangup().context("cannot install the SIGHUP handler")?;
    open_files::raise();
    let credentials = credentials(config)?;
    process::record_executable();
    let (standbys, standing_by) =
        StandbyTracker::start(config, id).context("cannot register as a standby")?;
    let probes = MetaMetricsSource::start(config, standbys.clone())
        .context("cannot start the health probe listener")?;
    let mut starting = StartingMetaserver {
        config: config.clone(),
        credentials,
        standbys,
        probes,
        client_port: None,
    };
    let (_state, term, ended) = if config.is_meta_by_majority() {
        let state = Rc::new(StateDir::lock(&config.meta().state)?);
        starting.redirect_clients(&state);
        let term = Rc::new(OnceCell::new());
        let id = id.filter(|&id| config.standbys().iter().any(|standby| standby.id == id));
        let id = id.map_or(MetaserverId::FIRST, MetaserverId);
        let ended = control::run(starting.await_election(id, state.clone(), term.clone()));
        (state, term.get().cloned(), ended)
    } else {
        let MetaState { state, store, records, term } =
            MetaState::open_with(config, |state| starting.redirect_clients(state))?;
        drop(standing_by);
        let control = starting.activate(&state, records, state::writer::start(store)?)?;
        (Rc::new(state), term, control::run(async { Ok(Some(control)) }))
    };
    term.inspect(|term| {
        if !ended.as_ref().is_err_and(is_deposed) || config.is_meta_by_majority() {
            term.resign();
        }
    });
    match ended {
        Err(error) if is_deposed(&error) => {
            tracing::warn!("{error:#}; restarting as a standby");
            restart_in_place()
        }
        Ok(control::StopReason::Restart) => restart_in_place(),
        ended => ended.map(drop),
    }
}

/// A metaserver process that is not active yet.
struct StartingMetaserver {
    config: ClusterConfig,
    credentials: LiveCredentials,
    standbys: StandbyTracker,
    probes: MetaMetricsSource,
    client_port: Option<StandbyClientPort>,
}

impl StartingMetaserver {
    fn redirect_clients(&mut self, state: &StateDir) {
        self.client_port =
            StandbyClientPort::open(&self.config, state, &self.credentials, &self.standbys);
    }

    /// Sets `etcd_term` if the rows have not moved from etcd yet.
    async fn await_election(
        self,
        id: MetaserverId,
        state: Rc<StateDir>,
        etcd_term: Rc<OnceCell<Arc<LeadershipTerm>>>,
    ) -> Result<Option<control::ControlThread>> {
        let credentials = self.credentials.clone();
        let standbys = self.standbys.clone();
        let activation =
            majority::stand_by(&self.config, id, &state, credentials, standbys).await?;
        let Some(Activation { node, records, disk, term }) = activation else { return Ok(None) };
        if let Some(term) = term {
            etcd_term.get_or_init(|| term);
        }
        let mut control = self.activate(&state, records, disk)?;
        control.settings.timing = control.settings.timing.after_takeover();
        Ok(Some(control::ControlThread { majority: Some(node), ..control }))
    }

    /// Starts the threads other than the control thread.
    fn activate(
        self,
        state: &StateDir,
        records: Vec<MetaRecord>,
        disk: JournalThreadHandle,
    ) -> Result<control::ControlThread> {
        let StartingMetaserver { ref config, credentials, standbys, probes, client_port } = self;
        report_differences(config, &records)?;
        let settings = settings(config, new_cluster(config)?);
        let (clients, control) =
            parts(config, credentials, state.reset_seed()?, settings, records, disk, standbys);
        let cluster = ClusterMetrics {
            name: config.name().to_owned(),
            console: ConsoleSource::new(
                config.name(),
                clients.facts.clone(),
                control.event_log.clone(),
            ),
            requests: clients.requests.clone(),
            facts: clients.facts.clone(),
            heartbeat_timeouts: control.heartbeat_timeouts.clone(),
            quotas: control.quota_metrics.clone(),
        };
        probes.activate(config, cluster);
        let listening = match client_port {
            Some(port) => port.take_over(clients),
            None => clients.start(),
        };
        listening.context("cannot listen for clients")?;
        tracing::info!(process = std::process::id(), control = %config.meta().listen,
        clients = %config.meta().client_listen, "metaserver starts");
        Ok(control)
    }
}

/// Checks that a metaserver that runs with `running` could start with `next`, and find its state.
///
/// # Errors
/// The reason why the metaserver would exit instead, or start without its state.
pub(crate) fn check_restart(running: &ClusterConfig, next: &ClusterConfig) -> Result<()> {
    restart_check::fixed_settings(running, next)?;
    let old = running.meta();
    let new = next.meta();
    let file = next.path().display();
    restart_check::addresses(&[old.listen, old.client_listen], &[new.listen, new.client_listen])?;
    ensure!(
        next.is_meta_by_majority() || !running.is_meta_by_majority(),
        "{file} has another `store` in [meta], but the state cannot leave the majority store"
    );
    ensure!(
        running.is_meta_in_etcd() == next.is_meta_in_etcd() || next.is_meta_by_majority(),
        "{file} has another `store` in [meta]: stop the metaserver, and move its state with \
         `tandem admin meta migrate`"
    );
    ensure!(
        !restart_check::changes_directory(&old.state, &new.state)? || next.is_meta_in_etcd(),
        "{file} has another `state` in [meta]: stop the metaserver, and move {} to {}",
        old.state.display(),
        new.state.display()
    );
    Ok(())
}

/// Returns only on failure.
fn restart_in_place() -> Result<()> {
    finish_logs();
    Err(process::restart_in_place()).context("cannot restart the metaserver")
}

fn is_deposed(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(MetaStoreError::Deposed { .. }))
}

/// Test builds only: like `run`, but within the current `LocalSet` and until `stop`. The caller
/// provides the state writer and the stored `records`. Dropping the `LocalSet` kills the
/// metaserver.
///
/// # Errors
/// As for `run`.
#[cfg(feature = "hooks")]
pub async fn run_here(
    config: &ClusterConfig,
    new_cluster: ClusterId,
    records: Vec<MetaRecord>,
    disk: JournalThreadHandle,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    let credentials = credentials(config)?;
    let settings = settings(config, new_cluster);
    let state = StateDir::lock(&config.meta().state)?;
    let reset_seed = state.reset_seed()?;
    let (clients, control) =
        parts(config, credentials, reset_seed, settings, records, disk, StandbyTracker::default());
    let (listening, _started) = std::sync::mpsc::channel();
    tokio::task::spawn_local(clients.serve(listening));
    control::serve(control, stop).await.map(drop)
}

fn credentials(config: &ClusterConfig) -> Result<LiveCredentials> {
    let identity = config.meta_identity();
    let files = config.credential_files(&identity);
    Ok(LiveCredentials::load(&config.ca_file(), &files.certificate, &files.key)?)
}

/// Builds the state of the client and control threads, without starting them.
fn parts(
    config: &ClusterConfig,
    credentials: LiveCredentials,
    reset_seed: [u8; 32],
    settings: MetaOptions,
    records: Vec<MetaRecord>,
    disk: JournalThreadHandle,
    standbys: StandbyTracker,
) -> (clients::ClientListener, control::ControlThread) {
    // Clients can connect before the state machine runs.
    for record in &records {
        if let MetaRecord::Settings(row) = record {
            credentials.set_revocations(&row.current.revocations);
        }
    }
    let view: SharedView = Arc::new(ArcSwap::from_pointee(View::default()));
    let watchdog = Watchdog::new(2);
    let (requests, inbox) = tokio::sync::mpsc::channel(clients::REQUESTS_WAITING_MAX);
    let backups = LastBackup::load(&config.meta().state);
    backups.merge(&records, &requests);
    let facts = clients::MetaStatusSources {
        own_space: clients::MetaDiskMonitor {
            directory: config.meta().state.clone(),
            thresholds: config.thresholds(),
            waits: Arc::default(),
            is_in_etcd: config.is_meta_in_etcd(),
            standbys: standbys.clone(),
        },
        certificates: CertificateExpiries::new(credentials.clone()),
        endings: LastServerExits::default(),
        transactions: monitoring::transactions::TransactionReports::default(),
        integrity: monitoring::integrity::IntegrityReports::default(),
        slow_disks: monitoring::slow_disks::SlowDiskReports::default(),
        activity: ActivityTracker::new(),
        deployment: monitoring::deployment::DeploymentSource::new(config),
        sidecars: sidecars::SidecarRegistry::default(),
        namespaces: namespaces::NamespaceTracker::default(),
        backups,
        sole_metaserver: monitoring::standbys::sole_metaserver(config),
        standbys,
    };
    let clients = clients::ClientListener {
        address: config.meta().client_listen,
        credentials: credentials.clone(),
        limits: config.server_limits(),
        reset_seed,
        view: view.clone(),
        requests,
        watchdog: watchdog.clone(),
        facts: facts.clone(),
    };
    let control = control::ControlThread {
        config: config.clone(),
        event_log: EventLog::new(&records, clock::wall_clock().unix_timestamp()),
        credentials,
        facts,
        reset_seed,
        settings,
        records,
        disk,
        majority: None,
        view,
        requests: inbox,
        watchdog,
        child_ended: None,
        heartbeat_timeouts: Arc::default(),
        quota_metrics: QuotaMetrics::default(),
    };
    (clients, control)
}

/// A random ID, used if the cluster does not exist yet.
fn new_cluster(config: &ClusterConfig) -> Result<ClusterId> {
    Ok(ClusterId::from_random(random_bytes()?, config.hash_tags()))
}

fn random_bytes<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    rustix::rand::getrandom(&mut bytes[..], rustix::rand::GetRandomFlags::empty())
        .context("cannot read the system's random number generator")?;
    Ok(bytes)
}

fn settings(config: &ClusterConfig, new_cluster: ClusterId) -> MetaOptions {
    let small = |number: usize| u16::try_from(number).unwrap_or(u16::MAX);
    MetaOptions {
        timing: config.timing(),
        servers: config.servers().iter().map(|it| (it.id, it.spawn)).collect(),
        zones: config.zones(),
        everywhere: config.is_everywhere(),
        elastic: config.elastic(),
        key_sets: config.key_sets(),
        copies: small(config.replicas()),
        min_write_copies: small(config.min_write_copies()),
        copies_max: config.server_limits().concurrent_copies_max(),
        durable: config.engine() == Engine::Durable,
        thresholds: config.thresholds(),
        replace_after: config.replace_after(),
        new_cluster,
        crash_backoff: crash_backoff(),
        wall_ahead_ms: clock::wall_ahead_ms(),
    }
}

/// Tests and drills that kill a server many times set `TANDEM_CRASH_BACKOFF_MS`.
fn crash_backoff() -> tandem_protocol::time::Span {
    let millis = std::env::var("TANDEM_CRASH_BACKOFF_MS").ok().and_then(|it| it.parse().ok());
    let span = |millis: u16| tandem_protocol::time::Span::from_millis(millis.into());
    millis.map_or(tandem_metaserver::CRASH_BACKOFF, span)
}

/// Checks `cluster.toml` against the durable state, which takes precedence. Warns about a different
/// replica count.
///
/// # Errors
/// The file has a different `key_sets` or `hash_tags`, with which no server could work.
fn report_differences(config: &ClusterConfig, records: &[MetaRecord]) -> Result<()> {
    let path = config.path().display();
    if config.initial_format() < FormatVersion::LATEST {
        tracing::warn!(
            "ignoring initial_format = {} in {path}: every cluster has format {}",
            config.initial_format(),
            FormatVersion::LATEST
        );
    }
    for record in records {
        if let MetaRecord::Replication(row) = record
            && let Some(floor) = row.write_floor.map(|it| usize::from(it.current))
            && floor != config.min_write_copies()
        {
            tracing::warn!(
                "ignoring min_write_copies = {} in {path}: `tandem admin set` has changed it to \
                 {floor}",
                config.min_write_copies()
            );
        }
        if let MetaRecord::Cluster(row) = record {
            ensure!(
                row.sets == config.key_sets(),
                "{path} has key_sets = {}, but the cluster was created with {} and the value \
                 cannot be changed: set key_sets = {}",
                config.key_sets(),
                row.sets,
                row.sets
            );
            ensure!(
                row.cluster.has_tags() == config.hash_tags(),
                "{path} has hash_tags = {}, but the cluster was created with {} and the value \
                 cannot be changed: set hash_tags = {}",
                config.hash_tags(),
                row.cluster.has_tags(),
                row.cluster.has_tags()
            );
            if usize::from(row.replicas) != config.replicas() && !config.is_everywhere() {
                tracing::warn!(
                    "ignoring replicas = {} in {path}: the cluster has {}; change the number with \
                     `tandem admin set`",
                    config.replicas(),
                    row.replicas
                );
            }
        }
    }
    Ok(())
}
