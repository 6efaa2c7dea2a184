//! Goal: a scan over many tombstones reads the store once per tick, and returns none of them. A
//! client can request keys without values.
//! Method: the test acts as the store.

use tandem_protocol::message::{
    Action, Batch, BatchCommand, BatchRole, Decision, Only, Request, Resolution, ResolveCommand,
    Step, TransactionId, TransactionNonce, Update,
};
use tandem_protocol::placement;
use tandem_protocol::types::{Key, KeySet, Record, Revision, Value};

use super::*;
use crate::effect::{ReadToken, StoreRead, WorkerEffect};

fn scan(bytes_max: u32) -> Command {
    Command::Scan {
        set: SET,
        prefix: Key::new(),
        after: None,
        items_max: 9,
        bytes_max,
        keys_only: false,
        may_skip: false,
    }
}

/// The start keys of the store's reads, and the token of the newest read.
fn range_reads(harness: &WorkerHarness) -> (Vec<Option<Key>>, Option<ReadToken>) {
    let mut range_reads = (Vec::new(), None);
    for effect in &harness.effects {
        if let WorkerEffect::Read(StoreRead::Range { after, token, .. }) = effect {
            range_reads.0.push(after.clone());
            range_reads.1 = Some(*token);
        }
    }
    range_reads
}

#[test]
fn a_scan_over_tombstones_continues_at_the_next_tick() {
    let mut harness = open_primary(ServerLimits::default());
    let request = harness.request(scan(1_000));
    let found = |harness: &mut WorkerHarness, records, through: Option<&'static str>| {
        let token = range_reads(harness).1.expect("the scan began");
        let through = through.map(Key::from);
        let applied = Op(u64::from(!Vec::is_empty(&records)));
        harness.input(WorkerInput::RangeDone { set: SET, token, applied, records, through });
    };
    found(&mut harness, Vec::new(), Some("f"));
    assert_eq!(range_reads(&harness).0, [None], "others have their turn first");
    assert_eq!(harness.answer(request), None, "a client takes an empty page for the last one");
    harness.settle();
    assert_eq!(range_reads(&harness).0, [None, Some(Key::from("f"))]);
    harness.put("written meanwhile");
    harness.peer(10, harness.ack(1, 1));
    let (key, value, revision) = (Key::from("p"), Value::from("v"), Revision::default());
    let record = Record { key, value, revision };
    found(&mut harness, vec![record.clone().into()], Some("p"));
    let answer = harness.answer(request).expect("there are events to deliver");
    let Reply::Page { position, records, more, .. } = answer else { panic!("{answer:?}") };
    assert_eq!((records, more), (&vec![record.into()], &true));
    assert_eq!(position.op, Op(0), "the first read saw none of the later writes");
}

#[test]
fn a_scan_that_may_skip_returns_after_a_bounded_number_of_reads() {
    let mut harness = open_primary(ServerLimits::default());
    let mut command = scan(1_000);
    if let Command::Scan { may_skip, .. } = &mut command {
        *may_skip = true;
    }
    let request = harness.request(command);
    let key = |read: u8| Key::from(vec![b'k', read]);
    let last = (0..100).find(|&read| {
        let token = range_reads(&harness).1.expect("the scan continues");
        let (records, through) = (Vec::new(), Some(key(read)));
        harness.input(WorkerInput::RangeDone { set: SET, token, applied: Op(0), records, through });
        harness.settle();
        harness.answer(request).is_some()
    });
    let (answer, last) = (harness.answer(request), last.map(key));
    assert!(
        matches!(answer, Some(Reply::Skipped { through, .. }) if Some(through) == last.as_ref()),
        "{answer:?}"
    );
}

#[test]
fn a_page_has_the_position_of_the_state_that_a_slow_store_read() {
    let mut harness = open_primary(ServerLimits::default());
    let request = harness.request(scan(1_000));
    let token = range_reads(&harness).1.expect("the scan began");
    for op in 1..=2 {
        harness.put("written meanwhile");
        harness.peer(10, harness.ack(1, op));
    }
    harness.finish_range_read(token, 1);
    let position = harness.answer(request).and_then(Reply::position);
    assert_eq!(position.map(|it| it.op), Some(Op(1)));
}

