//! The part of the workload that uses system rows: batches, leases, locks and counts.
//!
//! A client remembers the leases that it has asked for, and acts on them at random. So it also
//! renews leases that have ended, attaches keys to leases that are waiting, and abandons leases.

use tandem_protocol::database::Database;
use tandem_protocol::merged::mark_merged;
use tandem_protocol::message::{
    Action, Batch, BatchCommand, BatchRole, Command, Condition, Expect, LeaseAction, LeaseCommand,
    LeaseKind, Only, Requirement, Step, StepAction, Ttl, Update,
};
use tandem_protocol::placement::key_set;
use tandem_protocol::row::LeaseId;
use tandem_protocol::types::{Key, KeySet, Value};

use super::workload::{Operation, TTL_MS_MAX, Workload, key_in};
use crate::random::features::Feature;
use crate::rng::Rng;

/// A client abandons its oldest lease when it has more than this many.
const LEASES_MAX: usize = 3;

const LEASE_TTL_MS_MAX: u64 = 2_000;

/// All contenders store the same value, because only its lease identifies a contender (rule 46).
const LOCK_VALUE: Value = Value::from_static(b"holder");

/// The number of keys per key set that are rarely used, so that they live until they expire.
const COLD_KEYS: u64 = 6;

impl Workload {
    /// Such an operation, if one of the workload's features draws one. Without
    /// `coordinates`, it stays in one key set.
    pub(super) fn batch_operation(
        &mut self,
        rng: &mut Rng,
        unique: u64,
        coordinates: bool,
    ) -> Option<Operation> {
        if let Some(mut operation) = self.collection_operation(rng, unique, coordinates) {
            if let Operation::Transaction(batch) = &mut operation {
                self.merge(batch, unique);
            }
            return Some(operation);
        }
        let features = self.features;
        if features.has(Feature::Counts) && rng.chance(50_000) {
            let database = rng.chance(500_000).then_some(Database::DEFAULT);
            return Some(Operation::Command(Command::Count { set: self.any_set(rng), database }));
        }
        let mut batch = if features.has(Feature::CrossShard) && rng.chance(self.batches_ppm) {
            if rng.chance(150_000) {
                return Some(Operation::Command(self.other_read(rng)));
            }
            let only = (!coordinates).then(|| self.any_set(rng));
            self.batch(rng, unique, only)
        } else if features.has(Feature::Leases) && rng.chance(80_000) && !self.leases.is_empty() {
            self.attach(rng, unique, coordinates)
        } else if features.has(Feature::Leases) && rng.chance(80_000) {
            return Some(Operation::Command(self.lease_command(rng, unique, LeaseKind::Named)));
        } else if features.has(Feature::Locks) && rng.chance(150_000) {
            return Some(Operation::Command(self.lease_command(rng, unique, LeaseKind::Lock)));
        } else {
            return None;
        };
        self.merge(&mut batch, unique);
        if coordinates {
            return Some(Operation::Transaction(batch));
        }
        let role = BatchRole::Standalone;
        Some(Operation::Command(Command::Batch(Box::new(BatchCommand { batch, role }))))
    }

    /// Makes the steps those of several transactions that share a commit, as a sidecar does.
    fn merge(&self, batch: &mut Batch, unique: u64) {
        if self.features.has(Feature::Watches) {
            let steps_per_transaction = 1 + u32::from(unique.is_multiple_of(3));
            mark_merged(&mut batch.steps, (0..).map(|step| step / steps_per_transaction));
        }
    }

    fn any_set(&self, rng: &mut Rng) -> KeySet {
        KeySet(rng.below(self.key_sets.into()) as u16)
    }

    /// A key of the set `only`, or of any. Most are hot keys: the first of the three lowest sets.
    pub(super) fn batch_key(&self, rng: &mut Rng, only: Option<KeySet>) -> Key {
        if self.features.has(Feature::Collections) && rng.chance(30_000) {
            let set = only.unwrap_or_else(|| self.any_set(rng));
            return self.collection_key(rng, set).0;
        }
        let is_hot = rng.chance(self.hot_ppm);
        let sets = if is_hot { self.key_sets.min(3) } else { self.key_sets };
        let set = only.unwrap_or_else(|| KeySet(rng.below(sets.into()) as u16));
        let per_set = self.keys.len() / usize::from(self.key_sets);
        let index = match rng.below(40) {
            _ if is_hot => 0,
            0..4 => {
                return key_in(
                    set,
                    self.key_sets,
                    &format!("{}/cold{}", set.0, rng.below(COLD_KEYS)),
                );
            }
            4 | 5 => return self.name_key(set, LeaseKind::Lock, 0),
            _ => rng.below(per_set as u64) as usize,
        };
        self.keys[usize::from(set.0) * per_set + index].clone()
    }

    fn name_key(&self, set: KeySet, kind: LeaseKind, index: u64) -> Key {
        key_in(set, self.key_sets, &format!("{}/{kind:?}{index}", set.0))
    }

