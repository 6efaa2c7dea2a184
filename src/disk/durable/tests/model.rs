//! Compares recovered state with the reference store, and generates random effects like those of
//! replicas.

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::DedupSnapshot;
use tandem_protocol::row::{Expiration, LeaseId, Row, RowChange, ValueKind};
use tandem_protocol::system::TTL_INDEX_PREFIX;
use tandem_protocol::types::{
    CopyRunId, EntryChange, Epoch, Expiry, KeySet, LossEpoch, Op, Origin, ReplicationLogEntry,
    RequestNumber, Revision, RowsChange, SessionId, TransactionChange, Written,
};
use tandem_replication::effect::{PageLimits, StoreEffect};
use tandem_replication::recovered_replica::{PersistentState, RecoveredReplica, ReplicaSnapshots};
use tandem_store::change_log::CHANGE_LOG_BYTES_MAX;
use tandem_store::reference::ReferenceStore;

use super::super::RecoveredEngine;
use super::{KEY_SETS, TestRng};

/// The expected state after a sequence of effects.
#[derive(Clone)]
pub struct Model {
    pub store: ReferenceStore,
}

impl Model {
    pub fn new(key_sets: u16) -> Model {
        Model {
            store: ReferenceStore::new(key_sets, &ServerLimits::default(), CHANGE_LOG_BYTES_MAX),
        }
    }

    pub fn apply(&mut self, effect: &StoreEffect) {
        self.store.apply(effect.clone());
    }

    /// The state that a worker's replicas would pass to a checkpoint.
    pub fn holdings(&self) -> ReplicaSnapshots {
        ReplicaSnapshots::of_model(self.store.recovered_replicas())
    }

    /// Whether the recovered state equals this model.
    pub fn matches_recovered(&self, found: &RecoveredEngine) -> bool {
        let kept = self.store.recovered_replicas().eq(found.recovered_replica.iter().cloned());
        kept && (0..KEY_SETS).map(KeySet).all(|set| {
            let expected = self.store.records().range(set, b"", None, PageLimits::ALL);
            let layers = &found.engine.layers;
            let recovered = layers.range(set, b"", None, PageLimits::ALL).expect("it is readable");
            let point = |record: &Row| {
                layers.get(set, &record.key).expect("the read succeeds")
                    == Some(record.clone().into())
            };
            expected == recovered && expected.records.iter().all(point)
        })
    }

    /// Simulates a restart. Chunks of earlier copies cannot arrive, so tombstones are dropped.
    pub fn restart(&mut self) {
        self.store.drop_tombstones();
    }

    /// Describes how the recovered state differs from this model.
    pub fn differences(&self, found: &RecoveredEngine) -> String {
        let mut text = String::new();
        for (expected, recovered) in self.store.recovered_replicas().zip(&found.recovered_replica) {
            if expected != *recovered {
                text += &format!("\n model {expected:?}\n found {recovered:?}");
            }
        }
        for set in (0..KEY_SETS).map(KeySet) {
            let expected = self.store.records().range(set, b"", None, PageLimits::ALL).records;
            let recovered = found.engine.layers.range(set, b"", None, PageLimits::ALL);
            let recovered = recovered.expect("the read succeeds").records;
            let short = |it: &Row| (it.key.clone(), it.revision, it.value.len(), it.expiration);
            let (expected, recovered): (Vec<_>, Vec<_>) =
                (expected.iter().map(short).collect(), recovered.iter().map(short).collect());
            if expected != recovered {
                text += &format!("\n model {expected:?}\n found {recovered:?}");
            }
        }
        text
    }
}

/// Generates the next store effects that a replica of each key set would emit.
pub struct EffectGenerator {
    sets: Vec<Progress>,
    numbers: u64,
    /// The number of effect kinds. The last kinds belong to incremental copies.
    kinds: u64,
}

/// The number of all effect kinds, and the number without incremental copies.
pub const KINDS: u64 = 19;
pub const KINDS_WITHOUT_CHANGES: u64 = 16;

