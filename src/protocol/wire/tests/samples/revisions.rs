//! Messages that raise revisions before a restore.

use super::*;

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let (floor, committed) = (LossEpoch(16), Op(1_000));
    let seal = KeySetSeal { set: SET, epoch: EPOCH, loss_epoch: floor };
    let refused = |refusal| Message::ClusterAnswer(ClusterAnswer::Refused(refusal));
    vec![
        ("to_meta.sealed", Message::ToMeta(ToMeta::Sealed { seal, committed })),
        ("to_server.seal", Message::ToServer(ToServer::Seal { seal, committed: Some(committed) })),
        (
            "meta_request.raise_revisions",
            Message::ClusterRequest(ClusterRequest::RaiseRevisions { floor }),
        ),
        ("meta_answer.older_server", refused(ClusterRefusal::OlderServer(ServerId(3)))),
        ("meta_answer.loss_epoch_too_high", refused(ClusterRefusal::LossEpochTooHigh(floor))),
        ("meta_answer.too_large", refused(ClusterRefusal::TooLarge)),
    ]
}
