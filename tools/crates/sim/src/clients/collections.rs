//! The part of the workload that uses collections and channels (rules 53 to 56).
//!
//! The first key sets each have a few keys for collections. Those keys also get the operations on
//! strings, and other keys sometimes get a collection, so every command meets every type. Only
//! queues get nothing but pushes and pops, so that `popped-once` can account for their elements.

use tandem_protocol::collections::hash::{
    FieldPutCondition, FieldTtlAction, FieldTtlChange, FieldTtlCondition, HashOperation,
};
use tandem_protocol::collections::list::{ListEnd, ListOperation, ListReply};
use tandem_protocol::collections::sorted_set::{
    MemberRange, ScoreCondition, ScoredMember, SortedSetOperation,
};
use tandem_protocol::collections::stream::{
    GroupStart, NewEntryId, StreamGroupRead, StreamId, StreamOperation, StreamReply, StreamTrim,
    TrimThreshold,
};
use tandem_protocol::collections::{self, OperationReply, ValueKind};
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Command, Condition, Only, Outcome, Reply, Step, StepAction,
    StepResult,
};
use tandem_protocol::placement::key_set;
use tandem_protocol::types::{Key, KeySet, Revision, Value};

use super::workload::{Operation, TTL_MS_MAX, Workload, key_in};
use crate::oracle::model::{CONSUMER, GROUP};
use crate::random::features::Feature;
use crate::rng::Rng;

/// Only this many key sets have keys for collections, so that operations conflict.
const KEY_SETS_MAX: u16 = 3;

/// The most elements of one operation. With pages of four, they make a tree of three levels.
const ELEMENTS_MAX: u64 = 24;

/// The number of different fields and members.
const NAMES: u64 = 48;

/// The types of a key set's keys for collections. Lists are the most frequent.
const KINDS: [ValueKind; 6] = {
    use ValueKind::{Hash, List, SortedSet, Stream};
    [List, List, List, Hash, SortedSet, Stream]
};

/// What a client does because of its latest reply.
#[derive(Clone, Debug)]
pub enum FollowUp {
    /// Moves the head of a list, as a client transaction does: if the list is still unchanged.
    Move {
        source: Key,
        revision: Revision,
        head: Value,
    },
    /// Reads pages of the collection, as a client transaction does.
    ReadPages(Key, Revision),
    Acknowledge(Key, Vec<StreamId>),
    /// Deletes a key that has another type than the client wanted.
    Delete(Key),
}

/// The queue of a key set.
#[must_use]
pub fn queue_key(set: KeySet, key_sets: u16) -> Key {
    key_in(set, key_sets, &format!("{}/queue", set.0))
}

#[must_use]
pub fn is_queue(key: &[u8]) -> bool {
    key.get(1..).is_some_and(|it| it.starts_with(b"/queue"))
}

/// A batch in one key set, without conditions.
#[must_use]
pub fn standalone(steps: Vec<Step>) -> Command {
    let batch = Batch { conditions: Vec::new(), steps };
    Command::Batch(Box::new(BatchCommand { batch, role: BatchRole::Standalone }))
}

#[must_use]
pub fn list_step(key: &Key, operation: ListOperation) -> Step {
    Step::collection(key.clone(), &collections::Operation::List(operation))
}

/// Elements that no other operation has. Most have the same size, so that replacing one of them
/// leaves the bytes of the header as they were.
#[must_use]
pub fn unique_elements(unique: u64, count: u64) -> Vec<Value> {
    (0..count).map(|index| Value::from(format!("{unique:07}.{index:02}"))).collect()
}

