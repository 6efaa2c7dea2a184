//! Drives the store of metaservers that commit by majority (rules 64 to 67).
//!
//! It runs on the control thread, and shares the port for servers with the other metaservers. A
//! standby runs nothing else. The thread `journal` syncs its file.
//!
//! | Module | Purpose |
//! |---|---|
//! | `links` | the connections to the other metaservers |
//! | `runtime` | performs the effects of `MajorityStore` |
//! | `migration` | creates the first snapshot, from a journal, from etcd or from nothing |
//! | `restart` | the rolling restart of the standbys |
//! | `standby` | revocations and diagnostics while this metaserver stands by |

mod links;
mod migration;
mod restart;
mod runtime;
mod standby;

use std::cell::OnceCell;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use tandem_config::{ClusterConfig, ReloadableConfig};
use tandem_disk::journal::{Journal, MetaStoreError};
use tandem_disk::voter_file::{SnapshotRows, VoterFile};
use tandem_metaserver::majority::{MajorityInput, MajorityOptions, MajorityStore};
use tandem_net::{ConnectionHandler, EndpointOptions, LiveCredentials, QuicEndpoint};
use tandem_os::clock;
use tandem_protocol::majority::{MetaserverId, VoterDiskId, VoterProcess, VotersVersion};
use tandem_protocol::message::FEATURES;
use tandem_protocol::records::MetaRecord;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use self::links::SharedPortAcceptor;
use self::runtime::{MajorityDriver, MajorityEvent, MajorityRuntime};
use super::monitoring::standbys::StandbyTracker;
use super::state::writer::{JournalEvent, JournalThreadHandle, MetaRecordBatch};
use crate::driver::DriverHandle;
use crate::etcd::LeadershipTerm;
use crate::process::notify::{self, Watchdog};
use crate::process::{self, StateDir};

/// The interval at which the file and the state of the others are examined.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a metaserver that has stopped the cluster waits for the standbys to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// This process as one of the metaservers. Clones share the state.
#[derive(Clone)]
pub struct MajorityNode {
    driver: MajorityDriver,
    pub endpoint: Rc<QuicEndpoint>,
    acceptor: Rc<SharedPortAcceptor>,
    /// The committed version of the voters, once this metaserver serves the majority store's rows.
    pub voters: watch::Receiver<Option<VotersVersion>>,
}

/// What an active metaserver starts from.
pub struct Activation {
    pub node: MajorityNode,
    pub records: Vec<MetaRecord>,
    pub disk: JournalThreadHandle,
    /// Set while the rows have not moved from etcd yet.
    pub term: Option<Arc<LeadershipTerm>>,
}

/// Runs as a standby until this metaserver is active. `None` if the cluster was stopped instead.
///
/// # Errors
/// The state or the port cannot be used.
pub async fn stand_by(
    config: &ClusterConfig,
    id: MetaserverId,
    state: &StateDir,
    credentials: LiveCredentials,
    standbys: StandbyTracker,
) -> Result<Option<Activation>> {
    let run = random()?;
    let (node, path, mut events) =
        MajorityNode::start(config, id, run, state, credentials.clone())?;
    let tracker = standbys.clone();
    spawn_local(node.clone().follow_file_and_peers(config.clone(), credentials.clone(), tracker));
    spawn_local(migration::retire_journal(node.clone(), state.path().to_owned()));
    tracing::info!(%id, "standing by");
    notify::status("standing by");
    notify::ready();
    let watchdog = Watchdog::new(1);
    let keep_alive = async { tokio::join!(watchdog.clone().follow(0), watchdog.clone().feed()) };
    let event = tokio::select! {
        biased;
        () = node.enforce_revocations(&credentials, &path) => None,
        event = events.recv() => event,
        earlier = migration::open_earlier_store(config, id, state, &node) => {
            return earlier.map(Some);
        }
        () = node.until_restart_is_due(run) => {
            node.endpoint.shutdown().await;
            return super::restart_in_place().map(|()| None);
        }
        message = node.until_older_cluster(&path) => {
            node.endpoint.shutdown().await;
            bail!(message);
        }
        () = node.explain_missing_quorum() => None,
        _ = keep_alive => None,
    };
    match event {
        Some(MajorityEvent::Activated(rows)) => {
            tracing::info!("a majority of the metaservers has elected this one");
            // The last poll may be from the election, in which no standby counts as up to date.
            node.report_voters(&standbys);
            node.activate(&rows, path, events).map(Some)
        }
        Some(MajorityEvent::ClusterStopped) => {
            tracing::info!("metaserver is shutting down with the cluster");
            node.endpoint.shutdown().await;
            Ok(None)
        }
        Some(MajorityEvent::Failed(error)) => Err(error.into()),
        _ => bail!("the election has ended unexpectedly"),
    }
}