#[derive(Clone, Default)]
struct Progress {
    epoch: u64,
    committed: u64,
    window: Vec<Rc<ReplicationLogEntry>>,
    copying: bool,
}

impl EffectGenerator {
    /// Continues from the state of `model`.
    pub fn of(model: &Model, kinds: u64) -> EffectGenerator {
        let progress = |it: RecoveredReplica| Progress {
            epoch: it.window.last().map_or(it.committed_epoch, |entry| entry.epoch).0 + 1,
            committed: it.committed.0,
            window: it.window,
            copying: false,
        };
        EffectGenerator {
            sets: model.store.recovered_replicas().map(progress).collect(),
            numbers: 0,
            kinds,
        }
    }

    pub fn effect(&mut self, rng: &mut TestRng) -> StoreEffect {
        let index = rng.below(u64::from(KEY_SETS)) as usize;
        let set = KeySet(index as u16);
        self.numbers += 1;
        let number = self.numbers;
        let progress = &mut self.sets[index];
        match rng.below(self.kinds) {
            0..=5 => progress.append(rng, set, number, self.kinds == KINDS),
            6..=10 if !progress.window.is_empty() => progress.apply(set),
            11 => {
                let keep = rng.below(progress.window.len() as u64 + 1) as usize;
                progress.window.truncate(keep);
                progress.epoch += 1;
                StoreEffect::Cut { set, through: Op(progress.committed + keep as u64) }
            }
            12 => {
                progress.copying = true;
                progress.window.clear();
                progress.committed += rng.below(3);
                let dedup = DedupSnapshot { horizon: Op(rng.below(3)), records: Vec::new() };
                StoreEffect::Clear { set, at: Op(progress.committed), dedup }
            }
            16 if progress.window.is_empty() => {
                progress.copying = true;
                progress.committed += rng.below(3);
                let dedup = DedupSnapshot { horizon: Op(rng.below(3)), records: Vec::new() };
                StoreEffect::Rebase { set, at: Op(progress.committed), dedup }
            }
            17 if progress.copying && progress.window.is_empty() => {
                StoreEffect::Expire { set, keys: vec![(key(rng), Expiry(number))] }
            }
            17 | 18 if progress.copying => progress.changes(rng, set),
            13 | 14 if progress.copying => progress.chunk(rng, set),
            15 if progress.copying => {
                progress.copying = false;
                StoreEffect::DropTombstones { set }
            }
            _ => {
                let whole_from = (rng.below(2) == 0).then(|| Op(rng.below(50)));
                let persistent_state =
                    PersistentState { complete_at: whole_from, ..PersistentState::default() };
                StoreEffect::Persist { set, number, persistent_state }
            }
        }
    }
}

fn key(rng: &mut TestRng) -> Bytes {
    match rng.below(24) {
        number @ 0..4 => [TTL_INDEX_PREFIX, &number.to_be_bytes()].concat().into(),
        number => Bytes::from(format!("key {number:02}")),
    }
}

fn expiration(rng: &mut TestRng) -> Expiration {
    match rng.below(4) {
        0 => Expiration::At(Expiry(u64::MAX >> rng.below(64))),
        1 => Expiration::WithLease(LeaseId { set: KeySet(300), nonce: rng.below(u64::MAX) }),
        _ => Expiration::Never,
    }
}

/// An entry of format 2, which may have no rows.
fn rows_change(rng: &mut TestRng) -> EntryChange {
    let keys: BTreeSet<Bytes> = (0..rng.below(4)).map(|_| key(rng)).collect();
    let row = |key| match rng.below(4) {
        0 => RowChange::delete(key),
        _ => {
            let put = RowChange::put(key, value(rng));
            RowChange { expiration: expiration(rng), ..put }
        }
    };
    let rows = keys.into_iter().map(row).collect();
    EntryChange::Rows(Box::new(RowsChange { rows, outcome: None }))
}

fn value(rng: &mut TestRng) -> Bytes {
    let bytes = match rng.below(4) {
        0 => 0,
        1 => rng.below(1_500) as usize,
        _ => rng.below(60) as usize,
    };
    let fill = rng.below(4) as u8 * 60;
    Bytes::from(vec![fill; bytes])
}

