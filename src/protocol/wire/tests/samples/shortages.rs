//! Messages about missing replicas, replaced servers, and servers that fail to start.

use super::*;
use crate::message::{KeyRules, LostWrites, Membership, OnPending};

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let request = Message::ClusterRequest;
    let answer = Message::ClusterAnswer;
    let refused = |refusal| answer(ClusterAnswer::Refused(refusal));
    let within = Span::from_millis(48_000);
    let next = [
        ShortageAction::Copied,
        ShortageAction::Replaced { within },
        ShortageAction::NoRoom,
        ShortageAction::Waited,
    ];
    let shortage = |next| ReplicaShortage { server: ServerId(3), sets: vec![SET], next };
    let ending = ProcessExit {
        server: ServerId(3),
        process: 4_242,
        status: "exit status: 3".to_owned(),
        words: "the address is in use".to_owned(),
        log: "state/server-3/server.log".to_owned(),
    };
    let as_of = Revision { loss_epoch: LossEpoch(1), op: Op(9) };
    let lifetimes = KeyTtls { as_of, keys: vec![("lock".into(), 30_000)] };
    let write = Position { loss_epoch: LossEpoch(1), epoch: Epoch(4), op: Op(9) };
    vec![
        ("meta_request.shortages", request(ClusterRequest::Shortages)),
        ("meta_request.replace", request(ClusterRequest::Replace { server: ServerId(3) })),
        ("meta_request.endings", request(ClusterRequest::Endings)),
        ("meta_request.backed_up", request(ClusterRequest::BackedUp { at: 1_766_500_000 })),
        ("meta_answer.noted", answer(ClusterAnswer::Noted)),
        ("meta_answer.no_program", refused(ClusterRefusal::NoProgram)),
        ("meta_request.restart", request(ClusterRequest::Restart { member: member(3) })),
        ("meta_request.restart_self", request(ClusterRequest::RestartSelf { run: Some(7_000) })),
        (
            "to_meta.load",
            Message::ToMeta(ToMeta::Load(vec![(SET, KeySetLoad { requests: 300, bytes: 9 })])),
        ),
        (
            "meta_request.elastic",
            request(ClusterRequest::Elastic(ElasticRequest::Plan(MoveCommand::SetCopies {
                copies: 3,
            }))),
        ),
        (
            "meta_answer.plan",
            answer(ClusterAnswer::Plan(vec![Move {
                set: SET,
                from: vec![ServerId(1)],
                to: vec![ServerId(2)],
            }])),
        ),
        (
            "meta_answer.elastic",
            answer(ClusterAnswer::Elastic(ElasticReport {
                loads: vec![(ServerId(1), 300)],
                spares: vec![ServerId(4)],
                decisions: vec![(
                    Span(300),
                    ElasticDecision {
                        choice: ElasticAction::Retire(ServerId(4), ScalingReason::Load(7)),
                        is_dry: false,
                    },
                )],
            })),
        ),
        ("to_meta.idle", Message::ToMeta(ToMeta::Idle { sequence: 5, pause: Span(300) })),
        ("to_meta.lost_write", Message::ToMeta(ToMeta::LostWrite { set: SET, write })),
        (
            "to_server.keys",
            Message::ToServer(ToServer::Keys(KeyRules(vec![
                (bytes("a"), Some(OnPending::Refuse)),
                (bytes("ab"), None),
            ]))),
        ),
        ("meta_request.lost_writes", request(ClusterRequest::Elastic(ElasticRequest::LostWrites))),
        (
            "meta_answer.lost_writes",
            answer(ClusterAnswer::LostWrites(vec![LostWrites {
                set: SET,
                epoch: Epoch(4),
                count: 3,
            }])),
        ),
        (
            "meta_request.membership",
            request(ClusterRequest::Elastic(ElasticRequest::Membership(
                ServerId(3),
                Membership::Forbidden,
            ))),
        ),
        ("meta_answer.holds", refused(ClusterRefusal::Holds { server: ServerId(3), sets: 9 })),
        ("meta_answer.runs", answer(ClusterAnswer::Runs { run: 7_001 })),
        (
            "meta_request.drain",
            request(ClusterRequest::Drain { server: ServerId(3), drained: true }),
        ),
        ("meta_answer.moving", answer(ClusterAnswer::Moving { left: 300 })),
        ("meta_request.set_copies", request(ClusterRequest::SetCopies { copies: 3 })),
        ("meta_answer.too_few_servers", refused(ClusterRefusal::TooFewServers { servers: 2 })),
        ("meta_answer.below_floor", refused(ClusterRefusal::BelowFloor { floor: 2 })),
        ("meta_answer.unknown_server", refused(ClusterRefusal::UnknownServer(ServerId(3)))),
        ("meta_answer.needed", refused(ClusterRefusal::Needed(ServerId(3)))),
        (
            "peer.history",
            Message::Peer(PeerMessage::History {
                set: SET,
                epoch: Epoch(4),
                starts: vec![LogEntryId { epoch: Epoch(1), op: Op(1) }],
            }),
        ),
        ("meta_answer.everywhere", refused(ClusterRefusal::Everywhere)),
        ("meta_answer.no_copy", refused(ClusterRefusal::NoCopy { set: SET, server: ServerId(3) })),
        (
            "meta_request.choose_primary",
            request(ClusterRequest::ChoosePrimary { set: SET, server: ServerId(3) }),
        ),
        ("meta_request.fate", request(ClusterRequest::Fate { set: SET, write })),
        ("meta_answer.fate", answer(ClusterAnswer::Fate(Fate::Lost))),
        ("meta_request.lifetimes", request(ClusterRequest::Lifetimes { set: SET })),
        ("meta_answer.lifetimes", answer(ClusterAnswer::Lifetimes(lifetimes))),
        ("meta_request.patience", request(ClusterRequest::Patience)),
        (
            "meta_answer.patience",
            answer(ClusterAnswer::Patience(vec![(ServerId(1), Span::from_millis(250))])),
        ),
        ("meta_answer.shortages", answer(ClusterAnswer::Shortages(next.map(shortage).to_vec()))),
        (
            "to_meta.copy_cancelled",
            Message::ToMeta(ToMeta::CopyCancelled {
                learner: member(3),
                last_run: CopyRunId(7),
                sets: vec![(SET, Epoch(4))],
            }),
        ),
        (
            "to_server.drop_copy",
            Message::ToServer(ToServer::DropCopy {
                last_run: CopyRunId(7),
                sets: vec![(SET, Epoch(4))],
            }),
        ),
        (
            "to_server.worker_count",
            Message::ToServer(ToServer::RegistrationRefused(RegistrationRefusal::WorkerCount {
                other: ServerId(3),
                workers: 2,
            })),
        ),
        ("meta_answer.replaced", answer(ClusterAnswer::Replaced)),
        ("meta_answer.endings", answer(ClusterAnswer::Endings(vec![ending]))),
        (
            "meta_answer.not_away",
            answer(ClusterAnswer::Refused(ClusterRefusal::NotAway(ServerId(3)))),
        ),
        (
            "peer.prepare_several",
            Message::Peer(PeerMessage::Prepare {
                set: SET,
                epoch: Epoch(4),
                entries: vec![entry(
                    EntryChange::Several(vec![
                        TransactionChange {
                            key: bytes("a"),
                            value: Some(bytes("1")),
                            expiry: None,
                        },
                        TransactionChange { key: bytes("b"), value: None, expiry: None },
                        TransactionChange {
                            key: bytes("c"),
                            value: Some(bytes("2")),
                            expiry: Some(Expiry(9)),
                        },
                    ]),
                    Written::Stored,
                )],
                commit: Op(999),
                lease_request: LeaseRequest { sent: Time(5), lease: Span::from_millis(150) },
            }),
        ),
    ]
}
