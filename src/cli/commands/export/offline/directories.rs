//! Opens the state directories of stopped servers, and selects one replica of each key set.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use tandem_backup::namespaces::SHARED_NAME;
use tandem_config::KEY_SETS_MAX;
use tandem_disk::durable::StoreResourceLimits;
use tandem_protocol::encoding::describe;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::LogEnd;
use tandem_protocol::settings::VersionedSettings;
use tandem_protocol::types::KeySet;
use tandem_server::data::storage::opening;
use tandem_server::process::StateDir;

use super::rows::ReplicaRows;

/// The block cache, and the maximum number of open tables.
const RESOURCES: StoreResourceLimits = StoreResourceLimits::new(128 << 20, 64);

/// Size of the log's next file, which stays empty.
const FILE_BYTES: u64 = 1 << 20;

/// Locked directories of one cluster.
pub struct StateDirectories {
    locks: Vec<StateDir>,
    workers: Vec<PathBuf>,
    /// Empty for one server.
    newest: BTreeMap<KeySet, ReplicaRank>,
}

/// The greatest replica of a key set is the most recent one, and of those the least damaged.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct ReplicaRank {
    end: LogEnd,
    damaged_ranges: Reverse<usize>,
    /// An index of `StateDirectories::workers`.
    worker: usize,
}

/// The data that the directories lack.
pub struct ExportGaps {
    /// The key sets whose data is incomplete.
    pub skipped: Vec<KeySet>,
    /// The directories of the workers whose logs have lost writes.
    pub damaged_logs: Vec<PathBuf>,
}

impl StateDirectories {
    pub fn open(states: &[PathBuf]) -> Result<StateDirectories> {
        let mut all = Self { locks: Vec::new(), workers: Vec::new(), newest: BTreeMap::new() };
        let mut opened = BTreeSet::new();
        for state in states {
            let path = state.display();
            ensure!(state.is_dir(), "{path} is not a directory");
            ensure!(opened.insert(state.canonicalize()?), "{path} is given twice");
            let Some(lock) = StateDir::take(state)? else {
                bail!(
                    "{path} is in use by a running server: stop the server, or read the keys with \
                     `tandem export`"
                );
            };
            let workers = workers(state)?;
            ensure!(!workers.is_empty(), "{path} is not the state directory of a server");
            all.locks.push(lock);
            all.workers.extend(workers);
        }
        if states.len() > 1 {
            all.require_one_cluster()?;
            let mut newest = BTreeMap::new();
            all.visit(|worker, end, rows| {
                let damaged_ranges = Reverse(rows.for_each(b"", |_| Ok(()))?.len());
                let rank = ReplicaRank { end, damaged_ranges, worker };
                let known = newest.entry(end.set).or_insert(rank);
                *known = rank.max(*known);
                Ok(())
            })?;
            all.newest = newest;
        }
        Ok(all)
    }

    /// The key sets that have a complete replica, if there are several directories.
    pub fn selected_key_sets(&self) -> Vec<KeySet> {
        self.newest.keys().copied().collect()
    }

    fn require_one_cluster(&self) -> Result<()> {
        let mut first = None;
        for lock in &self.locks {
            let Some(known) = lock.cluster()? else { continue };
            let (cluster, path) = *first.get_or_insert((known.cluster, lock.path()));
            let (one, other) = (path.display(), lock.path().display());
            ensure!(cluster == known.cluster, "{one} and {other} belong to different clusters");
        }
        Ok(())
    }

    /// Finds a namespace in the most recent copy of the cluster settings.
    pub fn keyspace_named(&self, name: &str) -> Result<Keyspace> {
        if name == SHARED_NAME {
            return Ok(Keyspace::Shared);
        }
        let mut copies: Vec<VersionedSettings> = Vec::new();
        for lock in &self.locks {
            let decoded = lock.settings()?.map(|encoded| postcard::from_bytes(&encoded));
            let decoded = decoded.transpose().map_err(|error| anyhow::anyhow!(describe(&error)));
            copies.extend(decoded.context("cannot decode the cluster settings")?);
        }
        let newest = copies.into_iter().max_by_key(|it| it.version);
        let namespaces = newest.context("the directory has no cluster settings")?.namespaces;
        let found = namespaces.named(name).map(|(prefix, _)| Keyspace::Namespace(prefix));
        let name = name.escape_debug();
        found.with_context(|| format!("this server knows no namespace named '{name}'"))
    }

    /// Visits the most recent complete replica of each key set.
    pub fn for_each_replica(
        &self,
        mut visit: impl FnMut(KeySet, ReplicaRows<'_>) -> Result<()>,
    ) -> Result<ExportGaps> {
        self.visit(|worker, end, rows| match self.newest.get(&end.set) {
            Some(newest) if newest.worker != worker => Ok(()),
            _ => visit(end.set, rows),
        })
    }

    /// Visits all complete replicas, with one worker's data open at a time.
    fn visit(
        &self,
        mut visit: impl FnMut(usize, LogEnd, ReplicaRows<'_>) -> Result<()>,
    ) -> Result<ExportGaps> {
        let (mut skipped, mut damaged_logs) = (BTreeSet::new(), Vec::new());
        for (worker, path) in self.workers.iter().enumerate() {
            // No other request waits behind a large value here, so all values are read in place.
            let limits = ServerLimits { value_bytes_max: 1, ..ServerLimits::default() };
            let recovered = opening::open_once(path, KEY_SETS_MAX, &limits, FILE_BYTES, RESOURCES)
                .with_context(|| format!("cannot read {}", path.display()))?;
            damaged_logs.extend(recovered.log.write_loss().map(|_| path.clone()));
            let engine = RefCell::new(recovered.engine);
            for replica in &recovered.recovered_replica {
                let rows = ReplicaRows::new(&engine, replica);
                if let Some(end) = replica.log_end() {
                    visit(worker, end, rows)?;
                } else if !self.newest.contains_key(&replica.set) && rows.has_stored_rows()? {
                    skipped.insert(replica.set);
                }
            }
        }
        Ok(ExportGaps { skipped: Vec::from_iter(skipped), damaged_logs })
    }
}

/// The directories of a server's workers.
fn workers(state: &Path) -> Result<Vec<PathBuf>> {
    let entries =
        std::fs::read_dir(state).with_context(|| format!("cannot list {}", state.display()))?;
    let is_workers = |path: &PathBuf| {
        let name = path.file_name().and_then(|it| it.to_str()).unwrap_or_default();
        let number = name.strip_prefix("worker-").unwrap_or_default();
        !number.is_empty() && number.bytes().all(|it| it.is_ascii_digit())
    };
    let mut recovered: Vec<PathBuf> =
        entries.filter_map(|it| Some(it.ok()?.path())).filter(is_workers).collect();
    recovered.sort();
    Ok(recovered)
}
