//! The state and the one message of metaservers that commit by majority (rules 64 to 67).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::message::{CertificateValidity, ProcessLocation};
use crate::mutants::{Mutant, planted};

/// The ID of a metaserver in `cluster.toml`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct MetaserverId(pub u16);

impl MetaserverId {
    /// The metaserver in `[meta]`, which alone creates the first snapshot.
    pub const FIRST: MetaserverId = MetaserverId(1);
}

impl fmt::Display for MetaserverId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A random number that is created with a metaserver's state. A vote counts for one pair of
/// metaserver ID and disk ID, so a metaserver with an empty or a copied state has no vote.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct VoterDiskId(pub u64);

/// The period in which one process may write: a ballot in Paxos.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct Term {
    pub round: u64,
    /// A random number of the process, so that no two attempts share a term.
    pub process: u64,
}

/// Orders snapshots. The default is below that of any snapshot.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize,
)]
pub struct Stamp {
    pub term: Term,
    pub batch: u64,
}

/// Orders the lists of voters that a cluster has had.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct VotersVersion {
    /// The Unix time in milliseconds at which the first snapshot was created.
    pub origin: u64,
    pub changes: u64,
}

/// The metaservers that vote, each with the disk that has its vote.
pub type VoterList = BTreeMap<MetaserverId, VoterDiskId>;

/// Whether a vote of one pair counts for the other pair (rule 64).
#[must_use]
pub fn is_same_voter(one: (MetaserverId, VoterDiskId), other: (MetaserverId, VoterDiskId)) -> bool {
    one.1 == other.1 && (one.0 == other.0 || planted(Mutant::CloneVotesTwice))
}

/// The voters of a snapshot.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Voters {
    pub version: VotersVersion,
    pub current: VoterList,
    /// During a change, the list that will replace `current`.
    pub next: Option<VoterList>,
}

impl Voters {
    /// The voters of both lists.
    pub fn all(&self) -> impl Iterator<Item = (MetaserverId, VoterDiskId)> {
        self.current.iter().chain(self.next.iter().flatten()).map(|(&id, &disk)| (id, disk))
    }

    #[must_use]
    pub fn includes(&self, id: MetaserverId, disk: VoterDiskId) -> bool {
        self.all().any(|voter| is_same_voter(voter, (id, disk)))
    }

    /// Whether `agrees` holds for a majority of each list.
    pub fn is_quorum(&self, agrees: impl Fn(MetaserverId, VoterDiskId) -> bool) -> bool {
        let is_majority = |list: &VoterList| {
            2 * list.iter().filter(|&(&id, &disk)| agrees(id, disk)).count() > list.len()
        };
        match &self.next {
            Some(next) if planted(Mutant::JointNeedsOnlyNew) => is_majority(next),
            Some(next) if !planted(Mutant::JointNeedsOnlyOld) => {
                is_majority(&self.current) && is_majority(next)
            }
            _ => is_majority(&self.current),
        }
    }
}

/// All rows of the metaserver after one batch.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct RowSnapshot {
    pub stamp: Stamp,
    pub voters: Voters,
    /// Only the active metaserver decodes them.
    pub rows: Bytes,
}

/// The durable state of one metaserver. Both the promise and the snapshot's stamp only grow.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct VoterDisk {
    pub id: VoterDiskId,
    /// The highest term that this metaserver has heard of.
    pub promise: Term,
    pub snapshot: Option<RowSnapshot>,
}

impl VoterDisk {
    #[must_use]
    pub fn empty(id: VoterDiskId) -> VoterDisk {
        VoterDisk { id, promise: Term::default(), snapshot: None }
    }

    #[must_use]
    pub fn stamp(&self) -> Stamp {
        self.snapshot.as_ref().map(|snapshot| snapshot.stamp).unwrap_or_default()
    }

    #[must_use]
    pub fn voters(&self) -> Option<&Voters> {
        self.snapshot.as_ref().map(|snapshot| &snapshot.voters)
    }

    #[must_use]
    pub fn origin(&self) -> Option<u64> {
        self.voters().map(|voters| voters.version.origin)
    }
}

/// What a metaserver has on its disk. It is a promise and an acknowledgement in one.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Vote {
    pub disk: VoterDiskId,
    pub promise: Term,
    pub stamp: Stamp,
    /// `None` without a snapshot.
    pub origin: Option<u64>,
    /// False until the disk is known not to be rolled back (rule 66).
    pub counts: bool,
}

/// What a metaserver does in the election. Append-only.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ElectionRole {
    /// It hears no active metaserver and no candidate, and would support one.
    Searching,
    Following,
    Candidate,
    Active,
    /// Its disk is full or does not respond.
    Stalled,
    /// It was active, and an administrator has stopped the cluster.
    ClusterStopped,
}

/// The only message between metaservers. Each sends it to all others, periodically and after every
/// change.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct VoterReport {
    pub from: MetaserverId,
    pub vote: Vote,
    pub role: ElectionRole,
    /// The metaservers in the sender's `cluster.toml`.
    pub listed: BTreeSet<MetaserverId>,
    pub process: VoterProcess,
    /// The snapshot of `vote`, if the receiver lacks it.
    pub snapshot: Option<RowSnapshot>,
}

/// The properties of a metaserver's process.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct VoterProcess {
    /// The process ID on its machine.
    pub id: u32,
    pub features: u64,
    /// A witness votes, but never becomes active.
    pub is_witness: bool,
    pub location: ProcessLocation,
    pub certificate: Option<CertificateValidity>,
    /// It has a journal or an etcd, which may hold the cluster's rows (rule 67).
    pub has_earlier_store: bool,
    /// A random number, which changes even if the process restarts in place.
    pub run: u64,
    /// During a rolling restart: the `run` of the standby that should restart now.
    pub standby_to_restart: Option<u64>,
}
