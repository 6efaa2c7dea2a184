//! Goal: an adjusted cut contains each transaction entirely or not at all, and an invalid
//! dependency cannot stall a cut.
//! Method: every cut of the logs of two transactions over three key sets, and handwritten graphs.

use std::collections::BTreeSet;

use tandem_protocol::message::{LeaseKind, LeaseState, TransactionId, TransactionNonce};
use tandem_protocol::row::{Expiration, LeaseId, RowChange};
use tandem_protocol::system::{Intent, LeaseRecord, ResidentKey, ResidentRow, is_system};
use tandem_protocol::types::{Expiry, Key, LossEpoch, Op, Value};

use super::*;

const RECORD_SET: KeySet = KeySet(2);

fn entry(set: u16, op: u64) -> SetRevision {
    SetRevision { set: KeySet(set), revision: Revision { loss_epoch: LossEpoch(1), op: Op(op) } }
}

fn cut(ops: [u64; 3]) -> Cut {
    ops.into_iter().map(|op| entry(0, op).revision).collect()
}

fn depends_on(entries: &[SetRevision]) -> RowChange {
    ResidentRow::Dependencies(entries.to_vec()).put()
}

fn intent(transaction: u8, rows: Vec<RowChange>) -> RowChange {
    let (nonce, start) = (TransactionNonce(transaction.into()), Revision::default());
    let id = TransactionId { nonce, record_set: RECORD_SET, start };
    ResidentRow::Intent(Intent { id, timeout_ms: 1, shared: Vec::new(), rows }).put()
}

fn record(transaction: u8) -> RowChange {
    ResidentRow::Record { nonce: TransactionNonce(transaction.into()), intents: Vec::new() }.put()
}

/// Transaction `t` creates the key `[t, set]` in every key set. Each has two entries in each log.
fn logs() -> Vec<(SetRevision, RowChange)> {
    let mut logs = Vec::new();
    for transaction in [1, 2] {
        let (nonce, op) = (TransactionNonce(transaction.into()), 2 * u64::from(transaction));
        let put = |set: u16| RowChange::put(vec![transaction, set as u8].into(), Value::new());
        for set in [0, 1] {
            logs.push((entry(set, op - 1), intent(transaction, vec![put(set)])));
            let resolution =
                [put(set), ResidentKey::Intent(nonce).delete(), depends_on(&[entry(2, op - 1)])];
            logs.extend(resolution.map(|it| (entry(set, op), it)));
        }
        let commit =
            [put(2), record(transaction), depends_on(&[entry(0, op - 1), entry(1, op - 1)])];
        logs.extend(commit.map(|it| (entry(2, op - 1), it)));
        let deletion =
            [ResidentKey::Record(nonce).delete(), depends_on(&[entry(0, op), entry(1, op)])];
        logs.extend(deletion.map(|it| (entry(2, op), it)));
    }
    logs
}

fn graph_of(logs: &[(SetRevision, RowChange)]) -> DependencyGraph {
    let mut graph = DependencyGraph::default();
    logs.iter().for_each(|(entry, it)| graph.on_change(*entry, &it.key, it.value.as_ref()));
    graph
}

fn is_atomic(cut: &Cut) -> bool {
    let (mut keys, mut resident) = (BTreeSet::<Key>::new(), ResidentState::default());
    for (entry, change) in logs().into_iter().filter(|it| cut.contains(it.0)) {
        resident.on_change(entry.set, &change.key, change.value.as_ref());
        keys.extend(Some(change.key).filter(|key| !is_system(key)));
    }
    keys.extend(resident.committed_intents().flat_map(|it| it.1.exclusive().cloned()));
    [1, 2].iter().all(|&t| keys.iter().filter(|key| key[0] == t).count() % 3 == 0)
}

