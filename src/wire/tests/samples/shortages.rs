//! Messages about missing copies, the servers that take them over, and servers that do not start.

use super::*;

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let request = Message::MetaRequest;
    let answer = Message::MetaAnswer;
    let refused = |refusal| answer(MetaAnswer::Refused(refusal));
    let within = Span::from_millis(48_000);
    let next = [Next::Copied, Next::Replaced { within }, Next::NoRoom, Next::Waited];
    let shortage = |next| Shortage { server: ServerId(3), sets: vec![SET], next };
    let ending = Ending {
        server: ServerId(3),
        process: 4_242,
        status: "exit status: 3".to_owned(),
        words: "the address is in use".to_owned(),
        log: "state/server-3/server.log".to_owned(),
    };
    let as_of = Revision { loss_epoch: LossEpoch(1), op: Op(9) };
    let lifetimes = Lifetimes { as_of, keys: vec![("lock".into(), 30_000)] };
    let write = Position { loss_epoch: LossEpoch(1), epoch: Epoch(4), op: Op(9) };
    vec![
        ("meta_request.shortages", request(MetaRequest::Shortages)),
        ("meta_request.replace", request(MetaRequest::Replace { server: ServerId(3) })),
        ("meta_request.endings", request(MetaRequest::Endings)),
        ("meta_request.backed_up", request(MetaRequest::BackedUp { at: 1_766_500_000 })),
        ("meta_answer.noted", answer(MetaAnswer::Noted)),
        ("meta_answer.no_program", refused(MetaRefusal::NoProgram)),
        ("meta_request.restart", request(MetaRequest::Restart { member: member(3) })),
        ("meta_request.restart_self", request(MetaRequest::RestartSelf { run: Some(7_000) })),
        (
            "to_meta.load",
            Message::ToMeta(ToMeta::Load(vec![(SET, Load { requests: 300, bytes: 9 })])),
        ),
        (
            "meta_request.elastic",
            request(MetaRequest::Elastic(ElasticRequest::Plan(MoveCommand::SetCopies {
                copies: 3,
            }))),
        ),
        (
            "meta_answer.plan",
            answer(MetaAnswer::Plan(vec![Move {
                set: SET,
                from: vec![ServerId(1)],
                to: vec![ServerId(2)],
            }])),
        ),
        (
            "meta_answer.elastic",
            answer(MetaAnswer::Elastic(ElasticReport {
                loads: vec![(ServerId(1), 300)],
                spares: vec![ServerId(4)],
                decisions: vec![(
                    Span(300),
                    Decision {
                        choice: Choice::Retire(ServerId(4), Pressure::Load(7)),
                        is_dry: false,
                    },
                )],
            })),
        ),
        ("meta_answer.runs", answer(MetaAnswer::Runs { run: 7_001 })),
        ("meta_request.drain", request(MetaRequest::Drain { server: ServerId(3), drained: true })),
        ("meta_answer.moving", answer(MetaAnswer::Moving { left: 300 })),
        ("meta_request.set_copies", request(MetaRequest::SetCopies { copies: 3 })),
        ("meta_answer.too_few_servers", refused(MetaRefusal::TooFewServers { servers: 2 })),
        ("meta_answer.below_floor", refused(MetaRefusal::BelowFloor { floor: 2 })),
        ("meta_answer.unknown_server", refused(MetaRefusal::UnknownServer(ServerId(3)))),
        ("meta_answer.needed", refused(MetaRefusal::Needed(ServerId(3)))),
        (
            "peer.history",
            Message::Peer(PeerMessage::History {
                set: SET,
                epoch: Epoch(4),
                starts: vec![LogId { epoch: Epoch(1), op: Op(1) }],
            }),
        ),
        ("meta_answer.everywhere", refused(MetaRefusal::Everywhere)),
        ("meta_answer.no_copy", refused(MetaRefusal::NoCopy { set: SET, server: ServerId(3) })),
        (
            "meta_request.choose_primary",
            request(MetaRequest::ChoosePrimary { set: SET, server: ServerId(3) }),
        ),
        ("meta_request.fate", request(MetaRequest::Fate { set: SET, write })),
        ("meta_answer.fate", answer(MetaAnswer::Fate(Fate::Lost))),
        ("meta_request.lifetimes", request(MetaRequest::Lifetimes { set: SET })),
        ("meta_answer.lifetimes", answer(MetaAnswer::Lifetimes(lifetimes))),
        ("meta_request.patience", request(MetaRequest::Patience)),
        (
            "meta_answer.patience",
            answer(MetaAnswer::Patience(vec![(ServerId(1), Span::from_millis(250))])),
        ),
        ("meta_answer.shortages", answer(MetaAnswer::Shortages(next.map(shortage).to_vec()))),
        ("meta_answer.replaced", answer(MetaAnswer::Replaced)),
        ("meta_answer.endings", answer(MetaAnswer::Endings(vec![ending]))),
        ("meta_answer.not_away", answer(MetaAnswer::Refused(MetaRefusal::NotAway(ServerId(3))))),
        (
            "peer.prepare_several",
            Message::Peer(PeerMessage::Prepare {
                set: SET,
                epoch: Epoch(4),
                entries: vec![entry(
                    Change::Several(vec![
                        Part { key: bytes("a"), value: Some(bytes("1")), expiry: None },
                        Part { key: bytes("b"), value: None, expiry: None },
                        Part { key: bytes("c"), value: Some(bytes("2")), expiry: Some(Expiry(9)) },
                    ]),
                    Written::Stored,
                )],
                commit: Op(999),
                ask: LeaseAsk { sent: Time(5), lease: Span::from_millis(150) },
            }),
        ),
    ]
}
