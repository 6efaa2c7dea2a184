//! What a durable server's disk holds: log, store, duplicate records and persistent states of each
//! set.
//!
//! ```text
//!   effects on the engine, in order -> on their way -> synced -> what a restart recovers
//!                                          |
//!                                        crash: a prefix of them is kept, the rest is lost
//! ```
//!
//! The simulator's servers work on an engine in memory. A `ServerDisk` is the copy of that engine
//! on a disk, which has only what was synced. It stands for any durable engine that keeps its
//! effects in order.

use std::collections::VecDeque;

use tandem_protocol::limits::Limits;
use tandem_protocol::types::{Age, Incarnation, KeySet, Op};
use tandem_replication::effect::StoreEffect;
use tandem_replication::recovered_replica::RecoveredReplica;
use tandem_store::MemoryEngine;
use tandem_store::reference::ReferenceStore;

use super::TRAIL_BYTES_MAX;
use super::rng::Rng;
use super::truth::fingerprint;

/// A server's disk.
#[derive(Clone, Debug)]
pub struct ServerDisk {
    /// The incarnation whose log it is; none before the first registration.
    pub incarnation: Option<Incarnation>,
    /// The age of the disk (rule 10).
    pub age: Age,
    durable: ReferenceStore,
    on_their_way: VecDeque<StoreEffect>,
    /// Effects written so far, and how many of them are synced.
    written: u64,
    synced: u64,
}

impl ServerDisk {
    #[must_use]
    pub fn new(key_sets: u16, limits: &Limits) -> ServerDisk {
        ServerDisk {
            incarnation: None,
            age: Age(0),
            durable: ReferenceStore::new(key_sets, limits, TRAIL_BYTES_MAX),
            on_their_way: VecDeque::new(),
            written: 0,
            synced: 0,
        }
    }

    /// Takes in an effect on the engine; returns its number.
    pub fn write(&mut self, effect: &StoreEffect) -> u64 {
        self.on_their_way.push_back(effect.clone());
        self.written += 1;
        self.written
    }

    /// Makes everything up to this number durable.
    pub fn sync(&mut self, through: u64) {
        while self.synced < through {
            let Some(effect) = self.on_their_way.pop_front() else { break };
            self.synced += 1;
            self.durable.apply(effect);
        }
    }

    pub fn sync_all(&mut self) {
        self.sync(self.written);
    }

    #[must_use]
    pub fn written(&self) -> u64 {
        self.written
    }

    /// The process is gone. A prefix of the effects that were not synced may have reached the disk.
    pub fn crash(&mut self, rng: &mut Rng) {
        let lucky = rng.below(self.on_their_way.len() as u64 + 1);
        self.sync(self.synced + lucky);
        self.on_their_way.clear();
        self.written = self.synced;
    }

    /// What the server's next process starts with.
    #[must_use]
    pub fn recovered_replica(&self) -> Vec<RecoveredReplica> {
        self.durable.recovered_replicas().collect()
    }

    /// The store that the server's next process starts with. It needs no tombstones: no chunk of an
    /// earlier copy run can arrive, and the log leads to the same state without them.
    #[must_use]
    pub fn store(&self) -> MemoryEngine {
        let mut restarted = self.durable.clone();
        restarted.drop_tombstones();
        restarted.records().clone()
    }

    /// The key sets of which the disk holds a copy. For each: the committed point, the op from
    /// which on the copy is complete, and the log above the committed point.
    pub fn copies(&self) -> impl Iterator<Item = (KeySet, Op, Op, Vec<(Op, u64)>)> + '_ {
        self.durable.replicas().filter_map(|(set, kept)| {
            let committed = kept.committed();
            let prepared = kept.log().next_back().map_or(committed, |entry| entry.op);
            let whole_from = kept.persistent_state().whole_from.filter(|&from| from <= prepared)?;
            let log = kept.log().map(|entry| (entry.op, fingerprint(entry)));
            Some((set, committed, whole_from, log.collect()))
        })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a restart recovers what was synced, in order, and nothing that was lost.
    //! Method: effects by hand, some of them synced, then a crash.

    use super::super::invariants::tests::{entry, revision};
    use super::*;

    const SET: KeySet = KeySet(0);

    fn append(op: u64) -> StoreEffect {
        StoreEffect::Append { set: SET, entries: vec![entry(1, op, "a", "x")] }
    }

    #[test]
    fn what_was_synced_is_inherited() {
        let mut server_disk = ServerDisk::new(1, &Limits::default());
        server_disk.write(&append(1));
        let second = server_disk.write(&append(2));
        server_disk.sync(second);
        let applied = StoreEffect::Apply {
            set: SET,
            revision: revision(1),
            entry: entry(1, 1, "a", "x"),
            keep_tombstone: false,
        };
        let third = server_disk.write(&applied);
        let before = server_disk.recovered_replica();
        assert_eq!((before[0].committed, before[0].window.len()), (Op(0), 2));
        server_disk.sync(third);
        server_disk.crash(&mut Rng::new(1));
        let after = server_disk.recovered_replica();
        assert_eq!((after[0].committed, after[0].window.len()), (Op(1), 1));
        assert_eq!(server_disk.store().stats().keys, 1);
    }

    #[test]
    fn a_crash_keeps_a_prefix() {
        let mut kept = Vec::new();
        for seed in 0..50 {
            let mut server_disk = ServerDisk::new(1, &Limits::default());
            for op in 1..=3 {
                server_disk.write(&append(op));
            }
            server_disk.crash(&mut Rng::new(seed));
            let window = server_disk.recovered_replica().remove(0).window;
            assert!(window.iter().map(|it| it.op.0).eq(1..=window.len() as u64));
            kept.push(window.len());
        }
        assert!(kept.contains(&0) && kept.contains(&3));
    }
}