#[test]
fn a_page_that_waited_for_an_intent_has_the_position_of_its_read() {
    let mut harness = WorkerHarness::of(settings(ServerLimits::default(), 2));
    harness.input(WorkerInput::MetaUp);
    harness.learn(configuration(1, 1, &[2]), &[]);
    harness.up(2, 10);
    let acknowledge = |harness: &mut WorkerHarness, op| harness.peer(10, harness.ack(1, op));
    acknowledge(&mut harness, 0);
    let mut keys = (0..).map(|it| Key::from(format!("k{it}")));
    let mut new_key =
        || keys.find(|it| placement::key_set(it, 2) == SET).expect("keys are endless");

    let nonce = TransactionNonce(1);
    let id = TransactionId { nonce, record_set: KeySet(1), start: Revision::default() };
    let append = Update { only: Only::Always, action: Action::Append };
    let steps = vec![Step::update(new_key(), append, "v".into())];
    let role = BatchRole::Prepare { id, may_wait: true, timeout_ms: 500 };
    let batch = Batch { conditions: Vec::new(), steps };
    harness.request(Command::Batch(Box::new(BatchCommand { batch, role })));
    acknowledge(&mut harness, 1);
    harness.effects.clear();
    let request = harness.request(scan(1_000));
    assert_eq!(range_reads(&harness).1, None, "the page waits");

    // A write commits after the resolution, and before the page has its turn.
    let resolutions = vec![Resolution { nonce, decision: Decision::Abort }];
    harness.request(Command::Resolve(Box::new(ResolveCommand { set: SET, resolutions })));
    harness.request(Command::Put { key: new_key(), value: "v".into() });
    acknowledge(&mut harness, 2);
    acknowledge(&mut harness, 3);
    harness.settle();
    let token = range_reads(&harness).1.expect("the scan began");
    harness.finish_range_read(token, 0);
    let answer = harness.answer(request);
    assert!(
        matches!(answer, Some(Reply::Page { position, .. }) if position.op == Op(3)),
        "{answer:?}"
    );
}

#[test]
fn a_keys_only_scan_omits_values() {
    let mut harness = open_primary(ServerLimits::default());
    // Clients may request any size, including more than a throttled page holds.
    let page_max = 48 << 10;
    let asked = [1_000, 1 << 31, u32::MAX].map(|bytes_max| (bytes_max, false));
    for (bytes_max, alone) in asked.into_iter().chain([(1_000, true), (u32::MAX, true)]) {
        harness.effects.clear();
        let (prefix, keys_only) = (Key::new(), alone);
        harness.request(Command::Scan {
            set: SET,
            prefix,
            after: None,
            items_max: 9,
            bytes_max,
            keys_only,
            may_skip: false,
        });
        harness.settle();
        let size = harness.effects.iter().find_map(|effect| match effect {
            WorkerEffect::Read(StoreRead::Range { size, .. }) => Some(*size),
            _ => None,
        });
        let expected = (bytes_max.min(page_max), alone);
        assert_eq!(size.map(|it| (it.bytes_max, it.keys_only)), Some(expected));
    }
}

#[test]
fn pages_wait_for_their_turn() {
    let mut harness = open_primary(ServerLimits::default());
    let scans: Vec<_> = (0..3).map(|_| harness.send(Request::new(scan(1_000)))).collect();
    assert_eq!(range_reads(&harness).0.len(), 1, "a worker reads one page a turn");
    harness.send(Request::new(Command::Get { key: Key::from("k") }));
    let is_get =
        |effect: &WorkerEffect| matches!(effect, WorkerEffect::Read(StoreRead::Get { .. }));
    assert!(harness.effects.iter().any(is_get), "a read does not wait for pages");
    harness.settle();
    assert_eq!(range_reads(&harness).0.len(), scans.len());
}
