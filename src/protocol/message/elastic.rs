//! Load, plans of moves, and the decisions that follow from load (rule 26).

use serde::{Deserialize, Serialize};

use crate::time::Span;
use crate::types::{KeySet, ServerId};

/// So many bytes cost a server about as much as one more request.
const REQUEST_BYTES: u64 = 1 << 10;

/// What clients ask of a key set in a second.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Load {
    pub requests: u64,
    /// Of the keys and values that are written and read.
    pub bytes: u64,
}

impl Load {
    /// Both as one number of requests. Sums over all key sets do not overflow.
    #[must_use]
    pub fn weight(self) -> u64 {
        self.requests.saturating_add(self.bytes / REQUEST_BYTES).min(u32::MAX.into())
    }
}

/// A question or an order about where key sets are.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ElasticRequest {
    /// Loads, spares and the last decisions.
    Report,
    /// What a command would move; nothing changes. Administrators only.
    Plan(MoveCommand),
    /// Evens out shares and load now; asked again, it tells how many key sets are left.
    /// Administrators only.
    Rebalance,
    /// Begins no further move for `Rebalance`. Administrators only.
    Cancel,
    /// The old encoding of `ClusterRequest::LostWrites`; see `wire::compat`.
    LostWrites,
    /// The old encoding of `ClusterRequest::SetMembership`; see `wire::compat`.
    Membership(ServerId, Membership),
}

/// Whether a server belongs to the cluster (rule 29).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Membership {
    /// As long as `cluster.toml` lists it.
    #[default]
    ByFile,
    /// Although the file does not list it.
    Joined,
    /// Not until it registers again.
    Removed,
    /// Not until an administrator allows it.
    Forbidden,
}

/// An administrator's command that moves key sets.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum MoveCommand {
    Rebalance,
    Drain { server: ServerId, drained: bool },
    SetCopies { copies: u16 },
    ChoosePrimary { set: KeySet, server: ServerId },
    Membership(ServerId, Membership),
}

/// The servers of a key set before and after, the primary first.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Move {
    pub set: KeySet,
    pub from: Vec<ServerId>,
    pub to: Vec<ServerId>,
}

/// The answer to `ElasticRequest::Report`.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ElasticReport {
    /// The weight of the key sets that each server should lead.
    pub loads: Vec<(ServerId, u64)>,
    pub spares: Vec<ServerId>,
    /// With the time since each, oldest first.
    pub decisions: Vec<(Span, Decision)>,
}

/// What the metaserver decided by itself.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Decision {
    pub choice: Choice,
    /// It is only told: `dry_run` is set.
    pub is_dry: bool,
}

/// A decision with its reason. Loads are weights.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Choice {
    /// A spare gets key sets.
    Activate(ServerId, Pressure),
    /// A server becomes a spare.
    Retire(ServerId, Pressure),
    /// Another server leads a key set, because `from` has much more load than others.
    Relieve { set: KeySet, load: u64, from: ServerId, to: ServerId },
}

/// Why the number of servers changes.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum Pressure {
    /// The mean load of a server is beyond `high` or `low`.
    Load(u64),
    /// The servers together are beyond `space_soft`.
    Space,
    /// This number of servers is beyond `min` or `max`.
    Count(u16),
}

impl std::fmt::Display for Decision {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_dry {
            f.write_str("dry run: ")?;
        }
        let (server, what, pressure, of_load, of_count) = match self.choice {
            Choice::Activate(server, why) => (server, "is activated", why, "above `high`", "few"),
            Choice::Retire(server, why) => (server, "becomes a spare", why, "below `low`", "many"),
            Choice::Relieve { set, load, from, to } => {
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
            Pressure::Load(load) => write!(f, "the load of {load} per server is {of_load}"),
            Pressure::Space => f.write_str("space usage is above `space_soft`"),
            Pressure::Count(count) => write!(f, "{count} servers are too {of_count}"),
        }
    }
}
