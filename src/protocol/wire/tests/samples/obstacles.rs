//! Samples of the obstacles of repairs, and of the move of one replica.

use super::*;
use crate::message::{
    BlockedKeySets, ClusterRefusal, Deployment, Installation, LongCommand, Obstacle, Overview,
    ReceiverRefusal, ReplicaMove,
};

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let (from, to) = (ServerId(1), ServerId(2));
    let obstacles = [
        Obstacle::Lost,
        Obstacle::MetaserverDiskFull,
        Obstacle::MembersDown { primary: from },
        Obstacle::NotOpen { primary: from },
        Obstacle::ServerDown { server: to },
        Obstacle::ServerFull { server: to },
        Obstacle::CopyStalled { from, to },
        Obstacle::NoReceiver,
        Obstacle::HandoverStalled { from, to },
        Obstacle::Restoring { server: to },
    ];
    let obstacles = obstacles.map(|obstacle| BlockedKeySets { obstacle, sets: vec![SET] }).to_vec();
    let server_addresses = vec![(to, "node-2:4710".to_owned())];
    let deployment = Deployment { installation: Installation::Setup, server_addresses };
    let overview = |overview| Message::ClusterAnswer(ClusterAnswer::Overview(Box::new(overview)));
    let wanted = ReplicaMove { set: SET, from, to };
    let request = ClusterRequest::MoveReplica { wanted, dry_run: true };
    let refusal =
        ClusterRefusal::CannotReceive { server: to, reason: ReceiverRefusal::CopyStalled };
    vec![
        ("to_meta.copy_progress", Message::ToMeta(ToMeta::CopyProgress(vec![(SET, 300)]))),
        (
            "to_meta.disk_stalled",
            Message::ToMeta(ToMeta::DiskStalled { set: SET, epoch: Epoch(7) }),
        ),
        (
            "to_meta.peer_unreachable",
            Message::ToMeta(ToMeta::PeerUnreachable(crate::types::Member::unregistered(to))),
        ),
        ("to_meta.restoring", Message::ToMeta(ToMeta::Restoring { set: SET, is_running: true })),
        ("cluster_request.move_replica", Message::ClusterRequest(request)),
        ("cluster_answer.cannot_receive", Message::ClusterAnswer(ClusterAnswer::Refused(refusal))),
        (
            "cluster_request.progress",
            Message::ClusterRequest(ClusterRequest::Progress(LongCommand::MoveReplica(wanted))),
        ),
        (
            "cluster_answer.cancelled",
            Message::ClusterAnswer(ClusterAnswer::Refused(ClusterRefusal::Cancelled)),
        ),
        ("overview.obstacles", overview(Overview { obstacles, ..Overview::default() })),
        ("overview.deployment", overview(Overview { deployment, ..Overview::default() })),
    ]
}
