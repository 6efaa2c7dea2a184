//! Goal: keys expire on time and never under a lock, and the index does not leak (rule 43).
//! Method: virtual time, and direct inspection of the store.

use tandem_protocol::system::TTL_INDEX_PREFIX;

use super::*;

fn put_with_ttl(key: &Key, ttl_ms: u64) -> Command {
    Command::PutWithTtl { key: key.clone(), value: "v".into(), ttl_ms }
}

#[test]
fn a_key_is_deleted_at_its_deadline() {
    let (mut node, a) = (Node::new(), key(0, 0));
    for ttl_ms in [1_003, 1, 40] {
        node.call(put_with_ttl(&a, ttl_ms));
        let lived_ms = node.run_until(|it| it.stored(&a).is_none()).as_millis();
        assert!((ttl_ms - 1..ttl_ms + 5).contains(&lived_ms), "{lived_ms} ms instead of {ttl_ms}");
    }
    assert_eq!(node.count_rows(0, TTL_INDEX_PREFIX), 0);
}

#[test]
fn a_mass_expiry_is_paced_but_no_expired_key_is_readable() {
    let (mut node, keys) = (Node::new(), Vec::from_iter(keys(0).take(12_000)));
    let ttl = Action::Put(Ttl::Milliseconds(1_000));
    node.commit_transaction(batch(keys.iter().map(|key| update(key, ttl.clone(), "1"))));
    node.run_for(1_010);
    let remaining = Vec::from_iter(keys.iter().filter(|key| node.stored(key).is_some()).cloned());
    assert!((6_000..12_000).contains(&remaining.len()), "{} keys remain", remaining.len());
    assert!(matches!(
        node.call(Command::Get { key: remaining[5_000].clone() }),
        Reply::Absent { .. }
    ));
    node.call(Command::Incr { key: remaining[5_001].clone(), by: 5 });
    assert!(node.run_until(|it| it.store.stats().keys == 1) < Span::from_millis(1_000));
    assert_eq!(node.stored(&remaining[5_001]), Some("5".into()));
}

#[test]
fn a_locked_key_expires_late_without_delaying_others() {
    let (mut node, locked, free) = (Node::new(), key(0, 0), key(0, 1));
    node.call(put_with_ttl(&locked, 50));
    node.call(put_with_ttl(&free, 60));
    let id = node.begin();
    node.prepare(id, batch([Step::get(locked.clone())]));
    node.run_for(100);
    assert_eq!((node.stored(&locked).is_some(), node.stored(&free).is_some()), (true, false));
    node.abort(id, KeySet(0));
    assert_eq!(node.stored(&locked), None);
}

#[test]
fn refreshes_and_overwrites_do_not_leak_index_rows() {
    let limits = ServerLimits { index_page_rows_max: 8, ..ServerLimits::default() };
    let (mut node, a) = (Node::with(limits), key(0, 0));
    for ttl_ms in 1_000_000..1_000_100 {
        node.call(put_with_ttl(&a, ttl_ms));
    }
    assert_eq!(node.count_rows(0, TTL_INDEX_PREFIX), 1);
    // A plain put does not read the row, and leaves its index row behind.
    for ttl_ms in 1_000_000..1_002_000 {
        node.call(Command::Put { key: a.clone(), value: "plain".into() });
        node.call(put_with_ttl(&a, ttl_ms));
        node.run_for(1);
    }
    let rows = node.count_rows(0, TTL_INDEX_PREFIX);
    assert!((1..100).contains(&rows), "{rows} index rows for one key");
}

#[test]
fn a_read_of_many_keys_is_answered_while_they_keep_expiring() {
    let (mut node, keys) = (Node::new(), Vec::from_iter(keys(0).take(200)));
    for (ttl_ms, key) in (1..).zip(&keys) {
        node.call(put_with_ttl(key, ttl_ms));
    }
    node.held_reads = Some(Vec::new());
    let read =
        node.send(in_role(batch(keys.iter().cloned().map(Step::get)), BatchRole::Standalone));
    // A further key expires during each read of the store.
    for _ in 0..20 {
        node.run_for(2);
        node.complete_held_reads();
    }
    let found = results(node.reply(read).expect("the read has not starved"));
    assert!(matches!((&found[0], &found[199]), (StepResult::Absent, StepResult::Found(..))));
}
