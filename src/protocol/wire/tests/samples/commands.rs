//! The messages of `FEATURE_COMMANDS`.

use super::*;
use crate::message::Update;
use crate::row::ValueKind;

fn update(key: &'static str, only: Only, action: Action) -> KeyUpdate {
    KeyUpdate { key: bytes(key), update: Update { only, action }, operand: bytes("operand") }
}

fn events() -> Vec<ChangeEvent> {
    let event = |value, ttl_ms| ChangeEvent {
        key: bytes("key"),
        value,
        revision: REVISION,
        age_ms: 300,
        ttl_ms,
        lease: None,
        kind: ValueKind::String,
    };
    let value = || Some(bytes("value"));
    vec![event(value(), Some(30_000)), event(value(), None), event(None, None)]
}

pub(in crate::wire::tests) fn requests() -> Vec<(&'static str, Request)> {
    let request = |command: Command| Request {
        origin: command.is_write().then(origin),
        ..Request::new(command)
    };
    let (key, value, ttl_ms) = (|| bytes("key"), || bytes("value"), 60_000);
    let get = |consistency| Request { consistency, ..request(Command::Get { key: key() }) };
    let put =
        |ack_level| Request { ack_level, ..request(Command::Put { key: key(), value: value() }) };
    let follower =
        ReadConsistency::Follower { staleness_max: Span::from_millis(100), seen: REVISION };
    let cas = |expect, value| request(Command::Cas { key: key(), expect, value });
    let scan = |bytes_max, keys_only| {
        let (prefix, after) = (bytes("k"), Some(key()));
        request(Command::Scan {
            set: SET,
            prefix,
            after,
            items_max: 100,
            bytes_max,
            keys_only,
            may_skip: false,
        })
    };
    let watch =
        |after| request(Command::Watch { set: SET, prefix: bytes("k"), after, bytes_max: 65_536 });
    let append = update("key", Only::Value(bytes("old")), Action::Append);
    let updates = vec![
        update("a", Only::Revision(REVISION), Action::Put(Ttl::Milliseconds(ttl_ms))),
        update("b", Only::AbsentSince(REVISION), Action::Increment(-3)),
        update("c", Only::Always, Action::Get),
    ];
    vec![
        ("command.get", get(ReadConsistency::Linearizable)),
        ("command.get.confirmed", get(ReadConsistency::Confirmed)),
        ("command.get.follower", get(follower)),
        ("command.get_with_ttl", request(Command::GetWithTtl { key: key() })),
        ("command.stat", request(Command::Stat { key: key() })),
        ("command.put", put(AckLevel::Every)),
        ("command.put.primary_only", put(AckLevel::Primary)),
        (
            "command.put_with_ttl",
            request(Command::PutWithTtl { key: key(), value: value(), ttl_ms }),
        ),
        ("command.delete", request(Command::Delete { key: key() })),
        ("command.cas.value", cas(Expect::Value(bytes("old")), None)),
        ("command.cas.revision", cas(Expect::Revision(REVISION), Some(Bytes::new()))),
        (
            "command.cas_with_ttl",
            request(Command::CasWithTtl {
                key: key(),
                expect: Expect::Absent,
                value: value(),
                ttl_ms,
            }),
        ),
        ("command.incr", request(Command::Incr { key: key(), by: -3 })),
        ("command.update", request(Command::Update(Box::new(append)))),
        ("command.transaction", request(Command::Transaction { updates })),
        ("command.scan", scan(65_536, false)),
        ("command.scan.keys_only", scan(u32::MAX, true)),
        (
            "command.changes",
            request(Command::Changes {
                set: SET,
                after: REVISION,
                items_max: 100,
                bytes_max: 65_536,
            }),
        ),
        ("command.watch", watch(Some(POSITION))),
        ("command.watch.from_now", watch(None)),
    ]
}