    fn other_read(&self, rng: &mut Rng) -> Command {
        let key = self.batch_key(rng, None);
        match rng.below(5) {
            0 => {
                let (set, items_max) = (self.any_set(rng), 1 + rng.below(32) as u32);
                Command::ScanRows {
                    set,
                    after: None,
                    items_max,
                    bytes_max: 65_536,
                    may_skip: false,
                }
            }
            1 => Command::GetWithTtl { key },
            _ => Command::GetForUpdate { key },
        }
    }

    /// Steps and conditions on keys that may repeat.
    fn batch(&self, rng: &mut Rng, unique: u64, only: Option<KeySet>) -> Batch {
        let is_read_only = rng.chance(350_000);
        let mut batch = Batch::default();
        for index in 0..rng.between(1, 5) {
            let key = self.batch_key(rng, only);
            batch.steps.push(match rng.below(if is_read_only { 3 } else { 10 }) {
                0 => Step::stat(key),
                1 | 2 => Step::get(key),
                _ => {
                    let mut update = self.update(rng, &key);
                    // Its result depends on the history that the primary still has.
                    if let Only::AbsentSince(_) = update.only {
                        update.only = Only::Always;
                    }
                    Step::update(key, update, Value::from(format!("{unique}{index}")))
                }
            });
        }
        while rng.chance(250_000) {
            let key = self.batch_key(rng, only);
            let only = match (rng.below(6), self.revisions.get(&key)) {
                (0 | 1, Some(&revision)) => Only::Revision(revision),
                (2, Some(&revision)) => Only::AbsentSince(revision),
                (3, _) => Only::Absent,
                _ => Only::Present,
            };
            let yields = matches!(only, Only::Revision(_)) && !is_read_only && rng.chance(250_000);
            let requires = if yields { Requirement::Uncontended } else { Requirement::Key };
            batch.conditions.push(Condition { key, requires: requires(only) });
        }
        batch
    }

    /// Attaches keys to one of the client's leases, sometimes together with another write.
    fn attach(&self, rng: &mut Rng, unique: u64, coordinates: bool) -> Batch {
        let (lease, name) = rng.pick(&self.leases).cloned().expect("the client has a lease");
        let only = (!coordinates).then_some(lease.set);
        let (value, mut batch) = (Value::from(unique.to_string()), Batch::default());
        for _ in 0..rng.between(1, 3) {
            let key = self.batch_key(rng, only);
            let attaches = key_set(&key, self.key_sets);
            let requires = Requirement::Lease { nonce: lease.nonce, attaches };
            batch.conditions.push(Condition { key: name.clone(), requires });
            let action = StepAction::PutWithLease { value: value.clone(), lease };
            batch.steps.push(Step { key, action });
        }
        if rng.chance(300_000) {
            let put = Update { only: Only::Always, action: Action::Put(Ttl::Endless) };
            batch.steps.push(Step::update(self.batch_key(rng, only), put, value));
        }
        batch
    }

    fn lease_command(&mut self, rng: &mut Rng, unique: u64, kind: LeaseKind) -> Command {
        let command =
            |key, nonce, action| Command::Lease(Box::new(LeaseCommand { key, nonce, action }));
        let draw = rng.below(20);
        let Some((lease, key)) = rng.pick(&self.leases).cloned().filter(|_| draw >= 7) else {
            // Contenders compete for two locks, and named leases rarely collide.
            let (set, index) = match kind {
                LeaseKind::Lock => (KeySet(rng.below(2) as u16 * (self.key_sets - 1)), 0),
                LeaseKind::Named => (self.any_set(rng), rng.below(3)),
            };
            let (key, ttl_ms) =
                (self.name_key(set, kind, index), rng.between(20, LEASE_TTL_MS_MAX));
            self.leases.push((LeaseId { set, nonce: unique }, key.clone()));
            if self.leases.len() > LEASES_MAX {
                self.leases.remove(0);
            }
            let waits = kind == LeaseKind::Lock && rng.chance(800_000);
            return command(
                key,
                unique,
                LeaseAction::Acquire { kind, value: LOCK_VALUE, ttl_ms, waits },
            );
        };
        match draw {
            7..11 => command(key, lease.nonce, LeaseAction::Renew),
            11..15 => {
                self.leases.retain(|it| it.0 != lease || rng.chance(200_000));
                command(key, lease.nonce, LeaseAction::Revoke)
            }
            15 => {
                command(key, lease.nonce, LeaseAction::Await { timeout_ms: rng.below(150) as u32 })
            }
            16 => Command::FindLease { lease },
            17 => Command::LeaseKeys { set: self.any_set(rng), lease, after: None },
            // An older client, or an administrator, uses the name key directly.
            _ => match (rng.below(4), rng.between(1, TTL_MS_MAX)) {
                (0, ttl_ms) => Command::PutWithTtl { key, value: LOCK_VALUE, ttl_ms },
                (1, ttl_ms) => {
                    Command::CasWithTtl { key, expect: Expect::Absent, value: LOCK_VALUE, ttl_ms }
                }
                _ => Command::Delete { key },
            },
        }
    }
}