impl FollowUp {
    /// What follows from the reply to the first step of a batch.
    pub(super) fn of(command: &Command, answer: &Reply) -> Option<FollowUp> {
        let (Command::Batch(command), Reply::Executed { outcome: Outcome::Results(results), .. }) =
            (command, answer)
        else {
            return None;
        };
        let step = command.batch.steps.first().filter(|it| !is_queue(&it.key))?;
        let key = step.key.clone();
        let (reply, revision) = match results.first()? {
            StepResult::WrongKind(_) => return Some(FollowUp::Delete(key)),
            StepResult::Collection(reply, revision) => (reply.decode()?, *revision),
            _ => return None,
        };
        match reply {
            OperationReply::List(ListReply::Elements(elements)) if reads_head(step) => {
                Some(FollowUp::Move {
                    source: key,
                    revision: revision?,
                    head: elements.first()?.clone(),
                })
            }
            OperationReply::Stream(StreamReply::Entries(entries)) => {
                Some(FollowUp::Acknowledge(key, entries.iter().map(|it| it.id).collect()))
            }
            _ => Some(FollowUp::ReadPages(key, revision?)),
        }
    }
}

fn reads_head(step: &Step) -> bool {
    let StepAction::Collection(operation) = &step.action else { return false };
    matches!(
        operation.decode(),
        Some(collections::Operation::List(ListOperation::Range { start: 0, .. }))
    )
}

impl Workload {
    /// An operation on collections, if the workload draws one. Without `coordinates`, it stays in
    /// one key set.
    pub(super) fn collection_operation(
        &mut self,
        rng: &mut Rng,
        unique: u64,
        coordinates: bool,
    ) -> Option<Operation> {
        if !self.features.has(Feature::Collections) || rng.chance(500_000) {
            return None;
        }
        let set = self.collection_set(rng);
        let coordinates = coordinates && self.features.has(Feature::CrossShard);
        if let Some(follow_up) = self.follow_up.take() {
            return Some(self.follow(follow_up, rng, coordinates));
        }
        Some(match rng.below(20) {
            0 | 1 => {
                let keys = vec![self.collection_key(rng, set).0];
                Operation::Command(Workload { keys, ..self.clone() }.operation(rng, unique))
            }
            2..6 => self.queue_operation(rng, unique, set),
            6 | 7 => Operation::PollMessages(set),
            8..14 if coordinates => {
                Operation::Transaction(self.collection_batch(rng, unique, None))
            }
            _ => {
                Operation::Command(standalone(self.collection_batch(rng, unique, Some(set)).steps))
            }
        })
    }

    fn collection_set(&self, rng: &mut Rng) -> KeySet {
        KeySet(rng.below(self.key_sets.min(KEY_SETS_MAX).into()) as u16)
    }

    /// A key for collections, and its usual type.
    pub(super) fn collection_key(&self, rng: &mut Rng, set: KeySet) -> (Key, ValueKind) {
        let index = rng.below(KINDS.len() as u64) as usize;
        let name = format!("{}/{}{}", set.0, KINDS[index], index % 2);
        (key_in(set, self.key_sets, &name), KINDS[index])
    }

    fn follow(&self, follow_up: FollowUp, rng: &mut Rng, coordinates: bool) -> Operation {
        let if_unchanged = |key, revision, steps| Batch {
            conditions: vec![Condition::new(key, Only::Revision(revision))],
            steps,
        };
        let batch = match follow_up {
            FollowUp::Move { source, revision, head } => {
                let own = key_set(&source, self.key_sets);
                let set = if coordinates { self.collection_set(rng) } else { own };
                let destination = key_in(set, self.key_sets, &format!("{}/list1", set.0));
                let steps = vec![
                    list_step(&source, ListOperation::Pop { end: ListEnd::Left, count: 1 }),
                    list_step(&destination, ListOperation::push(ListEnd::Right, vec![head])),
                ];
                let batch = if_unchanged(source, revision, steps);
                if coordinates {
                    return Operation::Transaction(batch);
                }
                batch
            }
            FollowUp::ReadPages(key, revision) => {
                let action = StepAction::Pages((0..4).map(|_| rng.below(40)).collect());
                if_unchanged(key.clone(), revision, vec![Step { key, action }])
            }
            FollowUp::Acknowledge(key, ids) => {
                let operation = StreamOperation::Acknowledge { group: GROUP, ids };
                let step = Step::collection(key, &collections::Operation::Stream(operation));
                Batch { conditions: Vec::new(), steps: vec![step] }
            }
            FollowUp::Delete(key) => return Operation::Command(Command::Delete { key }),
        };
        let role = BatchRole::Standalone;
        Operation::Command(Command::Batch(Box::new(BatchCommand { batch, role })))
    }