impl Progress {
    fn revision(&self) -> Revision {
        Revision { loss_epoch: LossEpoch(0), op: Op(self.committed) }
    }

    /// Appends the next entries, or replaces a part of the window.
    fn append(
        &mut self,
        rng: &mut TestRng,
        set: KeySet,
        number: u64,
        expiring: bool,
    ) -> StoreEffect {
        if rng.below(4) == 0 {
            self.window.truncate(rng.below(self.window.len() as u64 + 1) as usize);
            self.epoch += 1;
        }
        let first = self.window.len();
        for _ in 0..=rng.below(3) {
            let op = Op(self.committed + self.window.len() as u64 + 1);
            let delete = rng.below(4) == 0;
            let change = match (delete, expiring && number.is_multiple_of(3)) {
                (true, _) => EntryChange::Delete,
                (false, true) => EntryChange::Expiring(value(rng), Expiry(number)),
                (false, false) => EntryChange::Put(value(rng)),
            };
            let several = number.is_multiple_of(7).then(|| {
                let keys: BTreeSet<Bytes> = (0..3).map(|_| key(rng)).collect();
                let part = |key| {
                    let value = (rng.below(3) > 0).then(|| value(rng));
                    TransactionChange { key, value, expiry: None }
                };
                keys.into_iter().map(part).collect()
            });
            let change = several.map_or(change, EntryChange::Several);
            let (key, change) = match expiring && number.is_multiple_of(4) {
                true => (Bytes::new(), rows_change(rng)),
                false => (key(rng), change),
            };
            let origin = (rng.below(3) > 0).then(|| Origin {
                session: SessionId(u128::from(rng.below(5))),
                number: RequestNumber(number * 4 + self.window.len() as u64 % 4),
                answered_below: RequestNumber(number.saturating_sub(rng.below(9)) * 4),
                base: Revision::default(),
            });
            self.window.push(Rc::new(ReplicationLogEntry {
                epoch: Epoch(self.epoch),
                first_epoch: Epoch(self.epoch),
                op,
                origin,
                key,
                change,
                written: Written::Stored,
            }));
        }
        StoreEffect::Append { set, entries: self.window[first..].to_vec() }
    }

    fn apply(&mut self, set: KeySet) -> StoreEffect {
        let entry = self.window.remove(0);
        self.committed = entry.op.0;
        let keep_tombstone = self.copying;
        StoreEffect::Apply { set, revision: self.revision(), entry, keep_tombstone }
    }

    /// Records as of an op, and the revision of that op.
    fn records(&self, rng: &mut TestRng) -> (Vec<Row>, Revision) {
        let read_at = self.committed.saturating_sub(rng.below(4));
        let read_at = Revision { loss_epoch: LossEpoch(0), op: Op(read_at) };
        let keys: BTreeSet<Bytes> = (0..rng.below(5)).map(|_| key(rng)).collect();
        let records = keys.into_iter().map(|key| {
            let revision = Revision { op: Op(rng.below(read_at.op.0 + 1)), ..read_at };
            let value = value(rng);
            Row { key, value, revision, expiration: expiration(rng), kind: ValueKind::String }
        });
        (records.collect(), read_at)
    }

    fn changes(&self, rng: &mut TestRng, set: KeySet) -> StoreEffect {
        let (records, read_at) = self.records(rng);
        let drawn = (0..rng.below(4)).map(|_| key(rng));
        let deleted = drawn.filter(|key| records.iter().all(|it| it.key != key)).collect();
        let (run, through) = (CopyRunId(1), None);
        StoreEffect::StoreChanges { set, run, through, read_at, records, deleted }
    }

    fn chunk(&self, rng: &mut TestRng, set: KeySet) -> StoreEffect {
        let mut ends = [key(rng), key(rng)];
        ends.sort_unstable();
        let [after, through] = ends.map(|end| (rng.below(4) > 0).then_some(end));
        let (records, read_at) = self.records(rng);
        StoreEffect::StoreChunk { set, run: CopyRunId(1), after, through, read_at, records }
    }
}
