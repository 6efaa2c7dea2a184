//! The messages between servers that carry rows of format 2.

use std::rc::Rc;

use super::*;
use crate::row::{Expiration, LeaseId, Row, RowChange, ValueKind};
use crate::types::RowsChange;

const EXPIRATIONS: [Expiration; 3] = [
    Expiration::Never,
    Expiration::At(Expiry(1_795_000_000_000)),
    Expiration::WithLease(LeaseId { set: SET, nonce: 0x0102_0304_0506_0708 }),
];

fn prepare() -> PeerMessage {
    let put = |expiration| RowChange {
        key: bytes("key"),
        value: Some(bytes("value")),
        expiration,
        kind: ValueKind::String,
    };
    let rows = EXPIRATIONS.map(put).into_iter().chain([RowChange::delete(bytes("old"))]).collect();
    let outcome = Some(crate::message::Outcome::Committed { record: REVISION });
    let entry = |change| ReplicationLogEntry {
        change: EntryChange::Rows(Box::new(change)),
        ..ReplicationLogEntry::no_op(Epoch(3), Op(9))
    };
    let entries = [RowsChange { rows, outcome }, RowsChange::default()].map(entry).map(Rc::new);
    let lease_request = LeaseRequest { sent: Time(1), lease: Span::from_millis(200) };
    PeerMessage::Prepare {
        set: SET,
        epoch: Epoch(3),
        entries: entries.into(),
        commit: Op(8),
        lease_request,
    }
}

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let row = |expiration| Row {
        key: bytes("key"),
        value: bytes("value"),
        revision: REVISION,
        expiration,
        kind: ValueKind::String,
    };
    let rows = || EXPIRATIONS.map(row).to_vec();
    let (set, run, read_at) = (SET, CopyRunId(2), Op(9));
    let chunk = PeerMessage::CopyChunk {
        set,
        run,
        after: Some(bytes("a")),
        through: None,
        read_at,
        records: rows(),
    };
    let changes = PeerMessage::CopyChanges {
        set,
        run,
        after: Op(3),
        ends: Op(7),
        through: None,
        read_at,
        records: rows(),
        deleted: vec![bytes("old")],
    };
    vec![
        ("peer.prepare.rows", Message::Peer(prepare())),
        ("peer.copy_chunk.rows", Message::Peer(chunk)),
        ("peer.copy_changes.rows", Message::Peer(changes)),
    ]
}
