//! Cases of follower reads, confirmed reads, primary-only writes and transactions. The test plays
//! the other server.

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{
    Action, KeyUpdate, Lifetime, OnPending, Only, PeerMessage, Reply, Update,
};
use tandem_protocol::time::Time;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{Epoch, Key, Op, Value};
use tandem_replication::worker::harness::{SET, WorkerHarness, configuration, entry, open_primary};

use super::ensure;

/// A read index request arrives after the lease. Another primary may have committed more since.
pub fn read_index_after_the_lease() -> Result<(), String> {
    let mut harness = open_primary(ServerLimits::default());
    harness.now += Timing::default().lease;
    let sets = vec![(SET, Epoch(1))];
    harness.peer(10, PeerMessage::ReadIndexRequest { asked: Time(5), sets });
    let is_sent = harness.sent().any(|it| matches!(it, PeerMessage::ReadIndex { .. }));
    ensure(!is_sent, "sends a read index after its lease expired")
}

/// Another primary may have taken over, and will never have this write.
pub fn primary_ack_after_the_lease() -> Result<(), String> {
    let mut harness = open_primary(ServerLimits::default());
    harness.now += Timing::default().lease;
    let write = harness.put_primary_only("lost");
    ensure(harness.answer(write).is_none(), "answers a write alone after its lease")
}

/// The machine was paused together with its clock, so its lease seems valid.
pub fn confirmed_on_a_frozen_clock() -> Result<(), String> {
    let mut harness = open_primary(ServerLimits::default());
    let read = harness.read_confirmed();
    ensure(harness.answer(read).is_none(), "answers a confirmed read without its secondary")
}

/// A failover would lose two writes of one key.
pub fn second_primary_only_write() -> Result<(), String> {
    let mut harness = open_primary(ServerLimits::default());
    harness.rule_all_keys(OnPending::Wait);
    harness.put_primary_only("1");
    let write = harness.put_primary_only("2");
    ensure(harness.answer(write).is_none(), "answers two writes of a key that no other copy has")
}

/// One key of a transaction fails its condition.
pub fn half_a_transaction() -> Result<(), String> {
    let mut harness = open_primary(ServerLimits::default());
    let update = |key: &'static str, only, action| KeyUpdate {
        key: Key::from_static(key.as_bytes()),
        update: Update { only, action },
        operand: Value::from_static(b"value"),
    };
    let put = || Action::Put(Lifetime::Endless);
    let updates = vec![update("a", Only::Present, put()), update("b", Only::Always, put())];
    let write = harness.transact(updates);
    let answer = harness.answer(write);
    let message = "changes a key although the condition on another does not hold";
    ensure(matches!(answer, Some(Reply::Mismatch { .. })), message)
}

/// Server 1 follows server 2, and has committed op 1.
pub(super) fn follower() -> WorkerHarness {
    let mut harness = WorkerHarness::new(ServerLimits::default());
    harness.learn(configuration(1, 2, &[1]), &[]);
    harness.accept(2, 20);
    let first = harness.new_epoch(configuration(1, 2, &[1]), 0, 0);
    harness.peer(20, first);
    let writes = harness.prepare(1, vec![entry(1, 1)], 1);
    harness.peer(20, writes);
    harness.settle();
    harness
}

/// Delivers the primary's reply to a read index request.
fn answer(harness: &mut WorkerHarness, point: u64) {
    let asked = harness.now;
    harness.peer(20, PeerMessage::ReadIndex { asked, sets: vec![(SET, Epoch(1), Op(point))] });
}

/// The datagram with the read index overtakes the writes.
pub fn read_index_not_reached() -> Result<(), String> {
    let mut harness = follower();
    let read = harness.follower_read(0, 0);
    answer(&mut harness, 2);
    ensure(harness.answer(read).is_none(), "answers without a write that was acknowledged")
}

/// The client has read a newer state from another replica.
pub fn older_than_seen() -> Result<(), String> {
    let mut harness = follower();
    let read = harness.follower_read(0, 2);
    answer(&mut harness, 1);
    ensure(harness.answer(read).is_none(), "answers with less than the client has seen")
}
