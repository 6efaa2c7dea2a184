//! Samples of the messages that repair and compare ranges of keys.

use super::*;
use crate::damage::{DamagedRange, KeyRange};
use crate::message::{
    RangeContent, RangeDetail, RangeReply, RangeRequest, RepairMessage, ResyncBase, RowDigest,
};
use crate::row::{Expiration, Row, ValueKind};

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let revision = Revision { loss_epoch: LossEpoch(1), op: Op(2) };
    let (key, value) = (Key::from_static(b"k"), Value::from_static(b"v"));
    let keys = KeyRange { after: Some(Key::from_static(b"a")), through: None };
    let row = Row {
        key: key.clone(),
        value,
        revision,
        expiration: Expiration::Never,
        kind: ValueKind::String,
    };
    let peer = |message| Message::Peer(PeerMessage::repair(SET, message));
    let request = RangeRequest {
        id: 7,
        epoch: EPOCH,
        keys: keys.clone(),
        not_before: Op(3),
        detail: RangeDetail::Digests,
    };
    let reply = |content| {
        peer(RepairMessage::Reply(RangeReply { id: 7, read_at: Op(4), through: None, content }))
    };
    let range = DamagedRange { keys, newest: revision };
    let chunk = RepairMessage::DamagedChunk {
        run: CopyRunId(5),
        range,
        read_at: Op(4),
        rows: vec![row.clone()],
    };
    let (run, keys) = (CopyRunId(5), vec![(key.clone(), Op(2))]);
    let lost = RepairMessage::DamagedKeys { run, after: Op(3), read_at: Op(4), keys };
    let writes = vec![LogEntryId { epoch: EPOCH, op: Op(4) }];
    let base = ResyncBase { after: Op(3), through: Some(key.clone()), writes };
    vec![
        ("peer.repair_request", peer(RepairMessage::Request(request))),
        // This also pins the hash, which replicas of different versions must agree on.
        ("peer.repair_digests", reply(RangeContent::Digests(vec![RowDigest::of(&row)]))),
        ("peer.repair_rows", reply(RangeContent::Rows(vec![row]))),
        ("peer.repair_damaged", reply(RangeContent::Damaged)),
        ("peer.repair_damaged_chunk", peer(chunk)),
        ("peer.repair_damaged_keys", peer(lost)),
        (
            "peer.resync_progress",
            Message::Peer(PeerMessage::ResyncProgress { set: SET, run, base: Box::new(base) }),
        ),
        ("to_meta.repair_impossible", Message::ToMeta(ToMeta::RepairImpossible(SET))),
        (
            "reply.damaged",
            Message::Reply(Reply::Refused(Refusal::Damaged { resume_after: Some(key) })),
        ),
    ]
}
