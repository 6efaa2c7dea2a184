//! Samples of the obstacles of repairs, and of the move of one replica.

use super::*;
use crate::message::{
    BlockedKeySets, ClusterRefusal, Deployment, ElasticRequest, Installation, MoveCommand,
    Obstacle, Overview, ReceiverRefusal, ReplicaMove,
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
    ];
    let obstacles = obstacles.map(|obstacle| BlockedKeySets { obstacle, sets: vec![SET] }).to_vec();
    let server_addresses = vec![(to, "node-2:4710".to_owned())];
    let deployment = Deployment { installation: Installation::Setup, server_addresses };
    let overview = |overview| Message::ClusterAnswer(ClusterAnswer::Overview(Box::new(overview)));
    let elastic = |request| Message::ClusterRequest(ClusterRequest::Elastic(request));
    let wanted = ReplicaMove { set: SET, from, to };
    let refusal =
        ClusterRefusal::CannotReceive { server: to, reason: ReceiverRefusal::CopyStalled };
    vec![
        ("to_meta.copy_progress", Message::ToMeta(ToMeta::CopyProgress(vec![(SET, 300)]))),
        ("cluster_request.move", elastic(ElasticRequest::Move(wanted))),
        ("cluster_request.plan_move", elastic(ElasticRequest::Plan(MoveCommand::Move(wanted)))),
        ("cluster_answer.cannot_receive", Message::ClusterAnswer(ClusterAnswer::Refused(refusal))),
        ("overview.obstacles", overview(Overview { obstacles, ..Overview::default() })),
        ("overview.deployment", overview(Overview { deployment, ..Overview::default() })),
    ]
}