pub(in crate::wire::tests) fn replies() -> Vec<(&'static str, Reply)> {
    let (position, revision, value) = (POSITION, REVISION, || bytes("value"));
    let (written, records) = (Written::Counter(-9), || vec![record()]);
    let refused = Reply::Refused;
    vec![
        ("reply.found", Reply::Found { position, revision, value: value() }),
        (
            "reply.found_with_ttl",
            Reply::FoundWithTtl {
                position,
                revision,
                value: value(),
                ttl_ms: Some(30_000),
                lease: None,
            },
        ),
        (
            "reply.stat",
            Reply::Stat {
                position,
                revision,
                length: 5,
                ttl_ms: None,
                lease: None,
                kind: ValueKind::String,
            },
        ),
        ("reply.absent", Reply::Absent { position }),
        ("reply.written", Reply::committed(position, Written::Stored)),
        (
            "reply.written.primary_only",
            Reply::Written { position, written, ack_level: AckLevel::Primary },
        ),
        ("reply.unchanged", Reply::Unchanged { position }),
        ("reply.records", Reply::Records { position, records: records() }),
        ("reply.mismatch", Reply::Mismatch { position, found: Some(revision) }),
        ("reply.rejected", Reply::Rejected { position, reason: Rejection::Overflow }),
        (
            "reply.page",
            Reply::Page {
                position,
                records: records().into_iter().map(Into::into).collect(),
                more: true,
                keys_only: false,
            },
        ),
        (
            "reply.changes",
            Reply::Changes {
                position,
                ends: Op(900),
                records: records(),
                deleted: vec![bytes("gone")],
            },
        ),
        ("reply.events", Reply::events(position, events())),
        (
            "reply.events.continued",
            Reply::Events { position, events: events(), continued: vec![Op(900)] },
        ),
        ("reply.forgotten", Reply::Forgotten { position }),
        ("reply.moved", Reply::Moved { configuration: Some(configuration()) }),
        (
            "reply.not_primary",
            refused(Refusal::NotPrimary { configuration: Some(configuration()) }),
        ),
        ("reply.busy", refused(Refusal::Busy)),
        ("reply.base_needed", refused(Refusal::BaseNeeded { base: revision })),
        ("reply.key_too_large", refused(Refusal::KeyTooLarge { bytes_max: 1_024 })),
        ("reply.value_too_large", refused(Refusal::ValueTooLarge { bytes_max: 1_048_576 })),
        ("reply.empty_key", refused(Refusal::EmptyKey)),
        ("reply.below_floor", refused(Refusal::BelowWriteFloor { copies: 1, floor: 2 })),
        ("reply.lost", refused(Refusal::Lost)),
        ("reply.unborn", refused(Refusal::Uninitialized)),
        ("reply.unknown_set", refused(Refusal::UnknownSet)),
        ("reply.unsupported", refused(Refusal::Unsupported)),
        ("reply.malformed", refused(Refusal::Malformed)),
        ("reply.too_many_expire", refused(Refusal::TooManyTtls { bytes_max: 524_288 })),
        ("reply.full", refused(Refusal::Full { server: ServerId(2) })),
        ("reply.permission_denied", refused(Refusal::PermissionDenied)),
        ("reply.certificate_revoked", refused(Refusal::CertificateRevoked)),
        ("reply.quota_exceeded", refused(Refusal::QuotaExceeded)),
        ("reply.previous_write_unreplicated", refused(Refusal::PreviousWriteUnreplicated)),
        (
            "reply.transaction_too_large",
            refused(Refusal::TransactionTooLarge { bytes_max: 1_048_576 }),
        ),
    ]
}

pub(in crate::wire::tests) fn backfill() -> PeerMessage {
    PeerMessage::Backfill { set: SET, after: Op(7), through: Op(9), changes: events() }
}

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let seal = KeySetSeal { set: SET, epoch: EPOCH, loss_epoch: LossEpoch(16) };
    let membership =
        ClusterRequest::SetMembership { server: ServerId(2), membership: Membership::Removed };
    let others = [
        ("peer.backfill", Message::Peer(backfill())),
        ("to_meta.old_copy_kept", Message::ToMeta(ToMeta::StaleReplicaLossEpoch(seal))),
        ("cluster_request.lost_writes", Message::ClusterRequest(ClusterRequest::LostWrites)),
        ("cluster_request.set_membership", Message::ClusterRequest(membership)),
        ("cluster_request.ping", Message::ClusterRequest(ClusterRequest::Ping)),
    ];
    let requests = requests().into_iter().map(|(name, it)| (name, Message::Command(it)));
    let replies = replies().into_iter().map(|(name, it)| (name, Message::Reply(it)));
    requests.chain(replies).chain(others).collect()
}
