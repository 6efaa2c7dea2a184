//! Goal: a resync sends only what its learner lacks, however often it is interrupted (rule 5).
//! Until it is complete, the old data of the learner can be recovered (rule 12).
//! Method: two durable servers, and chunks of one key, which the test counts. The simulator's
//! invariants compare the replicas.

use tandem_protocol::message::Command;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, ServerId, Value};
use tandem_replication::replica::Replica;
use tandem_sim::clients::workload::keys_for;
use tandem_sim::faults::Fault;
use tandem_sim::{ClientId, Node, World, WorldSettings};

use crate::world::{SET, Scripted, start_cluster};

const KEYS: usize = 200;

struct Pair {
    world: World,
    client: ClientId,
    keys: Vec<Key>,
    primary: Node,
    learner: ServerId,
}

impl Pair {
    /// A key set with `KEYS` keys.
    fn new(min_write_copies: u16) -> Pair {
        let mut settings =
            WorldSettings { durable: true, min_write_copies, ..WorldSettings::quiet(2, 2, 1) };
        settings.limits.chunk_items_max = 1;
        let mut world = start_cluster(settings);
        let client = world.add_client(None, None);
        let configuration = world.configuration();
        let primary = Node::Server(configuration.primary.server);
        let learner = configuration.secondaries[0].server;
        let mut keys = keys_for(1, KEYS as _);
        keys.sort();
        let mut pair = Pair { world, client, keys, primary, learner };
        (0..KEYS).for_each(|index| pair.put(index));
        pair
    }

    fn without_secondary() -> Pair {
        let mut pair = Pair::new(1);
        pair.remove_secondary();
        pair
    }

    fn remove_secondary(&mut self) {
        self.world.kill(Node::Server(self.learner));
        self.world.until_copies(1);
        self.world.milestones.clear();
    }

    /// No client makes this write, so the deduplication table does not have its epoch.
    fn expire_key(&mut self) {
        let key = self.keys[0].clone();
        self.world.call(self.client, Command::PutWithTtl { key, value: "x".into(), ttl_ms: 100 });
        self.world.until("the expiry", |world| world.truth.state(SET).keys.len() < KEYS);
    }

    fn put(&mut self, index: usize) {
        let value = Value::from(self.world.next_operation().to_string().into_bytes());
        self.world.call(self.client, Command::Put { key: self.keys[index].clone(), value });
    }

    fn delete(&mut self, index: usize) {
        self.world.call(self.client, Command::Delete { key: self.keys[index].clone() });
    }

    /// The keys and values in the store of `server`.
    fn values(&self, server: ServerId) -> Vec<(Key, Value)> {
        let rows = self.world.rows_of(server, SET).into_iter();
        rows.filter(|row| self.keys.contains(&row.key)).map(|row| (row.key, row.value)).collect()
    }

    fn until_chunks(&mut self, count: usize) {
        self.world.until("more chunks", |world| stored_chunks(world) >= count);
    }

    /// Returns the number of chunks that the learner has stored.
    fn finish(mut self) -> usize {
        self.world.until("the resync", World::is_fully_replicated);
        self.world.run(Span::from_millis(1_000));
        self.world.assert_sound();
        stored_chunks(&self.world)
    }
}

fn stored_chunks(world: &World) -> usize {
    world.milestones.iter().filter(|milestone| milestone.name == "chunk stored").count()
}

#[test]
fn a_returning_replica_gets_only_what_it_has_missed() {
    let mut pair = Pair::without_secondary();
    (0..5).for_each(|index| pair.put(index));
    pair.world.start(Node::Server(pair.learner));
    let chunks = pair.finish();
    assert!((5..10).contains(&chunks), "{chunks} chunks");
}

/// Copies the key set to an empty disk. After each quarter, `interrupt` stops the resync, keys
/// before and after its position change, and `resume` lets it continue.
fn copy_with_interruptions(interrupt: fn(&mut Pair), resume: fn(&mut Pair)) {
    let mut pair = Pair::without_secondary();
    pair.world.wipe(pair.learner);
    pair.world.start(Node::Server(pair.learner));
    for round in 1..4 {
        pair.until_chunks(round * KEYS / 4);
        interrupt(&mut pair);
        for index in [round, KEYS - round] {
            pair.put(index);
        }
        for index in [10 + round, KEYS - 10 - round] {
            pair.delete(index);
        }
        resume(&mut pair);
    }
    let chunks = pair.finish();
    assert!(chunks <= KEYS * 6 / 5, "{chunks} chunks for {KEYS} keys");
}

