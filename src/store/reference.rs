//! The reference store: the state that a durable engine must recover after a sequence of effects.
//!
//! The simulator uses it as a server's disk, and the durable engine's crash tests use it as their
//! oracle, so both check against the same definition of each effect.

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::types::KeySet;
use tandem_replication::dedup::DedupCapacity;
use tandem_replication::effect::StoreEffect;
use tandem_replication::recovered_replica::RecoveredReplica;

use crate::MemoryEngine;
use crate::stored_replica::StoredReplica;

/// The records and replica state of all key sets of a worker.
#[derive(Clone, Debug)]
pub struct ReferenceStore {
    replicas: Vec<StoredReplica>,
    records: MemoryEngine,
    dedup_capacity: DedupCapacity,
}

impl ReferenceStore {
    /// An empty store for the key sets `0..key_sets`, each with a change log of at most
    /// `change_log_bytes_max` bytes.
    #[must_use]
    pub fn new(
        key_sets: u16,
        limits: &ServerLimits,
        change_log_bytes_max: usize,
    ) -> ReferenceStore {
        ReferenceStore {
            replicas: vec![StoredReplica::default(); usize::from(key_sets)],
            records: MemoryEngine::with_change_log(key_sets, change_log_bytes_max),
            dedup_capacity: limits.into(),
        }
    }

    /// As `MemoryEngine::raise_change_log_limit`.
    pub fn raise_change_log_limit(&mut self, bytes_max: usize) {
        self.records.raise_change_log_limit(bytes_max);
    }

    /// Applies an effect that has become durable.
    pub fn apply(&mut self, effect: StoreEffect) {
        let index = |set: &KeySet| usize::from(set.0);
        let replicas = &mut self.replicas;
        match &effect {
            StoreEffect::Append { set, entries } => replicas[index(set)].append(entries.clone()),
            StoreEffect::Cut { set, through } => replicas[index(set)].cut(*through),
            StoreEffect::Apply { set, revision, entry, .. } => {
                replicas[index(set)].commit(entry, *revision, self.dedup_capacity);
            }
            StoreEffect::Clear { set, at, dedup } => {
                replicas[index(set)].restart(*at, dedup.clone());
            }
            StoreEffect::Rebase { set, at, dedup } => {
                replicas[index(set)].rebase(*at, dedup.clone());
            }
            StoreEffect::StoreChunk { set, through, read_at, records, .. } => {
                replicas[index(set)].on_range(through.clone(), *read_at, records);
            }
            StoreEffect::StoreChanges { set, read_at, records, .. } => {
                replicas[index(set)].on_changes(*read_at, records);
            }
            StoreEffect::StoreOutcomes { set, outcomes } => {
                replicas[index(set)].add_outcomes(outcomes.clone());
            }
            StoreEffect::Expire { set, keys } => replicas[index(set)].expire(keys),
            StoreEffect::Persist { set, persistent_state, .. } => {
                replicas[index(set)].remember(persistent_state.clone());
            }
            // A restart loses snapshots.
            StoreEffect::TakeSnapshot { .. }
            | StoreEffect::ReadSnapshot { .. }
            | StoreEffect::ReleaseSnapshot { .. } => return,
            StoreEffect::MarkDamaged { .. }
            | StoreEffect::Repair { .. }
            | StoreEffect::DropTombstones { .. }
            | StoreEffect::Settle => {}
        }
        self.records.perform(effect);
    }

    /// Drops all tombstones, as a restart does: no chunk of an earlier copy can arrive after it.
    pub fn drop_tombstones(&mut self) {
        for set in (0..).map(KeySet).take(self.replicas.len()) {
            self.records.drop_tombstones(set);
        }
    }

    /// The committed records.
    #[must_use]
    pub fn records(&self) -> &MemoryEngine {
        &self.records
    }

    /// The stored state of each key set's replica.
    pub fn replicas(&self) -> impl Iterator<Item = (KeySet, &StoredReplica)> {
        (0..).map(KeySet).zip(&self.replicas)
    }

    /// The state with which each key set's replica restarts.
    pub fn recovered_replicas(&self) -> impl Iterator<Item = RecoveredReplica> {
        self.replicas().map(|(set, replica)| replica.recovered_replica(set))
    }
}