    fn queue_operation(&self, rng: &mut Rng, unique: u64, set: KeySet) -> Operation {
        let (key, count) = (queue_key(set, self.key_sets), rng.between(1, 8));
        let operation = match rng.below(5) {
            0 | 1 => ListOperation::push(ListEnd::Right, unique_elements(unique, count)),
            2 => ListOperation::Pop { end: ListEnd::Left, count: 2 * count },
            _ => {
                let other = queue_key(self.collection_set(rng), self.key_sets);
                return Operation::BlockingPop([key, other].into());
            }
        };
        Operation::Command(standalone(vec![list_step(&key, operation)]))
    }

    /// Steps on keys of the set `only`, or of any. Keys may repeat, and some steps are on strings
    /// or channels.
    fn collection_batch(&self, rng: &mut Rng, unique: u64, only: Option<KeySet>) -> Batch {
        let (is_read_only, mut batch) = (rng.chance(250_000), Batch::default());
        for index in 0..[1, 1, 2, 4][rng.below(4) as usize] {
            let set = only.unwrap_or_else(|| self.collection_set(rng));
            let (mut key, kind) = self.collection_key(rng, set);
            if rng.chance(50_000) {
                key = self.batch_key(rng, Some(set));
            }
            let count = if rng.chance(300_000) { rng.between(1, ELEMENTS_MAX) } else { 1 };
            let elements = unique_elements(4 * unique + index, count);
            let is_read = is_read_only || rng.chance(150_000);
            batch.steps.push(match kind {
                _ if !is_read && rng.chance(150_000) => {
                    let channel = key_in(set, self.key_sets, &format!("{}/channel", set.0));
                    Step::publish(channel, elements[0].clone())
                }
                _ if rng.chance(60_000) => self.string_step(rng, key, is_read, elements[0].clone()),
                ValueKind::Hash
                    if !is_read && self.features.has(Feature::FieldTtls) && rng.chance(600_000) =>
                {
                    field_ttl_step(rng, key, elements)
                }
                ValueKind::Hash => hash_step(rng, key, is_read, elements),
                ValueKind::SortedSet => sorted_set_step(rng, key, is_read, count),
                ValueKind::Stream if !is_read => stream_step(rng, key, elements),
                ValueKind::Stream => Step::stat(key),
                _ => list_step(&key, list_operation(rng, is_read, elements)),
            });
            if self.features.has(Feature::Staging) && !is_read && rng.chance(100_000) {
                self.add_move(rng, set, &mut batch);
            }
        }
        batch
    }

    /// Moves the key of the last step, which is refused unless that key is a collection then.
    fn add_move(&self, rng: &mut Rng, set: KeySet, batch: &mut Batch) {
        let source = batch.steps.last().expect("the batch has a step").key.clone();
        let target = self.collection_key(rng, set).0;
        batch.steps.push(Step { key: source, action: StepAction::MoveOut });
        batch.steps.push(Step { key: target, action: StepAction::MoveIn });
    }

    fn string_step(&self, rng: &mut Rng, key: Key, is_read: bool, operand: Value) -> Step {
        if is_read {
            return Step {
                key,
                action: [StepAction::Get, StepAction::Stat, StepAction::Fetch]
                    [rng.below(3) as usize]
                    .clone(),
            };
        }
        let mut update = self.update(rng, &key);
        update.only = Only::Always;
        if rng.chance(300_000) {
            return Step { key, action: StepAction::UpdateString { update, operand } };
        }
        Step::update(key, update, operand)
    }
}

fn list_operation(rng: &mut Rng, is_read: bool, mut elements: Vec<Value>) -> ListOperation {
    let end = if rng.chance(500_000) { ListEnd::Left } else { ListEnd::Right };
    let [start, stop] = [(); 2].map(|()| rng.below(60) as i64 - 30);
    match (is_read, rng.below(10)) {
        (true, 0) => ListOperation::Len,
        (true, 1..6) => ListOperation::Range { start: 0, stop },
        (true, _) => ListOperation::Range { start, stop },
        (false, 0) => ListOperation::Trim { start: start / 4, stop },
        (false, 1 | 2) => ListOperation::Set { index: start / 4, element: elements.remove(0) },
        (false, 3 | 4) => ListOperation::Pop { end, count: elements.len() as u64 },
        (false, _) => ListOperation::push(end, elements),
    }
}

