//! Requests to the metaserver, and the answers to them.

use super::*;
use crate::records::{Recovery, RecoveryStep};
use crate::status::{ServerState, ServerStatus, SetStatus, Status};

pub(super) fn requests() -> Vec<(&'static str, ClusterRequest)> {
    vec![
        ("meta_request.view", ClusterRequest::View),
        ("meta_request.status", ClusterRequest::Status),
        ("meta_request.revive", ClusterRequest::Revive { sets: vec![SET] }),
        ("meta_request.fence", ClusterRequest::Fence { member: member(2) }),
        ("meta_request.space", ClusterRequest::Space),
        ("meta_request.stop_cluster", ClusterRequest::StopCluster { accept_loss: true }),
        (
            "meta_request.await_failover",
            ClusterRequest::AwaitFailover { after: crate::types::ViewVersion(9) },
        ),
        ("meta_request.own_space", ClusterRequest::OwnSpace),
        ("meta_request.credentials", ClusterRequest::Credentials),
    ]
}

pub(super) fn answers() -> Vec<(&'static str, ClusterAnswer)> {
    use RecoveryStep::{CopyPrimary, CopySecondary, Done, Invalidate, Resume};
    use ServerState::{Dead, Expected, Leaving, Suspected, Up};
    use StopPhase::{Ending, Over, Quiescing};
    use StopState::{Ended, Quiet, Unreached};
    let server = |state| ServerStatus {
        id: ServerId(1),
        incarnation: Incarnation(41),
        state,
        primary_of: 3,
        secondary_of: 2,
        learner_of: 1,
        process: 4_242,
    };
    let recovery = |step| Recovery {
        id: RecoveryId(6),
        failed: member(1),
        primary_of: vec![SET],
        secondary_of: vec![KeySet(1)],
        step,
        took_ms: [Some(210), None, None, None],
        dropped: 0,
    };
    let set = SetStatus {
        set: SET,
        configuration: Some(configuration()),
        state: SetState::Available,
        redundant: true,
        open: true,
    };
    let status = Status {
        cluster: cluster(),
        version: ViewVersion(99),
        servers: [Expected, Up, Suspected, Leaving, Dead].into_iter().map(server).collect(),
        sets: vec![set],
        recoveries: [Invalidate, CopyPrimary, CopySecondary, Resume, Done]
            .into_iter()
            .map(recovery)
            .collect(),
    };
    let refused = ClusterAnswer::Refused;
    let stopping = |phase| {
        let states = [StopState::Busy, Quiet, Ended, Unreached];
        let servers = states.into_iter().map(|state| (ServerId(1), 4_242, state)).collect();
        ClusterAnswer::Stopping(StopReport { phase, servers })
    };
    vec![
        ("meta_answer.view", ClusterAnswer::View(view())),
        ("meta_answer.status", ClusterAnswer::Status(Box::new(status))),
        ("meta_answer.revived", ClusterAnswer::Revived { sets: vec![SET] }),
        ("meta_answer.fenced", ClusterAnswer::Fenced),
        ("meta_answer.not_administrator", refused(ClusterRefusal::NotAdministrator)),
        ("meta_answer.not_lost", refused(ClusterRefusal::NotLost(SET))),
        ("meta_answer.no_servers", refused(ClusterRefusal::NoServers)),
        ("meta_answer.unknown_member", refused(ClusterRefusal::UnknownMember(member(2)))),
        ("meta_answer.not_metaserver", refused(ClusterRefusal::NotMetaserver)),
        ("meta_answer.unborn", refused(ClusterRefusal::Unborn)),
        ("meta_answer.busy", refused(ClusterRefusal::Busy)),
        ("meta_answer.space", ClusterAnswer::Space(vec![(ServerId(1), SPACE)])),
        ("meta_answer.would_lose_all", refused(ClusterRefusal::WouldLoseAll)),
        ("meta_answer.refused_stopping", refused(ClusterRefusal::Stopping)),
        ("meta_answer.quiescing", stopping(Quiescing)),
        ("meta_answer.ending", stopping(Ending)),
        ("meta_answer.over", stopping(Over)),
        ("meta_answer.disk_full", refused(ClusterRefusal::DiskFull)),
        ("meta_answer.own_space", {
            ClusterAnswer::OwnSpace(MetaserverSpace {
                space: SPACE,
                directory: "d".into(),
                waits: true,
            })
        }),
        ("meta_answer.credentials", {
            let servers =
                vec![(ServerId(1), CertificateValidity { authority_ends: None, ..CREDENTIALS })];
            ClusterAnswer::Credentials(CredentialsReport { metaserver: CREDENTIALS, servers })
        }),
    ]
}
