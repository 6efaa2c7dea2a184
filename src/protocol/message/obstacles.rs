//! The section of the overview that names what repairs and moves wait for (rule 81).

use serde::{Deserialize, Serialize};

use crate::types::{KeySet, ServerId};

/// The reason that a key set does not reach its target, and that the metaserver cannot avoid.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Obstacle {
    /// No current replica is left.
    Lost,
    /// The metaserver cannot persist the next step.
    MetaserverDiskFull,
    /// No member is up.
    MembersDown { primary: ServerId },
    /// A member is up, but no primary opens the key set.
    NotOpen { primary: ServerId },
    /// The metaserver does not reach a server that the key set needs.
    ServerDown { server: ServerId },
    /// A server has no space for its missing replica.
    ServerFull { server: ServerId },
    /// A copy makes no progress.
    CopyStalled { from: ServerId, to: ServerId },
    /// No server can take a missing replica, or that of a drained server.
    NoReceiver,
    /// The primary does not hand over its role.
    HandoverStalled { from: ServerId, to: ServerId },
    /// No current replica is left, and a server is restoring a stale one from its snapshot.
    Restoring { server: ServerId },
}

impl Obstacle {
    /// The name in `status -o json`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Obstacle::Lost => "lost",
            Obstacle::MetaserverDiskFull => "metaserver-disk-full",
            Obstacle::MembersDown { .. } => "members-down",
            Obstacle::NotOpen { .. } => "not-open",
            Obstacle::ServerDown { .. } => "server-down",
            Obstacle::ServerFull { .. } => "server-full",
            Obstacle::CopyStalled { .. } => "copy-stalled",
            Obstacle::NoReceiver => "no-receiver",
            Obstacle::HandoverStalled { .. } => "handover-stalled",
            Obstacle::Restoring { .. } => "restoring",
        }
    }

    /// The servers that are involved, with the primary first.
    #[must_use]
    pub fn servers(self) -> Vec<ServerId> {
        match self {
            Obstacle::Lost | Obstacle::MetaserverDiskFull | Obstacle::NoReceiver => Vec::new(),
            Obstacle::MembersDown { primary } | Obstacle::NotOpen { primary } => vec![primary],
            Obstacle::ServerDown { server }
            | Obstacle::ServerFull { server }
            | Obstacle::Restoring { server } => vec![server],
            Obstacle::CopyStalled { from, to } | Obstacle::HandoverStalled { from, to } => {
                vec![from, to]
            }
        }
    }
}

/// The key sets that have the same obstacle.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct BlockedKeySets {
    pub obstacle: Obstacle,
    /// In ascending order.
    pub sets: Vec<KeySet>,
}