impl MajorityNode {
    fn start(
        config: &ClusterConfig,
        id: MetaserverId,
        run: u64,
        state: &StateDir,
        credentials: LiveCredentials,
    ) -> Result<(MajorityNode, PathBuf, mpsc::UnboundedReceiver<MajorityEvent>)> {
        let (file, disk) = VoterFile::open(state.path(), VoterDiskId(random()?))?;
        let options =
            EndpointOptions { reset_seed: Some(state.reset_seed()?), ..EndpointOptions::default() };
        let endpoint = Rc::new(QuicEndpoint::bind(config.meta().listen, credentials, options)?);
        let is_witness = config.standbys().iter().any(|it| it.id == id.0 && it.is_witness);
        let options = MajorityOptions {
            id,
            listed: links::addresses(config).into_keys().collect(),
            process: VoterProcess {
                id: std::process::id(),
                features: FEATURES,
                is_witness,
                location: config.location().clone(),
                certificate: None,
                has_earlier_store: config.etcd().is_some() || Journal::is_in(state.path()),
                run,
                standby_to_restart: None,
            },
            random: run,
            is_disk_intact: process::was_restarted() && disk.snapshot.is_some(),
        };
        let path = file.path().to_owned();
        let (events, received_events) = mpsc::unbounded_channel();
        let (versions, voters) = watch::channel(None);
        let (syncs, synced) = runtime::start_sync_thread(file, disk.clone())?;
        let runtime = MajorityRuntime::new(syncs, events, versions);
        let driver = DriverHandle::new(MajorityStore::new(options, disk, clock::now()), runtime);
        spawn_local(driver.clone().run_timer());
        spawn_local(runtime::forward_syncs(driver.clone(), synced));
        let acceptor =
            Rc::new(SharedPortAcceptor { driver: driver.clone(), servers: OnceCell::new() });
        let (listener, handler) = (endpoint.clone(), acceptor.clone());
        spawn_local(async move { listener.serve(handler).await });
        Ok((MajorityNode { driver, endpoint, acceptor, voters }, path, received_events))
    }

    /// Passes the connections of servers to `servers` from now on.
    pub fn accept_servers(&self, servers: Rc<dyn ConnectionHandler>) {
        self.acceptor.servers.get_or_init(|| servers);
    }

    /// Tells the standbys to exit, and waits briefly until they have.
    pub async fn stop_standbys(&self) {
        self.driver.submit(MajorityInput::StopCluster);
        let all_left = self.driver.until(|store| store.reports(clock::now()).len() == 1);
        // A standby that misses this takes over, and can be stopped by a signal.
        let _ = timeout(STOP_TIMEOUT, all_left).await;
    }

    fn update_process(&self, update: impl FnOnce(&mut VoterProcess)) {
        let mut process = self.driver.with(|store, _| store.process().clone());
        update(&mut process);
        self.driver.submit(MajorityInput::Process(Box::new(process)));
    }

    async fn follow_file_and_peers(
        self,
        config: ClusterConfig,
        credentials: LiveCredentials,
        standbys: StandbyTracker,
    ) {
        let mut file = ReloadableConfig::new(&config);
        // The file may have changed since the process read it. An invalid one changes nothing.
        drop(file.reload());
        let mut has_changed = true;
        loop {
            if has_changed {
                links::dial_listed(&self.driver, &self.endpoint, file.config());
                standbys.set_listed(file.config());
            }
            self.update_process(|it| it.certificate = Some(credentials.current().facts()));
            self.report_voters(&standbys);
            standbys
                .set_active_host(self.acceptor.active_address().map(|it| it.ip().to_canonical()));
            sleep(POLL_INTERVAL).await;
            has_changed = file.has_changed() && file.reload().is_ok();
        }
    }

    fn report_voters(&self, standbys: &StandbyTracker) {
        self.driver.with(|store, _| {
            standbys.set_voters(store.disk().voters(), &store.reports(clock::now()))
        });
    }

    fn activate(
        self,
        rows: &Bytes,
        path: PathBuf,
        events: mpsc::UnboundedReceiver<MajorityEvent>,
    ) -> Result<Activation> {
        let (rows, records) = SnapshotRows::decode(rows, &path)?;
        let (batches, received_batches) = mpsc::unbounded_channel();
        let (outcomes, received_outcomes) = mpsc::unbounded_channel();
        spawn_local(commit_batches(self.driver.clone(), rows, received_batches));
        spawn_local(report_outcomes(events, outcomes));
        let disk = JournalThreadHandle { batches, events: received_outcomes };
        Ok(Activation { node: self, records, disk, term: None })
    }
}

async fn commit_batches(
    driver: MajorityDriver,
    mut rows: SnapshotRows,
    mut batches: mpsc::UnboundedReceiver<MetaRecordBatch>,
) {
    while let Some((number, records)) = batches.recv().await {
        rows.apply(&records);
        if batches.is_empty() {
            driver.submit(MajorityInput::Commit { number, rows: rows.encode() });
        }
    }
}

async fn report_outcomes(
    mut events: mpsc::UnboundedReceiver<MajorityEvent>,
    outcomes: mpsc::UnboundedSender<Result<JournalEvent>>,
) {
    while let Some(event) = events.recv().await {
        let deposed = |reason: &str| MetaStoreError::Deposed { reason: reason.to_owned() };
        let outcome = match event {
            MajorityEvent::Committed(number) => Ok(JournalEvent::Persisted(number)),
            MajorityEvent::Deposed(reason) => Err(deposed(reason.text())),
            MajorityEvent::ClusterStopped => Err(deposed("another metaserver was active")),
            MajorityEvent::Failed(error) => Err(error),
            MajorityEvent::Activated(_) => unreachable!("a process becomes active only once"),
        };
        // The receiver is dropped only when the process exits.
        let _ = outcomes.send(outcome.map_err(Into::into));
    }
}

fn random() -> Result<u64> {
    super::random_bytes().map(u64::from_le_bytes)
}
