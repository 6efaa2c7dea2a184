//! The requests and responses of `Client::ask`: the subset of `ClusterRequest` and `ClusterAnswer`
//! that version 0.1.0 has. Applications match these enums without a wildcard, so they cannot gain
//! variants.

use serde::{Deserialize, Serialize};

use crate::message::{ClusterAnswer, ClusterRefusal, ClusterRequest, MetaserverSpace, StopReport};
use crate::space::SpaceUsage;
use crate::status::Status;
use crate::types::{KeySet, Member, ServerId};
use crate::view::View;

/// The released subset of `ClusterRequest`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum MetaRequest {
    View,
    Status,
    Revive { sets: Vec<KeySet> },
    Fence { member: Member },
    Space,
    StopCluster { accept_loss: bool },
    OwnSpace,
}

/// The answer to a `MetaRequest`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum MetaAnswer {
    View(View),
    Status(Box<Status>),
    Revived { sets: Vec<KeySet> },
    Fenced,
    Refused(MetaRefusal),
    Space(Vec<(ServerId, SpaceUsage)>),
    Stopping(StopReport),
    OwnSpace(MetaserverSpace),
}

/// The released subset of `ClusterRefusal`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum MetaRefusal {
    NotAdministrator,
    NotLost(KeySet),
    NoServers,
    UnknownMember(Member),
    NotMetaserver,
    Unborn,
    Busy,
    WouldLoseAll,
    Stopping,
    DiskFull,
}

impl From<MetaRequest> for ClusterRequest {
    fn from(request: MetaRequest) -> ClusterRequest {
        match request {
            MetaRequest::View => ClusterRequest::View,
            MetaRequest::Status => ClusterRequest::Status,
            MetaRequest::Revive { sets } => ClusterRequest::Revive { sets },
            MetaRequest::Fence { member } => ClusterRequest::Fence { member },
            MetaRequest::Space => ClusterRequest::Space,
            MetaRequest::StopCluster { accept_loss } => ClusterRequest::StopCluster { accept_loss },
            MetaRequest::OwnSpace => ClusterRequest::OwnSpace,
        }
    }
}

impl MetaRequest {
    /// Returns `None` if the request has no released equivalent.
    #[must_use]
    pub fn of(request: ClusterRequest) -> Option<MetaRequest> {
        Some(match request {
            ClusterRequest::View => MetaRequest::View,
            ClusterRequest::Status => MetaRequest::Status,
            ClusterRequest::Revive { sets } => MetaRequest::Revive { sets },
            ClusterRequest::Fence { member } => MetaRequest::Fence { member },
            ClusterRequest::Space => MetaRequest::Space,
            ClusterRequest::StopCluster { accept_loss } => MetaRequest::StopCluster { accept_loss },
            ClusterRequest::OwnSpace => MetaRequest::OwnSpace,
            _ => return None,
        })
    }
}

impl From<MetaAnswer> for ClusterAnswer {
    fn from(answer: MetaAnswer) -> ClusterAnswer {
        match answer {
            MetaAnswer::View(view) => ClusterAnswer::View(view),
            MetaAnswer::Status(status) => ClusterAnswer::Status(status),
            MetaAnswer::Revived { sets } => ClusterAnswer::Revived { sets },
            MetaAnswer::Fenced => ClusterAnswer::Fenced,
            MetaAnswer::Refused(refusal) => ClusterAnswer::Refused(refusal.into()),
            MetaAnswer::Space(spaces) => ClusterAnswer::Space(spaces),
            MetaAnswer::Stopping(report) => ClusterAnswer::Stopping(report),
            MetaAnswer::OwnSpace(space) => ClusterAnswer::OwnSpace(space),
        }
    }
}

impl MetaAnswer {
    /// Returns `None` if the response has no released equivalent.
    #[must_use]
    pub fn of(answer: ClusterAnswer) -> Option<MetaAnswer> {
        Some(match answer {
            ClusterAnswer::View(view) => MetaAnswer::View(view),
            ClusterAnswer::Status(status) => MetaAnswer::Status(status),
            ClusterAnswer::Revived { sets } => MetaAnswer::Revived { sets },
            ClusterAnswer::Fenced => MetaAnswer::Fenced,
            ClusterAnswer::Refused(refusal) => MetaAnswer::Refused(refusal.into()),
            ClusterAnswer::Space(spaces) => MetaAnswer::Space(spaces),
            ClusterAnswer::Stopping(report) => MetaAnswer::Stopping(report),
            ClusterAnswer::OwnSpace(space) => MetaAnswer::OwnSpace(space),
            _ => return None,
        })
    }
}

impl From<MetaRefusal> for ClusterRefusal {
    fn from(refusal: MetaRefusal) -> ClusterRefusal {
        match refusal {
            MetaRefusal::NotAdministrator => ClusterRefusal::NotAdministrator,
            MetaRefusal::NotLost(set) => ClusterRefusal::NotLost(set),
            MetaRefusal::NoServers => ClusterRefusal::NoServers,
            MetaRefusal::UnknownMember(member) => ClusterRefusal::UnknownMember(member),
            MetaRefusal::NotMetaserver => ClusterRefusal::NotMetaserver,
            MetaRefusal::Unborn => ClusterRefusal::Unborn,
            MetaRefusal::Busy => ClusterRefusal::Busy,
            MetaRefusal::WouldLoseAll => ClusterRefusal::WouldLoseAll,
            MetaRefusal::Stopping => ClusterRefusal::Stopping,
            MetaRefusal::DiskFull => ClusterRefusal::DiskFull,
        }
    }
}

impl From<ClusterRefusal> for MetaRefusal {
    fn from(refusal: ClusterRefusal) -> MetaRefusal {
        match refusal {
            ClusterRefusal::NotAdministrator => MetaRefusal::NotAdministrator,
            ClusterRefusal::NotLost(set) => MetaRefusal::NotLost(set),
            ClusterRefusal::NoServers => MetaRefusal::NoServers,
            // Its text points to the status, which shows the running servers.
            ClusterRefusal::UnknownMember(member) | ClusterRefusal::Alive(member) => {
                MetaRefusal::UnknownMember(member)
            }
            ClusterRefusal::Unborn => MetaRefusal::Unborn,
            ClusterRefusal::Busy => MetaRefusal::Busy,
            ClusterRefusal::WouldLoseAll => MetaRefusal::WouldLoseAll,
            ClusterRefusal::Stopping => MetaRefusal::Stopping,
            ClusterRefusal::DiskFull => MetaRefusal::DiskFull,
            // This includes an outdated metaserver. The other refusals do not apply to a
            // `MetaRequest`.
            _ => MetaRefusal::NotMetaserver,
        }
    }
}
