//! One replica of one key set, in the role that the newest configuration gives it.
//!
//! A replica is a `ReplicaState`, which outlasts roles and epochs, and a `ReplicaRole` with the
//! state that is valid only in that role. Each input is matched against the role once. The role's
//! type then does the work, and receives the `ReplicaState` and a `ReplicaContext` as arguments.
//!
//! | module | job |
//! |---|---|
//! | `dispatch` | routes each input to the current role |
//! | `transitions` | changes the role; no other module does |
//! | `status` | read-only queries and reports |
//! | `primary` | orders writes, serves reads, replicates, and resyncs learners |
//! | `follower` | secondaries and learners: append, acknowledge, follower reads |
//! | `integrity` | repairs damaged ranges, and compares the members' rows |
//! | `state` | the log, the deduplication table, and all else that every role has |
//!
//! The protocol is PacificA (MSR-TR-2008-25, sections 2 and 4). Rule numbers refer to
//! docs/internals/protocol.md.

mod context;
mod dispatch;
mod expiry_scheduler;
pub mod explore;
mod follower;
mod integrity;
mod primary;
mod resolution_scheduler;
mod resync_scheduler;
mod scan_scheduler;
mod slice_scheduler;
mod state;
mod status;
mod transitions;

pub(crate) use context::{
    KeyValueRules, MemoryUsage, PendingWork, ReplicaContext, TtlClockReading, WorkerCounters,
};
pub(crate) use follower::ReadIndex;
pub use integrity::Comparison;
pub(crate) use primary::RemovalCause;
pub use primary::{Wait, WaitParty};
pub(crate) use slice_scheduler::SliceTurn;
pub use slice_scheduler::SuspendedWrite;
pub(crate) use state::WatchHistoryPart;
pub use state::log;

use tandem_protocol::time::Time;
use tandem_protocol::types::KeySet;

use self::follower::{Learner, Secondary};
use self::integrity::Integrity;
use self::primary::Primary;
use self::state::ReplicaState;
use crate::recovered_replica::RecoveredReplica;

/// One replica.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Replica {
    state: ReplicaState,
    role: ReplicaRole,
    integrity: Integrity,
}

/// The role of a replica, with the state that is valid only in that role.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
enum ReplicaRole {
    /// Neither a member nor a learner. The replica may still hold stale data.
    Unassigned,
    Primary(Box<Primary>),
    Secondary(Secondary),
    Learner(Learner),
}

impl Replica {
    /// An empty replica without a role.
    pub(crate) fn new(set: KeySet) -> Replica {
        Replica::unassigned(ReplicaState::new(set))
    }

    /// A replica that restarts from its predecessor's log. It has no role until it learns the
    /// newest configuration.
    pub(crate) fn recovered(recovered: RecoveredReplica, now: Time) -> Replica {
        Replica::unassigned(ReplicaState::recover(recovered, now))
    }

    fn unassigned(state: ReplicaState) -> Replica {
        Replica { state, role: ReplicaRole::Unassigned, integrity: Integrity::default() }
    }
}

impl ReplicaRole {
    fn as_primary(&self) -> Option<&Primary> {
        match self {
            ReplicaRole::Primary(primary) => Some(primary),
            ReplicaRole::Unassigned | ReplicaRole::Secondary(_) | ReplicaRole::Learner(_) => None,
        }
    }

    /// The name of the role in the log.
    fn name(&self) -> &'static str {
        match self {
            ReplicaRole::Unassigned => "outside",
            ReplicaRole::Primary(_) => "primary",
            ReplicaRole::Secondary(_) => "secondary",
            ReplicaRole::Learner(_) => "learner",
        }
    }
}
