//! Goal: a secondary forwards a query about a transaction once, and answers everyone who asked.
//! Method: one worker, whose primary passes the query back.

use std::net::SocketAddr;

use tandem_protocol::message::{
    Decision, Resolution, ResolveCommand, TransactionId, TransactionNonce,
};
use tandem_protocol::types::Revision;
use tandem_protocol::view::ServerEntry;

use super::*;
use crate::effect::{CALL_TIMEOUT, CallToken};

fn secondary(limits: ServerLimits) -> WorkerHarness {
    let mut harness = WorkerHarness::new(limits);
    harness.join(configuration(1, 2, &[1]));
    let Member { server: id, incarnation } = member(2);
    let workers = vec![SocketAddr::from(([127, 0, 0, 1], 7002))];
    let servers = vec![ServerEntry { id, incarnation, workers }];
    harness.order(ToServer::Update(ViewUpdate { servers, ..ViewUpdate::default() }));
    harness
}

fn query(harness: &mut WorkerHarness, may_abort: bool) -> u64 {
    let start = Revision { loss_epoch: LossEpoch(1), op: Op(1) };
    let id = Box::new(TransactionId { nonce: TransactionNonce(1), record_set: SET, start });
    harness.request(Command::QueryTransaction { id, may_abort })
}

fn calls(harness: &WorkerHarness) -> Vec<CallToken> {
    let token = |effect: &WorkerEffect| match effect {
        WorkerEffect::Call { token, .. } => Some(*token),
        _ => None,
    };
    harness.effects.iter().filter_map(token).collect()
}

#[test]
fn a_query_that_returns_is_not_forwarded_again() {
    let mut harness = secondary(ServerLimits::default());
    let queries = [(); 2].map(|()| query(&mut harness, false));
    assert_eq!(calls(&harness).len(), 1);
    harness.now += CALL_TIMEOUT;
    harness.settle();
    for query in queries {
        assert!(matches!(harness.answer(query), Some(Reply::Refused(Refusal::Busy))));
    }
}

#[test]
fn only_equal_queries_share_a_reply() {
    let mut harness = secondary(ServerLimits::default());
    let queries = [false, false, true].map(|may_abort| query(&mut harness, may_abort));
    let [token, _] = calls(&harness)[..] else { panic!("{:?}", harness.effects) };
    let reply = Reply::Refused(Refusal::NotPrimary { configuration: None });
    harness.input(WorkerInput::CallDone { set: SET, token, reply });
    assert_eq!(queries.map(|query| harness.answer(query).is_some()), [true, true, false]);
}

#[test]
fn a_finished_call_releases_its_query_and_its_share_of_the_limit() {
    let mut harness = secondary(ServerLimits { queue_requests_max: 2, ..ServerLimits::default() });
    for round in 1..=2 {
        let queries = [(); 3].map(|()| query(&mut harness, false));
        assert_eq!(queries.map(|query| harness.answer(query).is_some()), [false, false, true]);
        assert_eq!(calls(&harness).len(), round);
        harness.now += CALL_TIMEOUT;
        harness.settle();
    }
}

#[test]
fn resolutions_are_forwarded_once_and_share_no_reply() {
    let mut harness = secondary(ServerLimits::default());
    let [first, longer] = [1, 2].map(|count| {
        let abort =
            |nonce| Resolution { nonce: TransactionNonce(nonce), decision: Decision::Abort };
        let resolutions = (1..=count).map(abort).collect();
        harness.request(Command::Resolve(Box::new(ResolveCommand { set: SET, resolutions })))
    });
    let [token] = calls(&harness)[..] else { panic!("{:?}", harness.effects) };
    assert!(matches!(harness.answer(longer), Some(Reply::Refused(Refusal::NotPrimary { .. }))));
    assert_eq!(harness.answer(first), None);
    let reply = Reply::Refused(Refusal::Busy);
    harness.input(WorkerInput::CallDone { set: SET, token, reply: reply.clone() });
    assert_eq!(harness.answer(first), Some(&reply));
}
