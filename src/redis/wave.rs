//! Steps that run at the same time: those of the commands that a client sent without waiting.
//!
//! Steps on one key must come out in their order. A session keeps no order, so a wave has one
//! operation a key: steps of one kind share it, and any other step waits for the next wave. Reads
//! share a read. Of several values that are stored the last one is, and sums are added at once, as
//! if nothing had come between them.

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use bytes::Bytes;
use hashbrown::HashTable;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::reply::Reply;
use super::step::{Deed, Outcome, Step, Tell};
use crate::client::{Ended, Pipeline};

/// Steps that are to run, or run.
#[derive(Default)]
pub struct Wave {
    operations: Vec<Operation>,
    /// The hash of each operation's key, and its index.
    by_key: HashTable<(u64, usize)>,
    steps: Vec<Told>,
    ended: Vec<Ended>,
}

struct Operation {
    key: Bytes,
    deed: Deed,
    /// How many steps share it.
    steps: usize,
    outcome: Option<Result<Outcome, Reply>>,
}

/// A step, and which operation does it.
#[derive(Clone, Copy)]
struct Told {
    operation: usize,
    tell: Tell,
    /// For a sum: what the shared operation had added up to this step.
    added: i64,
}

/// The deed of two steps on one key; none if they cannot share an operation.
fn shared(first: &Deed, next: &Deed) -> Option<Deed> {
    match (first, next) {
        (Deed::Put(..), Deed::Put(..)) => Some(next.clone()),
        (Deed::Add(one), Deed::Add(other)) => one.checked_add(*other).map(Deed::Add),
        _ if first == next && !first.is_write() => Some(next.clone()),
        _ => None,
    }
}

fn hash(key: &[u8]) -> u64 {
    // Clients choose the keys, so they must not know the seed.
    static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));
    xxh3_64_with_seed(key, *SEED)
}

impl Wave {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// The steps for which it has memory.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.steps.capacity()
    }

    /// The index of the operation on `key`.
    fn find(&self, hash: u64, key: &Bytes) -> Option<usize> {
        self.by_key.find(hash, |it| self.operations[it.1].key == key).map(|it| it.1)
    }

    /// Whether a step can run at the same time as all others.
    #[must_use]
    pub fn takes(&self, step: &Step) -> bool {
        let known = self.find(hash(&step.key), &step.key).map(|index| &self.operations[index]);
        known.is_none_or(|it| shared(&it.deed, &step.deed).is_some())
    }

    /// Adds a step, which `takes` has allowed.
    pub fn add(&mut self, step: Step) {
        let Step { key, deed, tell } = step;
        let hash = hash(&key);
        let operation = match self.find(hash, &key) {
            Some(index) => {
                let known = &mut self.operations[index];
                known.deed = shared(&known.deed, &deed).unwrap_or(deed);
                known.steps += 1;
                index
            }
            None => {
                self.by_key.insert_unique(hash, (hash, self.operations.len()), |it| it.0);
                self.operations.push(Operation { key, deed, steps: 1, outcome: None });
                self.operations.len() - 1
            }
        };
        let added = if let Deed::Add(by) = self.operations[operation].deed { by } else { 0 };
        self.steps.push(Told { operation, tell, added });
    }

    /// Runs all steps, and hands over their replies in order.
    pub async fn run(&mut self, pipeline: &mut Pipeline, mut reply: impl FnMut(Reply)) {
        for (tag, it) in self.operations.iter().enumerate() {
            it.deed.submit(&it.key, pipeline, tag as u64);
        }
        self.wait(pipeline).await;
        // A sum that several steps share may be too large where the first of them is not.
        let is_refused = |it: &Operation| it.steps > 1 && matches!(it.outcome, Some(Err(_)));
        let alone: Vec<bool> = self.operations.iter().map(is_refused).collect();
        let mut before = vec![0; if alone.contains(&true) { self.operations.len() } else { 0 }];
        for index in 0..self.steps.len() {
            let Told { operation, tell, added } = self.steps[index];
            if alone[operation] && matches!(self.operations[operation].deed, Deed::Add(_)) {
                let by = added - std::mem::replace(&mut before[operation], added);
                Deed::Add(by).submit(&self.operations[operation].key, pipeline, operation as u64);
                self.operations[operation].steps = 1;
                self.operations[operation].deed = Deed::Add(added);
                self.wait(pipeline).await;
            }
            let Operation { deed, steps, outcome, .. } = &mut self.operations[operation];
            let outcome = if *steps == 1 { outcome.take() } else { outcome.clone() };
            let outcome = match (outcome, &*deed) {
                (Some(Ok(Outcome::Done(sum))), Deed::Add(all)) => {
                    Ok(Outcome::Done(sum - all + added))
                }
                (Some(outcome), _) => outcome,
                (None, _) => Err(Reply::error("UNCERTAIN the operation has no outcome")),
            };
            reply(outcome.map_or_else(|error| error, |it| tell.reply(it)));
        }
        self.operations.clear();
        self.by_key.clear();
        self.steps.clear();
    }

    async fn wait(&mut self, pipeline: &mut Pipeline) {
        while pipeline.in_flight() > 0 {
            pipeline.next_batch(&mut self.ended).await;
            for (tag, answer) in self.ended.drain(..) {
                let operation = &mut self.operations[tag as usize];
                operation.outcome = Some(operation.deed.outcome(answer));
            }
        }
    }
}