/// Different fields or members.
fn names(rng: &mut Rng, count: u64) -> Vec<Value> {
    let first = rng.below(NAMES);
    (first..first + count).map(|it| Value::from((it % NAMES).to_string())).collect()
}

fn hash_step(rng: &mut Rng, key: Key, is_read: bool, values: Vec<Value>) -> Step {
    let fields = names(rng, values.len() as u64);
    let operation = match (is_read, rng.below(3)) {
        (true, 0) => HashOperation::Len,
        (true, _) => HashOperation::Get(fields),
        (false, 0) => HashOperation::Remove(fields),
        (false, _) => HashOperation::Set(fields.into_iter().zip(values).collect()),
    };
    Step::collection(key, &collections::Operation::Hash(operation))
}

fn field_ttl_step(rng: &mut Rng, key: Key, values: Vec<Value>) -> Step {
    let fields = names(rng, values.len() as u64);
    // Short TTLs end while a transaction holds the key.
    let ttl_ms_max = if rng.chance(500_000) { 20 } else { TTL_MS_MAX };
    let after = FieldTtlChange::After(rng.between(1, ttl_ms_max));
    let change = |fields, change, has_ttl| {
        let condition = FieldTtlCondition { has_ttl, is_later: None };
        FieldTtlAction::Change { fields, change, condition }
    };
    let action = match rng.below(8) {
        0 => change(fields, FieldTtlChange::Remove, None),
        1 | 2 => change(fields, after, Some(false)),
        kind => FieldTtlAction::Put {
            pairs: fields.into_iter().zip(values).collect(),
            change: if kind == 3 { FieldTtlChange::Keep } else { after },
            condition: FieldPutCondition::default(),
        },
    };
    Step::collection(key, &action.into())
}

fn sorted_set_step(rng: &mut Rng, key: Key, is_read: bool, count: u64) -> Step {
    let (members, start) = (names(rng, count), rng.below(20) as i64);
    let operation = match (is_read, rng.below(8)) {
        (true, 0..3) => SortedSetOperation::ALL,
        (true, _) => SortedSetOperation::Scores(members),
        (false, 0) => SortedSetOperation::Remove(members),
        (false, 1) => SortedSetOperation::RemoveRange(MemberRange::Rank { start, stop: -3 }),
        (false, 2) => SortedSetOperation::Pop { count, is_reversed: false },
        (false, _) => {
            let scored = |member| ScoredMember { member, score: rng.below(20) as f64 };
            let members = members.into_iter().map(scored).collect();
            SortedSetOperation::Add { members, condition: ScoreCondition::default() }
        }
    };
    Step::collection(key, &collections::Operation::SortedSet(operation))
}

fn stream_step(rng: &mut Rng, key: Key, mut values: Vec<Value>) -> Step {
    let operation = match rng.below(8) {
        0 => StreamOperation::CreateGroup {
            group: GROUP,
            start: GroupStart::After(StreamId::ZERO),
            entries_read: None,
            creates_stream: true,
        },
        1 | 2 => StreamOperation::ReadGroup(StreamGroupRead {
            group: GROUP,
            consumer: CONSUMER,
            pending_after: None,
            count: rng.between(1, 8),
            is_acknowledged: false,
            now: 1,
        }),
        _ => {
            let threshold = TrimThreshold::MaxLen(if rng.chance(50_000) { 2 } else { 40 });
            StreamOperation::Add {
                id: NewEntryId::NextSequence { milliseconds: 0 },
                fields: vec![(Value::from("job"), values.remove(0))],
                creates_stream: true,
                trim: Some(StreamTrim { threshold, is_approximate: false, limit: u64::MAX }),
            }
        }
    };
    Step::collection(key, &collections::Operation::Stream(operation))
}
