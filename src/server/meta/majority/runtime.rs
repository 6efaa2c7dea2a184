//! Performs the effects of the majority store.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::{self as std_mpsc, RecvTimeoutError};
use std::time::Duration;
use std::{io, thread};

use bytes::Bytes;
use tandem_disk::journal::MetaStoreError;
use tandem_disk::voter_file::VoterFile;
use tandem_metaserver::majority::{DepositionReason, MajorityEffect, MajorityInput, MajorityStore};
use tandem_net::{SendError, StreamLane};
use tandem_protocol::majority::{MetaserverId, Stamp, VoterDisk, VoterReport, VotersVersion};
use tandem_protocol::wire;
use tokio::sync::{mpsc, watch};

use super::links::VoterLink;
use crate::driver::{DriverHandle, EffectRuntime, Tickable};

/// The retry interval for a sync while the disk is full.
const FULL_RETRY: Duration = Duration::from_millis(250);

/// The file is read back after this long without a write.
const SCRUB_INTERVAL: Duration = Duration::from_secs(60);

pub type MajorityDriver = DriverHandle<MajorityStore, MajorityRuntime>;

type SyncOutcomes = mpsc::UnboundedReceiver<Result<(), MetaStoreError>>;

impl Tickable for MajorityStore {
    fn tick() -> MajorityInput {
        MajorityInput::Tick
    }
}

/// What the rest of the process must act on.
pub enum MajorityEvent {
    Activated(Bytes),
    Committed(u64),
    Deposed(DepositionReason),
    ClusterStopped,
    /// The disk has failed.
    Failed(MetaStoreError),
}

/// The links and channels that the effects act on.
pub struct MajorityRuntime {
    pub links: BTreeMap<MetaserverId, VoterLink>,
    syncs: std_mpsc::Sender<VoterDisk>,
    events: mpsc::UnboundedSender<MajorityEvent>,
    versions: watch::Sender<Option<VotersVersion>>,
    /// The stamp of the last sync. One batch is in flight at a time, so a commit is of this stamp.
    written: Stamp,
}

impl MajorityRuntime {
    pub fn new(
        syncs: std_mpsc::Sender<VoterDisk>,
        events: mpsc::UnboundedSender<MajorityEvent>,
        versions: watch::Sender<Option<VotersVersion>>,
    ) -> MajorityRuntime {
        MajorityRuntime {
            links: BTreeMap::new(),
            syncs,
            events,
            versions,
            written: Stamp::default(),
        }
    }

    fn report(&self, event: MajorityEvent) {
        // Nobody listens while the process serves from its earlier store, or exits.
        let _ = self.events.send(event);
    }

    fn send(&self, to: MetaserverId, report: &VoterReport) {
        let Some(connection) = self.links.get(&to).and_then(VoterLink::connection) else { return };
        let sent = connection.send(StreamLane::Control, |buffer, limits| {
            wire::encode_voter_report(buffer, limits, report)
        });
        if let Err(SendError::Frame(error)) = sent {
            tracing::error!("cannot send the state to metaserver {to}: {error}");
        }
    }
}

impl EffectRuntime<MajorityStore> for MajorityRuntime {
    fn perform(&mut self, effect: MajorityEffect, _: &mut VecDeque<MajorityInput>) {
        if let MajorityEffect::Activated { .. } | MajorityEffect::Committed { .. } = effect {
            let Stamp { term, batch } = self.written;
            tracing::debug!("committed batch {batch} in term {} {}", term.round, term.process);
        }
        match effect {
            MajorityEffect::Send { to, report } => self.send(to, &report),
            MajorityEffect::Sync(disk) => {
                self.written = disk.stamp();
                // The thread exits only after reporting its error.
                drop(self.syncs.send(disk));
            }
            MajorityEffect::Activated { rows } => self.report(MajorityEvent::Activated(rows)),
            MajorityEffect::Committed { number } => self.report(MajorityEvent::Committed(number)),
            MajorityEffect::Deposed(reason) => self.report(MajorityEvent::Deposed(reason)),
            MajorityEffect::ClusterStopped => self.report(MajorityEvent::ClusterStopped),
            MajorityEffect::Voters(voters) => {
                if voters.next.is_none() {
                    let changes = voters.version.changes;
                    tracing::info!(changes, "the voters are {}", list(voters.current.into_keys()));
                }
                self.versions.send_replace(Some(voters.version));
            }
            MajorityEffect::CheckTimedOut(missing) => tracing::warn!(
                "trusting this metaserver's disk without a comparison, because these metaservers \
                 do not respond: {}",
                list(missing)
            ),
            MajorityEffect::DiskIdReplaced => tracing::warn!(
                "another metaserver has a copy of this state directory, or its original: taking a \
                 new disk ID, with which this metaserver will vote"
            ),
            MajorityEffect::ForeignState(id) => tracing::error!(
                "ignoring metaserver {id}, whose state was created independently: stop the \
                 metaserver that has the outdated state, and empty its state directory"
            ),
        }
    }
}

pub fn list(ids: impl IntoIterator<Item = MetaserverId>) -> String {
    Vec::from_iter(ids.into_iter().map(|id| id.to_string())).join(", ")
}

/// Starts the thread that syncs and scrubs the file, which has `synced`. It retries while the disk
/// is full, and exits on any other error of a sync.
pub fn start_sync_thread(
    file: VoterFile,
    mut synced: VoterDisk,
) -> io::Result<(std_mpsc::Sender<VoterDisk>, SyncOutcomes)> {
    let (syncs, disks) = std_mpsc::channel::<VoterDisk>();
    let (outcomes, received) = mpsc::unbounded_channel();
    thread::Builder::new().name("journal".to_owned()).spawn(move || {
        loop {
            synced = match disks.recv_timeout(SCRUB_INTERVAL) {
                Ok(disk) => disk,
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {
                    if let Err(error) = file.scrub(&synced) {
                        tracing::error!("{error}");
                    }
                    continue;
                }
            };
            let mut outcome = file.write(&synced);
            if let Err(error @ MetaStoreError::Full { .. }) = &outcome {
                tracing::error!("{error}; this metaserver cannot vote until space is available");
            }
            while let Err(MetaStoreError::Full { .. }) = outcome {
                thread::sleep(FULL_RETRY);
                outcome = file.write(&synced);
            }
            let has_failed = outcome.is_err();
            if outcomes.send(outcome).is_err() || has_failed {
                return;
            }
        }
    })?;
    Ok((syncs, received))
}

pub async fn forward_syncs(driver: MajorityDriver, mut outcomes: SyncOutcomes) {
    while let Some(outcome) = outcomes.recv().await {
        match outcome {
            Ok(()) => driver.submit(MajorityInput::Synced),
            Err(error) => driver.with(|_, runtime| {
                if runtime.events.is_closed() {
                    tracing::error!("{error}; this metaserver cannot vote until it restarts");
                }
                runtime.report(MajorityEvent::Failed(error));
            }),
        }
    }
}