#[test]
fn a_resync_continues_after_a_stall() {
    let stall = |pair: &mut Pair| {
        pair.world.inject(Fault::Stall(pair.learner, Span::from_millis(4_000)));
    };
    copy_with_interruptions(stall, |_| {});
}

#[test]
fn a_resync_continues_after_a_broken_link() {
    copy_with_interruptions(
        |pair| pair.world.inject(Fault::CutBoth(pair.primary, Node::Server(pair.learner))),
        |pair| {
            pair.world.run(Span::from_millis(12_000));
            pair.world.mend_all();
        },
    );
}

#[test]
fn a_resync_continues_after_a_restart_of_the_learner() {
    copy_with_interruptions(
        |pair| pair.world.kill(Node::Server(pair.learner)),
        |pair| pair.world.start(Node::Server(pair.learner)),
    );
}

#[test]
fn a_returning_replica_keeps_its_data_across_another_restart() {
    let mut pair = Pair::without_secondary();
    (0..20).for_each(|index| pair.put(index));
    let learner = Node::Server(pair.learner);
    pair.world.start(learner);
    pair.until_chunks(3);
    pair.world.kill(learner);
    pair.world.start(learner);
    let chunks = pair.finish();
    assert!(chunks <= 45, "{chunks} chunks");
}

#[test]
fn a_resync_below_the_write_floor_continues_after_a_broken_link() {
    let mut pair = Pair::new(2);
    pair.expire_key();
    pair.remove_secondary();
    pair.world.wipe(pair.learner);
    pair.world.start(Node::Server(pair.learner));
    pair.until_chunks(KEYS / 2);
    pair.world.inject(Fault::CutBoth(pair.primary, Node::Server(pair.learner)));
    pair.world.run(Span::from_millis(12_000));
    pair.world.mend_all();
    let chunks = pair.finish();
    assert!(chunks <= KEYS * 6 / 5, "{chunks} chunks for {KEYS} keys");
}

#[test]
fn a_copy_that_starts_after_an_expiry_is_kept_across_a_restart() {
    let mut pair = Pair::without_secondary();
    let learner = Node::Server(pair.learner);
    pair.expire_key();
    pair.world.wipe(pair.learner);
    pair.world.start(learner);
    pair.world.until("the first resync", World::is_fully_replicated);
    pair.remove_secondary();
    pair.world.start(learner);
    let chunks = pair.finish();
    assert!(chunks < 5, "{chunks} chunks");
}

#[test]
fn a_key_set_that_is_lost_during_a_resync_is_recovered_from_the_old_data() {
    let mut pair = Pair::without_secondary();
    let (primary, learner) = (pair.world.configuration().primary, pair.learner);
    let old = pair.values(primary.server);
    assert_eq!(old.len(), KEYS);
    (0..5).for_each(|index| pair.delete(index));
    (5..KEYS).for_each(|index| pair.put(index));
    pair.world.start(Node::Server(learner));
    pair.until_chunks(20);
    let is_complete =
        |world: &World| world.replica_at(learner, SET).and_then(Replica::stale_log_end).is_some();
    assert!(!is_complete(&pair.world));
    assert_ne!(pair.values(learner)[..10], old[..10], "the resync has changed rows");

    pair.world.inject(Fault::Fence(primary));
    pair.world.until("the stale replica", is_complete);
    pair.world.run(Span::from_millis(1_000));
    pair.world.inject(Fault::Recover(SET, learner));
    let is_open = |world: &World| world.replica_at(learner, SET).and_then(Replica::base).is_some();
    pair.world.until("the recovery", is_open);
    assert_eq!(pair.values(learner), old);

    pair.world.run(Span::from_millis(1_000));
    pair.world.kill(Node::Server(learner));
    assert_eq!(pair.values(learner), old, "the disk has the same rows");
    pair.world.assert_sound();
}
