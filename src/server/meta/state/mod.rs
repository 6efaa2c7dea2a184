//! Opens the metaserver's durable state: in its state directory, or in etcd, where it may have to
//! wait until it is elected.

pub(super) mod writer;

use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use tandem_config::ClusterConfig;
use tandem_disk::durable::log;
use tandem_disk::journal::{Journal, MetaStoreError, release_reserve};
use tandem_disk::rows::MetaStore;
use tandem_disk::voter_file::VoterFile;
use tandem_protocol::records::MetaRecord;
use tandem_protocol::row::FormatVersion;

use crate::etcd::{self, ElectionStatus, EtcdRows, LeadershipTerm};
use crate::older_cluster::confirmed_format;
use crate::process::{self, StateDir, StateDirError, notify};

/// The retry interval after etcd has rejected a metaserver that must keep running.
const REFUSED_RETRY: Duration = Duration::from_secs(1);

/// The metaserver's open state, with the records that it contained.
pub struct MetaState {
    pub state: StateDir,
    pub store: Box<dyn MetaStore>,
    pub records: Vec<MetaRecord>,
    /// With etcd: the term during which the state may be written.
    pub term: Option<Arc<LeadershipTerm>>,
}

impl MetaState {
    /// Opens the state for writing. With etcd, this waits while another metaserver is active.
    ///
    /// # Errors
    /// The state is in use, corrupt, or in the other store. The message includes a remedy.
    pub fn open(config: &ClusterConfig) -> Result<MetaState> {
        MetaState::open_with(config, |_| {})
    }

    /// Like `open`. With etcd, calls `before_election` once the state directory is locked.
    ///
    /// # Errors
    /// As for `open`.
    pub fn open_with(
        config: &ClusterConfig,
        before_election: impl FnOnce(&StateDir),
    ) -> Result<MetaState> {
        let has_moved = || {
            anyhow!(
                "the metaserver's state is in the majority store: set store = \"majority\" in \
                 [meta]. To rebuild it, first stop all metaservers and empty their state \
                 directories, such as {}",
                config.meta().state.display()
            )
        };
        if VoterFile::has_rows(&config.meta().state) {
            return Err(has_moved());
        }
        let state = MetaState::open_single_copy(config, before_election)?;
        if state.records.contains(&MetaRecord::MovedToMajority) {
            state.term.inspect(|term| term.resign());
            return Err(has_moved());
        }
        Ok(state)
    }

    /// With `store = "majority"`, `rebuild` writes a journal, which then migrates (rule 67).
    fn open_single_copy(
        config: &ClusterConfig,
        before_election: impl FnOnce(&StateDir),
    ) -> Result<MetaState> {
        let path = &config.meta().state;
        if !config.is_meta_in_etcd() {
            ensure!(
                !Journal::is_migrated(path),
                "the metaserver's state was migrated from {} to etcd: set store = \"etcd\" in \
                 [meta], or migrate it back with `tandem admin meta migrate --to file`",
                path.display()
            );
            let (state, (journal, records)) = open_state(path)?;
            return Ok(MetaState { state, store: Box::new(journal), records, term: None });
        }
        let state = StateDir::lock(path)?;
        before_election(&state);
        // Calls to etcd have timeouts, but together they can outlast the watchdog's interval.
        let rows = notify::alive_during(|| open_in_etcd(config))??;
        let (term, records) = (rows.term(), rows.records());
        if records.is_empty() && Journal::is_in(path) {
            term.resign();
            bail!(
                "the metaserver's state is in {}, not in etcd: migrate it with `tandem admin meta \
                 migrate --to etcd`",
                path.display()
            );
        }
        Ok(MetaState { state, store: Box::new(rows), records, term: Some(term) })
    }

    /// The location of the state, for messages.
    pub fn location(config: &ClusterConfig) -> String {
        if config.is_meta_in_etcd() {
            return etcd::location(config).display().to_string();
        }
        config.meta().state.display().to_string()
    }
}

/// The name under which standbys see this metaserver while it is active.
pub fn own_name(config: &ClusterConfig) -> String {
    format!("the metaserver at {}, process {}", config.meta().listen, std::process::id())
}

/// Waits for a term. A rejection by etcd is fatal only for a new process, where it indicates wrong
/// settings. Later it is probably temporary, as during a password or certificate rotation.
fn open_in_etcd(config: &ClusterConfig) -> Result<EtcdRows, MetaStoreError> {
    let (mut has_run, mut logged) = (process::was_restarted(), String::new());
    loop {
        let mut log = stand_by(config);
        let report = |status| {
            has_run |= matches!(status, ElectionStatus::Active(_));
            log(status)
        };
        match EtcdRows::open(config, &own_name(config), report) {
            Err(MetaStoreError::Etcd { detail, .. }) if has_run => {
                if detail != logged {
                    tracing::error!("cannot use etcd yet: {detail}; retrying");
                    logged = detail;
                }
                thread::sleep(REFUSED_RETRY);
            }
            outcome => return outcome,
        }
    }
}

/// Logs changes of the election status, and reports them to the service manager.
fn stand_by(config: &ClusterConfig) -> impl FnMut(ElectionStatus) -> bool {
    let mut reported = ElectionStatus::Waiting;
    move |status| {
        if status != reported {
            match &status {
                ElectionStatus::Active(name) => {
                    tracing::info!("standing by: {name} is active");
                    notify::status("standing by");
                    notify::ready();
                    warn_of_old_format(config);
                }
                ElectionStatus::Error(error) => tracing::warn!("{error}; retrying"),
                ElectionStatus::Waiting => {}
            }
            reported = status;
        }
        true
    }
}

/// etcd does not tell the version of the active metaserver, which may be about to raise the format.
/// So this standby keeps running (rule 35).
fn warn_of_old_format(config: &ClusterConfig) {
    let format = EtcdRows::peek(config).and_then(|records| confirmed_format(&records));
    if let Some(format) = format.filter(|&format| format < FormatVersion::LATEST) {
        tracing::warn!(
            "the cluster is at format {format}, so this standby cannot take over from an earlier \
             version; in a rolling upgrade, run `tandem admin finalize-format` now"
        );
    }
}

/// Locks the state directory and opens its journal. On a full disk this frees the reserved space.
fn open_state(path: &Path) -> Result<(StateDir, (Journal, Vec<MetaRecord>))> {
    let open = || -> Result<_> {
        let state = StateDir::lock(path)?;
        let journal = Journal::open(state.path())?;
        Ok((state, journal))
    };
    let opened = open();
    if opened.as_ref().is_err_and(is_full) && release_reserve(path)? {
        tracing::error!("the disk is full: starting with the reserved space");
        return open();
    }
    opened
}

fn is_full(error: &anyhow::Error) -> bool {
    match (error.downcast_ref(), error.downcast_ref()) {
        (Some(MetaStoreError::Full { .. }), _) => true,
        (_, Some(StateDirError::Io { error, .. })) => log::is_full(error),
        _ => false,
    }
}
