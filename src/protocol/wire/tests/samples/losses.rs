//! Messages about lost key sets, and their recovery from a stale replica.

use super::*;
use crate::records::LostOps;

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let end = LogEnd { set: SET, epoch: EPOCH, op: Op(1_000) };
    let copy = StaleReplica { end, written: Some(1_827_000_000) };
    let loss_epoch = LossEpoch(1);
    let loss = SetLoss {
        set: SET,
        lost: true,
        committed: Op(1_200),
        copies: vec![(ServerId(1), copy)],
        gone: Some(LostOps { after: Op(1_000), through: Op(1_200) }),
    };
    let request = Message::ClusterRequest;
    let answer = Message::ClusterAnswer;
    let no_copy = ClusterRefusal::NoOldCopy { set: SET, server: ServerId(1) };
    vec![
        ("to_meta.old_copies", Message::ToMeta(ToMeta::StaleReplicas { copies: vec![copy] })),
        ("to_meta.kept", Message::ToMeta(ToMeta::StaleReplicaKept { set: SET, loss_epoch })),
        (
            "to_server.take_back",
            Message::ToServer(ToServer::RecoverStaleReplica { set: SET, epoch: EPOCH, loss_epoch }),
        ),
        ("meta_request.losses", request(ClusterRequest::Losses)),
        (
            "meta_request.take_back",
            request(ClusterRequest::TakeBack { set: SET, from: ServerId(1) }),
        ),
        ("meta_request.accept_loss", request(ClusterRequest::AcceptLoss { sets: vec![SET] })),
        ("meta_answer.losses", answer(ClusterAnswer::Losses(vec![loss]))),
        ("meta_answer.taking_back", answer(ClusterAnswer::TakingBack { done: true })),
        ("meta_answer.loss_accepted", answer(ClusterAnswer::LossAccepted)),
        ("meta_answer.no_old_copy", answer(ClusterAnswer::Refused(no_copy))),
    ]
}
