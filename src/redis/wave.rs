//! A wave: single-key commands of one connection that are sent to the cluster together.
//!
//! A session keeps no order, so a wave has one operation per key. Commands of one kind on one key
//! are merged, as if no other client had come between them: reads share a read, the last of several
//! values is stored, and increments are summed. An ordered connection's wave has only one key.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use bytes::Bytes;
use hashbrown::HashTable;
use tandem_client::{CommandPipeline, Completion, Error};
use tandem_protocol::message::Rejection;
use tandem_protocol::message::Reply as ServerReply;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::reply::Reply;
use super::step::{Deed, Outcome, Step, Tell, is_unavailable};

/// The most commands of a wave.
const STEPS_MAX: usize = 1_024;

/// The most bytes that the reads of a wave can return, if every value has the largest size.
const READ_BYTES_MAX: usize = 64 << 20;

#[derive(Default)]
pub struct Wave {
    operations: Vec<Merged>,
    /// The hash of each operation's key, and its index.
    by_key: HashTable<(u64, usize)>,
    /// The operations that return a value.
    reads: usize,
    steps: VecDeque<Pending>,
    ended: Vec<Completion>,
}

/// The operation on one key.
struct Merged {
    key: Bytes,
    deed: Deed,
    steps: usize,
    answer: Option<Result<ServerReply, Error>>,
}

/// A command that waits for its reply.
struct Pending {
    operation: usize,
    tell: Tell,
    /// For an increment: the sum of the merged increments through this one.
    partial_sum: i64,
}

/// The deed of two steps on one key; none if they cannot share an operation.
fn merge(first: &Deed, next: &Deed) -> Option<Deed> {
    match (first, next) {
        (Deed::Put(..), Deed::Put(..)) => Some(next.clone()),
        // With equal signs, no intermediate value overflows unless the final one does.
        (Deed::Add(one), Deed::Add(other)) if one.signum() == other.signum() => {
            one.checked_add(*other).map(Deed::Add)
        }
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

    /// Whether a step can join the others.
    #[must_use]
    pub fn accepts(&self, step: &Step, is_unordered: bool, value_bytes_max: usize) -> bool {
        self.steps.len() < STEPS_MAX
            && match self.find(hash(&step.key), &step.key) {
                Some(index) => merge(&self.operations[index].deed, &step.deed).is_some(),
                None => is_unordered && self.reads * value_bytes_max < READ_BYTES_MAX,
            }
    }

    /// Adds the first step, or one that `accepts` has allowed.
    pub fn add(&mut self, step: Step) {
        let Step { key, deed, tell } = step;
        let hash = hash(&key);
        let operation = match self.find(hash, &key) {
            Some(index) => {
                let merged = &mut self.operations[index];
                merged.deed = merge(&merged.deed, &deed).expect("the wave accepts the step");
                merged.steps += 1;
                index
            }
            None => {
                self.reads += usize::from(deed == Deed::Get);
                self.by_key.insert_unique(hash, (hash, self.operations.len()), |it| it.0);
                self.operations.push(Merged { key, deed, steps: 1, answer: None });
                self.operations.len() - 1
            }
        };
        let partial_sum = if let Deed::Add(by) = self.operations[operation].deed { by } else { 0 };
        self.steps.push_back(Pending { operation, tell, partial_sum });
    }

    /// Runs all steps. `next_reply` returns their replies.
    pub async fn run(&mut self, pipeline: &mut CommandPipeline) {
        self.run_from(0, pipeline).await;
        // Only an overflow proves that nothing was applied and that some steps can succeed. After
        // any other error, and above all an unknown outcome, nothing may be sent again.
        for index in 0..self.operations.len() {
            let Merged { steps, answer, .. } = &self.operations[index];
            let overflows =
                matches!(answer, Some(Err(Error::Rejected { why: Rejection::Overflow, .. })));
            if overflows && *steps > 1 {
                Box::pin(self.run_separately(index, pipeline)).await;
            }
        }
    }

    /// Runs the operations from `first` on concurrently.
    async fn run_from(&mut self, first: usize, pipeline: &mut CommandPipeline) {
        for (tag, it) in self.operations.iter().enumerate().skip(first) {
            it.deed.submit(&it.key, pipeline, tag as u64);
        }
        while pipeline.in_flight() > 0 {
            pipeline.next_batch(&mut self.ended).await;
            for (tag, answer) in self.ended.drain(..) {
                self.operations[tag as usize].answer = Some(answer);
            }
        }
    }

    /// Runs the increments of a merged operation one after the other.
    async fn run_separately(&mut self, merged: usize, pipeline: &mut CommandPipeline) {
        let (mut before, mut failure) = (0, None);
        for index in 0..self.steps.len() {
            let step = &mut self.steps[index];
            if step.operation != merged {
                continue;
            }
            let by = step.partial_sum - std::mem::replace(&mut before, step.partial_sum);
            let operation = self.operations.len();
            (step.operation, step.partial_sum) = (operation, by);
            let (key, answer) = (self.operations[merged].key.clone(), failure.clone().map(Err));
            self.operations.push(Merged { key, deed: Deed::Add(by), steps: 1, answer });
            if failure.is_none() {
                self.run_from(operation, pipeline).await;
                let error = self.operations[operation].answer.clone().and_then(Result::err);
                failure = error.filter(|it| !matches!(it, Error::Rejected { .. }));
            }
        }
    }

    /// The key of an operation that timed out or has an unknown outcome, and whether it is a write.
    #[must_use]
    pub fn unavailable(&self) -> Option<(Bytes, bool)> {
        self.operations.iter().find_map(|it| {
            let error = super::step::failed(it.answer.as_ref()?.as_ref().err()?);
            is_unavailable(&error).then(|| (it.key.clone(), it.deed.is_write()))
        })
    }

    /// Removes the first step of a wave that has run, and returns its reply.
    pub fn next_reply(&mut self) -> Option<Reply> {
        let Pending { operation, tell, partial_sum } = self.steps.pop_front()?;
        let Merged { deed, steps, answer, .. } = &mut self.operations[operation];
        let answer = if *steps == 1 { answer.take() } else { answer.clone() };
        let reply = match (deed.outcome(answer.expect("the wave has run")), &*deed) {
            (Ok(Outcome::Done(value)), Deed::Add(sum)) => {
                tell.reply(Outcome::Done(value - (sum - partial_sum)))
            }
            (Ok(outcome), _) => tell.reply(outcome),
            (Err(error), _) => error,
        };
        if self.steps.is_empty() {
            self.operations.clear();
            self.by_key.clear();
            self.reads = 0;
        }
        Some(reply)
    }
}
