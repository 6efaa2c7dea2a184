//! A durable server's disk: the log, store, deduplication records and persistent state of each key
//! set.
//!
//! ```text
//! store effects, in order -> unsynced -> synced -> recovered by a restart
//!                               |
//!                      a crash keeps a random prefix
//! ```
//!
//! Simulated servers work on the in-memory engine. A `ServerDisk` mirrors the synced part of that
//! engine, and models any durable engine that persists its effects in order.

use std::collections::VecDeque;

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::types::{DiskGeneration, Incarnation, KeySet, Op, Revision};
use tandem_replication::effect::StoreEffect;
use tandem_replication::recovered_replica::{RecoveredReplica, WriteLoss};
use tandem_store::MemoryEngine;
use tandem_store::reference::ReferenceStore;

use crate::TRAIL_BYTES_MAX;
use crate::oracle::fingerprint;
use crate::rng::Rng;

/// A complete replica on a disk, in the terms of `Fact::Inherited`.
pub struct DurableReplica {
    pub set: KeySet,
    /// The commit point.
    pub applied: Op,
    /// The op from which on the replica is complete.
    pub newest: Op,
    /// The fingerprints of the entries above the commit point.
    pub log: Vec<(Op, u64)>,
}

/// A server's disk.
#[derive(Clone, Debug)]
pub struct ServerDisk {
    /// The incarnation whose log it is; none before the first registration.
    pub incarnation: Option<Incarnation>,
    /// The generation of the disk (rule 10).
    pub generation: DiskGeneration,
    /// Whether the disk has lost synced effects (rule 75).
    pub write_loss: Option<WriteLoss>,
    durable: ReferenceStore,
    unsynced: VecDeque<StoreEffect>,
    /// Effects written so far, and how many of them are synced.
    written: u64,
    synced: u64,
}

impl ServerDisk {
    #[must_use]
    pub fn new(key_sets: u16, limits: &ServerLimits) -> ServerDisk {
        ServerDisk {
            incarnation: None,
            generation: DiskGeneration(0),
            write_loss: None,
            durable: ReferenceStore::new(key_sets, limits, TRAIL_BYTES_MAX),
            unsynced: VecDeque::new(),
            written: 0,
            synced: 0,
        }
    }

    /// Attributes all later effects to `incarnation`, whose registration has reported any loss.
    pub fn set_incarnation(&mut self, incarnation: Incarnation) {
        self.incarnation = Some(incarnation);
        if self.write_loss == Some(WriteLoss::Unreported) {
            self.write_loss = Some(WriteLoss::Before(incarnation));
        }
    }

    /// Whether the disk has lost synced effects of `incarnation`.
    pub(crate) fn has_lost_writes_of(&self, incarnation: Incarnation) -> bool {
        self.write_loss.is_some_and(|loss| match loss {
            WriteLoss::Unreported => true,
            WriteLoss::Before(first) => incarnation < first,
        })
    }

    /// Loses all effects after the state `prefix`. The incarnation and the generation are in other
    /// files, so only the server's own report reveals the loss.
    pub fn cut_back_to(&mut self, prefix: ServerDisk) {
        let (incarnation, generation) = (self.incarnation, self.generation);
        let write_loss = Some(WriteLoss::Unreported);
        *self = ServerDisk { incarnation, generation, write_loss, ..prefix };
    }

    /// Queues a store effect, and returns its sequence number.
    pub fn write(&mut self, effect: &StoreEffect) -> u64 {
        self.unsynced.push_back(effect.clone());
        self.written += 1;
        self.written
    }

    /// Makes everything up to this number durable.
    pub fn sync(&mut self, through: u64) {
        while self.synced < through {
            let Some(effect) = self.unsynced.pop_front() else { break };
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

    /// Simulates a crash: a random prefix of the unsynced effects reaches the disk.
    pub fn crash(&mut self, rng: &mut Rng) {
        let surviving = rng.below(self.unsynced.len() as u64 + 1);
        self.sync(self.synced + surviving);
        self.unsynced.clear();
        self.written = self.synced;
    }

    /// The replicas that the server's next process recovers.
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

    pub(crate) fn raise_change_log_limit(&mut self, bytes_max: usize) {
        self.durable.raise_change_log_limit(bytes_max);
    }

    /// The synced rows.
    #[must_use]
    pub fn records(&self) -> &MemoryEngine {
        self.durable.records()
    }

    /// The synced commit point of `set`, if the disk has a complete replica of it.
    #[must_use]
    pub fn commit_revision(&self, set: KeySet) -> Option<Revision> {
        let (_, kept) = self.durable.replicas().nth(usize::from(set.0))?;
        let state = kept.persistent_state();
        let loss_epoch = state.complete_at.and(state.configuration.as_ref())?.loss_epoch;
        Some(Revision { loss_epoch, op: kept.committed() })
    }

    /// The complete replicas on the disk.
    pub fn replicas(&self) -> impl Iterator<Item = DurableReplica> + '_ {
        self.durable.replicas().filter_map(|(set, kept)| {
            let committed = kept.committed();
            let prepared = kept.log().next_back().map_or(committed, |entry| entry.op);
            let whole_from =
                kept.persistent_state().complete_at.filter(|&from| from <= prepared)?;
            let log = kept.log().map(|entry| (entry.op, fingerprint(entry)));
            Some(DurableReplica { set, applied: committed, newest: whole_from, log: log.collect() })
        })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a restart recovers the synced effects, in order, and nothing that was lost.
    //! Method: effects by hand, some of them synced, then a crash.

    use super::*;
    use crate::invariants::tests::{entry, revision};

    const SET: KeySet = KeySet(0);

    fn append(op: u64) -> StoreEffect {
        StoreEffect::Append { set: SET, entries: vec![entry(1, op, "a", "x")] }
    }

    #[test]
    fn synced_effects_are_recovered() {
        let mut server_disk = ServerDisk::new(1, &ServerLimits::default());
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
            let mut server_disk = ServerDisk::new(1, &ServerLimits::default());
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