#[test]
fn adjusted_cuts_are_atomic_and_nearest() {
    let (graph, known) = (graph_of(&logs()), cut([4; 3]));
    let all: Vec<Cut> = (0..125).map(|n| cut([n % 5, n / 5 % 5, n / 25])).collect();
    assert!(!all.iter().all(is_atomic), "some cuts need an adjustment");
    let covers = |upper: &Cut, lower: &Cut| lower.iter().all(|it| upper.contains(it));
    let adjust = |original: &Cut| {
        let (mut later, mut earlier) = (original.clone(), original.clone());
        assert!(graph.advance(&mut later, &known));
        graph.retreat(&mut earlier);
        (earlier, later)
    };
    let consistent: Vec<&Cut> = all.iter().filter(|it| adjust(it).0 == **it).collect();
    for original in &all {
        let (earlier, later) = adjust(original);
        assert!(is_atomic(&earlier) && is_atomic(&later), "{original:?}");
        for other in &consistent {
            assert_eq!(covers(original, other), covers(&earlier, other));
            assert_eq!(covers(other, original), covers(other, &later));
        }
    }
}

#[test]
fn a_cut_does_not_advance_beyond_the_known_entries() {
    let mut advanced = cut([2, 0, 0]);
    assert!(!graph_of(&logs()).advance(&mut advanced, &cut([2, 0, 1])));
    assert_eq!(advanced, cut([2, 0, 1]));
}

#[test]
fn invalid_dependencies_are_discarded_once_that_is_proven() {
    let in_loss_epoch = |it| Revision { loss_epoch: LossEpoch(it), op: Op(7) };
    let [lost, future] =
        [0, 2].map(|it| SetRevision { revision: in_loss_epoch(it), ..entry(0, 0) });
    for invalid in [entry(0, u64::MAX), entry(3, 1), entry(2, 9), future] {
        let mut graph = graph_of(&[(entry(2, 1), depends_on(&[invalid, lost, entry(1, 2)]))]);
        let (known, mut adjusted) = (cut([3; 3]), cut([1; 3]));
        graph.discard_invalid(&cut([3, 3, 0]), &known);
        assert!(!graph.advance(&mut adjusted, &known));
        graph.retreat(&mut adjusted);
        assert_eq!(adjusted, cut([1, 2, 0]));

        graph.discard_invalid(&cut([1; 3]), &known);
        adjusted = cut([1; 3]);
        assert!(graph.advance(&mut adjusted, &known));
        graph.retreat(&mut adjusted);
        assert_eq!(adjusted, cut([1, 2, 1]));
    }
}

#[test]
fn only_named_leases_that_keep_their_name_keys_are_live() {
    let since = Revision::default();
    let lease = |nonce: u64, kind, state| {
        let (key, value, deadline) = (nonce.to_string().into(), Value::new(), Expiry(1));
        let record = LeaseRecord { key, kind, state, value, ttl_ms: 1, deadline, sets: Vec::new() };
        ResidentRow::Lease { nonce, record }.put()
    };
    let held = |nonce| lease(nonce, LeaseKind::Named, LeaseState::Held { since });
    let id = |nonce| LeaseId { set: RECORD_SET, nonce };
    let updated = RowChange {
        expiration: Expiration::WithLease(id(1)),
        ..RowChange::put("1".into(), Value::new())
    };
    let changes = [
        held(1),
        held(2),
        held(3),
        held(4),
        lease(4, LeaseKind::Named, LeaseState::Revoked),
        lease(5, LeaseKind::Lock, LeaseState::Held { since }),
        lease(6, LeaseKind::Named, LeaseState::Waiting { since }),
        intent(1, vec![updated, RowChange::delete("2".into())]),
        record(1),
        intent(2, vec![RowChange::delete("3".into())]),
    ];
    let mut resident = ResidentState::default();
    changes.iter().for_each(|it| resident.on_change(RECORD_SET, &it.key, it.value.as_ref()));
    assert_eq!(resident.live_leases().into_keys().collect::<Vec<_>>(), [id(1), id(3)]);
    assert_eq!(resident.pending_intents().count(), 1);
}
