//! Load reports, rebalancing plans and autoscaling decisions (rule 26).

use serde::{Deserialize, Serialize};

use crate::time::Span;
use crate::types::{KeySet, ServerId};

/// Transferring this many bytes costs a server about as much as one request.
const REQUEST_BYTES: u64 = 1 << 10;

/// The client load on a key set, per second.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct KeySetLoad {
    pub requests: u64,
    /// The bytes of keys and values that are written and read.
    pub bytes: u64,
}

impl KeySetLoad {
    /// The load in request equivalents, capped so that sums over all key sets cannot overflow.
    #[must_use]
    pub fn weight(self) -> u64 {
        self.requests.saturating_add(self.bytes / REQUEST_BYTES).min(u32::MAX.into())
    }
}

/// A request about the placement of key sets.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ElasticRequest {
    /// Returns the loads, the spares and the recent decisions.
    Report,
    /// A dry run: returns the moves that a command would cause. Administrators only.
    Plan(MoveCommand),
    /// Rebalances replicas and load now. Repeating the request returns the number of remaining key
    /// sets. Administrators only.
    Rebalance,
    /// Stops `Rebalance` from starting further moves. Administrators only.
    Cancel,
    /// The old encoding of `ClusterRequest::LostWrites`; see `wire::compat`.
    LostWrites,
    /// The old encoding of `ClusterRequest::SetMembership`; see `wire::compat`.
    Membership(ServerId, Membership),
    /// Repeating the request returns whether the move is still pending. Administrators only.
    /// Requires `FEATURE_OBSTACLES`.
    Move(ReplicaMove),
}

/// The move of one replica to another server.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ReplicaMove {
    pub set: KeySet,
    pub from: ServerId,
    pub to: ServerId,
}

/// Whether a server belongs to the cluster (rule 29).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Membership {
    /// The server is a member while `cluster.toml` lists it.
    #[default]
    ByFile,
    /// The server is a member although `cluster.toml` does not list it.
    Joined,
    /// The server is not a member until it registers again.
    Removed,
    /// The server cannot join until an administrator allows it.
    Forbidden,
}

/// An administrator's command that moves key sets.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum MoveCommand {
    Rebalance,
    Drain {
        server: ServerId,
        drained: bool,
    },
    SetCopies {
        copies: u16,
    },
    ChoosePrimary {
        set: KeySet,
        server: ServerId,
    },
    Membership(ServerId, Membership),
    /// Requires `FEATURE_OBSTACLES`.
    Move(ReplicaMove),
}

/// The servers of a key set before and after a move, each with the primary first.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Move {
    pub set: KeySet,
    pub from: Vec<ServerId>,
    pub to: Vec<ServerId>,
}

/// The response to `ElasticRequest::Report`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ElasticReport {
    /// For each server, the total weight of the key sets whose target primary it is.
    pub loads: Vec<(ServerId, u64)>,
    pub spares: Vec<ServerId>,
    /// The recent decisions with their ages, oldest first.
    pub decisions: Vec<(Span, ElasticDecision)>,
}

/// An automatic scaling or rebalancing decision of the metaserver.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ElasticDecision {
    pub choice: ElasticAction,
    /// The decision was only reported, because `dry_run` is set.
    pub is_dry: bool,
}

/// An action and its reason. Loads are values of `Load::weight`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ElasticAction {
    /// A spare starts to receive key sets.
    Activate(ServerId, ScalingReason),
    /// A server becomes a spare.
    Retire(ServerId, ScalingReason),
    /// A key set's primary moves, because `from` has much more load than the other servers.
    Relieve { set: KeySet, load: u64, from: ServerId, to: ServerId },
}

/// The reason that the number of active servers changes.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ScalingReason {
    /// The mean load per server is above `high` or below `low`.
    Load(u64),
    /// The total space usage is above `space_soft`.
    Space,
    /// The number of servers is below `min` or above `max`.
    Count(u16),
}

impl std::fmt::Display for ElasticDecision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_dry {
            f.write_str("dry run: ")?;
        }
        let (server, what, pressure, of_load, of_count) = match self.choice {
            ElasticAction::Activate(server, why) => {
                (server, "is activated", why, "above `high`", "few")
            }
            ElasticAction::Retire(server, why) => {
                (server, "becomes a spare", why, "below `low`", "many")
            }
            ElasticAction::Relieve { set, load, from, to } => {
                let (set, from, to) = (set.0, from.0, to.0);
                return write!(
                    f,
                    "the primary of key set {set} (load {load}) moves to server {to}: server \
                     {from} has the highest load"
                );
            }
        };
        write!(f, "server {} {what}: ", server.0)?;
        match pressure {
            ScalingReason::Load(load) => write!(f, "the load of {load} per server is {of_load}"),
            ScalingReason::Space => f.write_str("space usage is above `space_soft`"),
            ScalingReason::Count(count) => write!(f, "{count} servers are too {of_count}"),
        }
    }
}
