//! Creates the first snapshot: from a journal, from etcd, or empty for a new cluster (rule 67).
//!
//! ```text
//!   serve from the earlier store --all metaservers respond--> commit MovedToMajority there
//!     --restart--> metaserver 1 copies the rows, which no longer change, into the first snapshot
//! ```

use std::future::pending;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use anyhow::Result;
use tandem_config::ClusterConfig;
use tandem_disk::journal::{Journal, MetaStoreError};
use tandem_disk::rows::MetaStore;
use tandem_disk::voter_file::SnapshotRows;
use tandem_metaserver::majority::{MajorityInput, MajorityStore};
use tandem_os::clock;
use tandem_protocol::majority::MetaserverId;
use tandem_protocol::records::MetaRecord;
use tandem_protocol::row::FormatVersion;
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::runtime::list;
use super::{Activation, MajorityNode, POLL_INTERVAL};
use crate::etcd::{ElectionStatus, EtcdRows, LeadershipTerm};
use crate::meta::control::MetaDriver;
use crate::meta::state::{own_name, writer};
use crate::process::StateDir;

/// After this time, a running server of an older version would have connected and ended this
/// process.
const SERVERS_CONNECTED_AFTER: Duration = Duration::from_secs(3);

/// The interval of the log message about what the first snapshot waits for.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

const ETCD_RETRY: Duration = Duration::from_secs(1);

/// A journal, or a term in etcd.
struct EarlierStore {
    store: Box<dyn MetaStore>,
    term: Option<Arc<LeadershipTerm>>,
}

/// Returns only if this metaserver must serve from the earlier store, because its rows cannot move
/// yet.
pub async fn open_earlier_store(
    config: &ClusterConfig,
    id: MetaserverId,
    state: &StateDir,
    node: &MajorityNode,
) -> Result<Activation> {
    // Another metaserver may have a snapshot, which makes the earlier store outdated.
    node.driver.until(MajorityStore::is_checked).await;
    let opened = tokio::select! {
        biased;
        () = node.driver.until(has_snapshot) => return pending().await,
        opened = open(config, id) => opened?,
    };
    if opened.is_none() && id == MetaserverId::FIRST {
        until_no_peer_has_rows(node).await;
    }
    let mut records = Vec::new();
    if let Some(EarlierStore { mut store, term }) = opened {
        records = store.records();
        let mut is_final = records.is_empty() || records.contains(&MetaRecord::MovedToMajority);
        // Format 3 proves that no server is too old.
        let is_recent = |record: &MetaRecord| match record {
            MetaRecord::FormatGuard(format) => *format >= FormatVersion::V3,
            _ => false,
        };
        if !is_final && term.is_none() && records.iter().any(is_recent) && are_all_empty(node) {
            store.commit(&[MetaRecord::MovedToMajority])?;
            is_final = true;
        }
        if !is_final {
            // Even if the majority store elects this process meanwhile, these rows have no voters.
            // Otherwise, an outdated journal would admit fenced servers.
            let node = MajorityNode { voters: watch::channel(None).1, ..node.clone() };
            return Ok(Activation { node, records, disk: writer::start(store)?, term });
        }
        term.inspect(|term| term.resign());
    }
    if id == MetaserverId::FIRST {
        records.retain(|record| *record != MetaRecord::MovedToMajority);
        // `rebuild` has stored the latest version that the servers know.
        let origin_min = state.voters()?.map_or(0, |seen| seen.origin.saturating_add(1));
        create(node, &records, origin_min).await;
    }
    pending().await
}

async fn open(config: &ClusterConfig, id: MetaserverId) -> Result<Option<EarlierStore>> {
    let directory = &config.meta().state;
    if id == MetaserverId::FIRST && Journal::is_in(directory) {
        let (journal, _) = Journal::open(directory)?;
        return Ok(Some(EarlierStore { store: Box::new(journal), term: None }));
    }
    if config.etcd().is_none() {
        anyhow::ensure!(
            !Journal::is_migrated(directory),
            "the metaserver's state was migrated from {} to etcd: keep the [etcd] section until \
             the state has moved to the majority store",
            directory.display()
        );
        return Ok(None);
    }
    let rows = start_term_in_etcd(config.clone())?.await?;
    Ok(Some(EarlierStore { term: Some(rows.term()), store: Box::new(rows) }))
}

