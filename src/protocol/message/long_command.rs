//! The administrators' commands whose completion a client waits for (rule 19).

use serde::{Deserialize, Serialize};

use super::{ClusterRequest, ElasticRequest, Membership, ReplicaMove, ReplicationChange};
use crate::types::{KeySet, ServerId};

/// A command that a later command can cancel while it runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum LongCommand {
    Drain(ServerId),
    Forbid(ServerId),
    SetCopies(u16),
    SetReplication(ReplicationChange),
    MoveReplica(ReplicaMove),
    Rebalance,
    ChoosePrimary { set: KeySet, server: ServerId },
}

impl LongCommand {
    /// The command that `request` starts, if any.
    #[must_use]
    pub fn of(request: &ClusterRequest) -> Option<LongCommand> {
        Some(match *request {
            ClusterRequest::Drain { server, drained: true } => LongCommand::Drain(server),
            ClusterRequest::SetMembership { server, membership: Membership::Forbidden } => {
                LongCommand::Forbid(server)
            }
            ClusterRequest::SetCopies { copies } => LongCommand::SetCopies(copies),
            ClusterRequest::SetReplication { change, dry_run: false } => {
                LongCommand::SetReplication(change)
            }
            ClusterRequest::MoveReplica { wanted, dry_run: false } => {
                LongCommand::MoveReplica(wanted)
            }
            ClusterRequest::Elastic(ElasticRequest::Rebalance) => LongCommand::Rebalance,
            ClusterRequest::ChoosePrimary { set, server } => {
                LongCommand::ChoosePrimary { set, server }
            }
            _ => return None,
        })
    }

    /// The idempotent request that starts the command.
    #[must_use]
    pub fn request(self) -> ClusterRequest {
        match self {
            LongCommand::Drain(server) => ClusterRequest::Drain { server, drained: true },
            LongCommand::Forbid(server) => {
                ClusterRequest::SetMembership { server, membership: Membership::Forbidden }
            }
            LongCommand::SetCopies(copies) => ClusterRequest::SetCopies { copies },
            LongCommand::SetReplication(change) => {
                ClusterRequest::SetReplication { change, dry_run: false }
            }
            LongCommand::MoveReplica(wanted) => {
                ClusterRequest::MoveReplica { wanted, dry_run: false }
            }
            LongCommand::Rebalance => ClusterRequest::Elastic(ElasticRequest::Rebalance),
            LongCommand::ChoosePrimary { set, server } => {
                ClusterRequest::ChoosePrimary { set, server }
            }
        }
    }
}
