//! Messages about the durable state of servers.

use super::*;

pub(super) fn all() -> Vec<(&'static str, Message)> {
    // The key, a TTL of 30,000 ms, an age of 300 ms, and the type of the change.
    let told =
        Record { key: Bytes::from_static(b"key\x30\x75\0\0\0\0\0\0\x2c\x01\0\0\x02"), ..record() };
    let grant = Grant { write: vec!["app/".into()], requests: Some(300), ..Grant::default() };
    let access = Access { grants: Some([("app".to_owned(), grant)].into()) };
    let disk =
        DiskIdentity { directory_id: StateDirectoryId([7; 16]), generation: DiskGeneration(300) };
    let end = LogEnd { set: SET, epoch: EPOCH, op: Op(1_000) };
    let (logs, known) = (vec![end], Some(configuration()));
    let sets = vec![
        StoredKeySetReport { set: SET, configuration: known.clone(), end: Some(end) },
        StoredKeySetReport { set: KeySet(SET.0 + 1), configuration: known, end: None },
    ];
    let sizes = SizeLimits { key_bytes_max: 1 << 10, value_bytes_max: 1 << 20 };
    let after_loss = ToMeta::RegisterAfterLoss {
        registration: registration(),
        disk,
        sets: sets.clone(),
        lost: vec![SET],
    };
    let with_disk = ToMeta::RegisterWithDisk { registration: registration(), disk, logs };
    let with_sets = ToMeta::RegisterWithSets { registration: registration(), disk, sets };
    let refused = |refusal| Message::ClusterAnswer(ClusterAnswer::Refused(refusal));
    let delayed = |delay| Message::ToServer(ToServer::Delayed(delay));
    vec![
        (
            "peer.behind",
            Message::Peer(PeerMessage::Behind { set: SET, epoch: EPOCH, committed: Op(1_000) }),
        ),
        (
            "peer.run_holds",
            Message::Peer(PeerMessage::RunHolds {
                set: SET,
                run: CopyRunId(5),
                writes: vec![LogEntryId { epoch: EPOCH, op: Op(900) }],
            }),
        ),
        (
            "peer.watched",
            Message::Peer(PeerMessage::Watched { set: SET, keep: Span::from_millis(600_000) }),
        ),
        (
            "peer.told",
            Message::Peer(PeerMessage::LegacyBackfill {
                set: SET,
                after: Op(7),
                through: Op(9),
                changes: vec![told],
            }),
        ),
        (
            "peer.clock",
            Message::Peer(PeerMessage::Clock {
                now: Expiry(1_795_000_000_000),
                of: Incarnation(40),
            }),
        ),
        (
            "peer.ask_point",
            Message::Peer(PeerMessage::ReadIndexRequest {
                asked: Time(7_000),
                sets: vec![(SET, EPOCH)],
            }),
        ),
        (
            "peer.point",
            Message::Peer(PeerMessage::ReadIndex {
                asked: Time(7_000),
                sets: vec![(SET, EPOCH, Op(1_000))],
            }),
        ),
        ("to_meta.enroll", Message::ToMeta(with_disk)),
        ("to_meta.enroll_with", Message::ToMeta(with_sets)),
        ("to_meta.register_after_loss", Message::ToMeta(after_loss)),
        (
            "to_meta.takes",
            Message::ToMeta(ToMeta::SizeLimits { own: sizes, accepts: SizeLimits { ..sizes } }),
        ),
        ("to_server.accept", Message::ToServer(ToServer::SizeLimits(sizes))),
        ("to_server.access", Message::ToServer(ToServer::Access(access))),
        ("to_meta.stored", Message::ToMeta(ToMeta::QuotaUsage([("app".to_owned(), 300)].into()))),
        ("to_server.over_quota", Message::ToServer(ToServer::OverQuota(["app".to_owned()].into()))),
        ("to_server.start_over", Message::ToServer(ToServer::Restart)),
        (
            "to_meta.aged",
            Message::ToMeta(ToMeta::DiskGeneration { generation: DiskGeneration(300) }),
        ),
        ("to_server.delayed.alive", delayed(RegistrationDelayReason::Alive { member: member(2) })),
        (
            "to_server.delayed.needed",
            delayed(RegistrationDelayReason::Needed { member: member(2) }),
        ),
        (
            "meta_request.fence_alive",
            Message::ClusterRequest(ClusterRequest::FenceAlive { member: member(2) }),
        ),
        ("meta_answer.outdated", refused(ClusterRefusal::Outdated)),
        ("meta_answer.alive", refused(ClusterRefusal::Alive(member(2)))),
        ("meta_answer.older", refused(ClusterRefusal::Older)),
    ]
}