/// Waits for a term on another thread, until the receiver is dropped.
fn start_term_in_etcd(config: ClusterConfig) -> io::Result<oneshot::Receiver<EtcdRows>> {
    let (sender, receiver) = oneshot::channel();
    thread::Builder::new().name("etcd".to_owned()).spawn(move || {
        let mut logged = String::new();
        let mut log = |problem: String| {
            if problem != logged && !sender.is_closed() {
                tracing::warn!("{problem}; retrying, because the state may still be in etcd");
                logged = problem;
            }
        };
        let rows = loop {
            let report = |status| {
                if let ElectionStatus::Error(error) = status {
                    log(error.to_string());
                }
                !sender.is_closed()
            };
            match EtcdRows::open(&config, &own_name(&config), report) {
                Ok(rows) => break rows,
                Err(_) if sender.is_closed() => return,
                Err(error) => log(error.to_string()),
            }
            thread::sleep(ETCD_RETRY);
        };
        if let Err(rows) = sender.send(rows) {
            rows.term().resign();
        }
    })?;
    Ok(receiver)
}

/// An empty snapshot must not replace rows that only another metaserver can read.
async fn until_no_peer_has_rows(node: &MajorityNode) {
    let holders = |store: &MajorityStore| {
        let reports = store.reports(clock::now()).into_iter();
        Vec::from_iter(reports.filter(|it| it.process.has_earlier_store).map(|it| it.from))
    };
    let is_decided = |store: &MajorityStore| {
        has_snapshot(store) || store.are_all_empty(clock::now()) && holders(store).is_empty()
    };
    while timeout(LOG_INTERVAL, node.driver.until(is_decided)).await.is_err() {
        match node.driver.with(|store, _| holders(store)) {
            none if none.is_empty() => {
                tracing::warn!("cannot create the majority store: {}", awaited(node));
            }
            holders => tracing::error!(
                "metaserver 1 must copy the earlier state, but only these metaservers have a \
                 journal or an [etcd] section: {}. Give metaserver 1 that journal or section, and \
                 restart it",
                list(holders)
            ),
        }
    }
}

/// Moves the journal aside, so that its outdated rows are never copied again. Batch 2 writes the
/// first snapshot back, and a later one proves that a majority has it.
pub async fn retire_journal(node: MajorityNode, directory: PathBuf) {
    node.driver.until(|store| store.disk().stamp().batch > 2).await;
    let id = node.driver.with(|store, _| store.id());
    if id == MetaserverId::FIRST
        && let Err(error) = Journal::retire(&directory)
    {
        tracing::warn!("cannot move the outdated journal aside: {error}");
    }
}

async fn create(node: &MajorityNode, records: &[MetaRecord], origin_min: u64) {
    let is_decided =
        |store: &MajorityStore| has_snapshot(store) || store.are_all_empty(clock::now());
    while !node.driver.with(|store, _| has_snapshot(store)) {
        if timeout(LOG_INTERVAL, node.driver.until(is_decided)).await.is_err() {
            tracing::warn!("cannot create the majority store: {}", awaited(node));
            continue;
        }
        let mut rows = SnapshotRows::default();
        rows.apply(records);
        let origin = origin_min.max(clock::wall_ahead_ms() + clock::now().0 / 1_000_000);
        node.driver.submit(MajorityInput::Create { origin, rows: rows.encode() });
        sleep(POLL_INTERVAL).await;
    }
}

impl MajorityNode {
    /// While the metaserver serves from its earlier store, moves the rows as soon as that is
    /// possible. Returns only if that store turns out to be outdated.
    pub async fn migrate(&self, metaserver: &MetaDriver) -> MetaStoreError {
        if self.voters.borrow().is_some() {
            return pending().await;
        }
        sleep(SERVERS_CONNECTED_AFTER).await;
        let mut logged = String::new();
        while !self.driver.with(|store, _| has_snapshot(store)) {
            let obstacle = if !are_all_empty(self) {
                awaited(self)
            } else if !can_first_copy(self) {
                "metaserver 1 has no journal or [etcd] section to copy it from".to_owned()
            } else {
                // The journal thread commits this row, and then ends the term.
                let last_batch = (u64::MAX, vec![MetaRecord::MovedToMajority]);
                drop(metaserver.with(|_, runtime| runtime.batches.send(last_batch)));
                return pending().await;
            };
            if obstacle != logged {
                tracing::warn!("the state cannot move to the majority store yet: {obstacle}");
                logged = obstacle;
            }
            sleep(POLL_INTERVAL).await;
        }
        MetaStoreError::Deposed { reason: "the other metaservers have a later state".to_owned() }
    }
}

fn has_snapshot(store: &MajorityStore) -> bool {
    store.disk().snapshot.is_some()
}

fn can_first_copy(node: &MajorityNode) -> bool {
    let reports = node.driver.with(|store, _| store.reports(clock::now()));
    reports.iter().any(|it| it.from == MetaserverId::FIRST && it.process.has_earlier_store)
}

fn are_all_empty(node: &MajorityNode) -> bool {
    node.driver.with(|store, _| store.are_all_empty(clock::now()))
}

fn awaited(node: &MajorityNode) -> String {
    let silent = node.driver.with(|store, _| store.unreachable(clock::now()));
    format!(
        "waiting for all metaservers to run with store = \"majority\"; missing: {}",
        list(silent)
    )
}
