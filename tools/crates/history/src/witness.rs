//! The witness check: the servers report the order, and the check verifies it.
//!
//! Every answer has a position. A write is at its op, and a read after it. A history is accepted if
//! a replay in this order explains every answer, and if no operation comes before one that had
//! ended before it began. Such an order respects real time, so accepting is sound even if positions
//! are wrong. A rejection means a broken history or a wrong position; a correct store produces
//! neither.
//!
//! ```text
//!   op       4         5            6..8           9
//!   order    put a     (seen: b)    get b at 8     incr
//!                       ^-- an unknown write whose value was read: it is at 5
//! ```
//!
//! Unknown writes have no position. If the value of one was read, the write is at the revision that
//! the reader saw. Others are placed only if the replay cannot continue without them: just before
//! the answer that they explain. This loses no order, because the operations between did not see a
//! difference, and a write replaces the state before it. Each unknown write is used at most once,
//! never before it was sent, and only if there are free op numbers. If several fit, the replay
//! tries them one after the other.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::placement;
use tandem_protocol::types::{KeySet, LossEpoch, Op, Position, Revision};

use crate::model::State;
use crate::operation::{Answer, Named, Operation, Reply, Text, What};
use crate::verdict::{Judged, Violation};

/// Place in the order: a write is at its op, a read after it.
type Place = (LossEpoch, Op, bool);

/// The most consecutive unknown writes for one answer. The whole replay runs with short chains
/// before it tries longer ones, because longer ones are rarely needed.
const CHAINS_MAX: [usize; 4] = [2, 4, 8, 16];

/// A completed operation at its place.
#[derive(Clone, Copy)]
struct Placed<'a> {
    place: Place,
    operation: &'a Operation,
    answer: &'a Answer,
    return_ns: u64,
}

/// The items of the replay, in their order.
#[derive(Clone)]
enum Item<'a> {
    Done(Placed<'a>),
    /// A read saw the revision of a write that was never acknowledged, and perhaps its value.
    Seen {
        revision: Revision,
        value: Option<Text>,
        by: &'a Operation,
    },
}

impl Item<'_> {
    fn order(&self) -> (Place, u64) {
        match self {
            Item::Done(it) => (it.place, it.operation.invoke_ns),
            Item::Seen { revision, .. } => ((revision.loss_epoch, revision.op, false), 0),
        }
    }
}

/// Checks each key of a history, in the order of `keys`. With `key_sets`, all keys of a key set
/// must fit one order; without it, each key is checked separately.
#[must_use]
pub fn judge(
    keys: &BTreeMap<&str, Vec<&Operation>>,
    key_sets: Option<u16>,
    steps_max: u64,
    mut progress: impl FnMut(usize),
) -> Vec<Judged> {
    let mut broken = match key_sets {
        Some(count) => sets_in_order(keys, count),
        None => BTreeMap::new(),
    };
    keys.iter()
        .map(|(&key, operations)| {
            progress(operations.len());
            match broken.remove(key) {
                Some(violation) => Judged::Violated(violation),
                None => judge_key(operations, steps_max),
            }
        })
        .collect()
}

/// Checks the order within key sets; returns the first contradiction of each set, by key.
fn sets_in_order<'a>(
    keys: &BTreeMap<&'a str, Vec<&'a Operation>>,
    count: u16,
) -> BTreeMap<&'a str, Violation> {
    let mut sets: BTreeMap<KeySet, Vec<Placed<'a>>> = BTreeMap::new();
    for (key, operations) in keys {
        let set = placement::key_set(key.as_bytes(), count);
        sets.entry(set).or_default().extend(operations.iter().filter_map(|it| place(it)));
    }
    let mut broken = BTreeMap::new();
    for placed in sets.values_mut() {
        placed.sort_by_key(|it| (it.place, it.operation.invoke_ns));
        if let Err(violation) = in_order(placed) {
            let last = violation.operations.last().and_then(|line| {
                placed.iter().find(|it| it.operation.line == *line).map(|it| it.operation)
            });
            broken.extend(last.map(|it| (&*it.key, violation)));
        }
    }
    broken
}

/// Checks the operations of one key.
fn judge_key(operations: &[&Operation], steps_max: u64) -> Judged {
    let answered = |it: &&&Operation| it.answer().is_some();
    let lacks = operations.iter().filter(answered).find(|it| place(it).is_none());
    if let Some(operation) = lacks {
        return Judged::NotJudged(format!("{operation} names no position"));
    }
    let mut placed: Vec<Placed<'_>> = operations.iter().filter_map(|it| place(it)).collect();
    placed.sort_by_key(|it| (it.place, it.operation.invoke_ns));
    if let Err(violation) = in_order(&placed) {
        return Judged::Violated(violation);
    }
    let mut items: Vec<Item<'_>> = seen_only(&placed);
    items.extend(placed.into_iter().map(Item::Done));
    items.sort_by_key(Item::order);
    let unknown = operations.iter().copied().filter(|it| it.is_ambiguous()).collect();
    Replay::new(items, unknown, steps_max).run(operations)
}

fn place(operation: &Operation) -> Option<Placed<'_>> {
    let answer = operation.answer()?;
    let Position { loss_epoch, op, .. } = answer.position?;
    let place = (loss_epoch, op, !answer.has_effect());
    Some(Placed { place, operation, answer, return_ns: operation.return_ns()? })
}

/// Checks that no two writes have the same place, and that no operation comes before one that had
/// ended before it began.
fn in_order(placed: &[Placed<'_>]) -> Result<(), Violation> {
    let mut latest: Option<&Placed<'_>> = None;
    for pair in placed.windows(2) {
        let [one, two] = pair else { continue };
        if one.place == two.place && one.answer.has_effect() {
            let words = "two writes were acknowledged at the same place";
            return Err(Violation::of(words, &[one.operation, two.operation]));
        }
    }
    for it in placed {
        if let Some(earlier) = latest.filter(|earlier| it.return_ns < earlier.operation.invoke_ns) {
            let words = "the first stands before the second, which had ended before it began";
            return Err(Violation::of(words, &[earlier.operation, it.operation]));
        }
        if latest.is_none_or(|latest| latest.operation.invoke_ns < it.operation.invoke_ns) {
            latest = Some(it);
        }
    }
    Ok(())
}

/// Revisions that reads saw and no write acknowledged.
fn seen_only<'a>(placed: &[Placed<'a>]) -> Vec<Item<'a>> {
    let written: BTreeSet<(LossEpoch, Op)> = placed
        .iter()
        .filter(|it| it.answer.has_effect())
        .map(|it| (it.place.0, it.place.1))
        .collect();
    let mut seen: BTreeMap<Revision, (Option<Text>, &'a Operation)> = BTreeMap::new();
    for it in placed.iter().filter(|it| !it.answer.has_effect()) {
        let Some(revision) = it.answer.revision else { continue };
        if written.contains(&(revision.loss_epoch, revision.op)) {
            continue;
        }
        let value = match &it.answer.reply {
            Reply::Value(value) => value.clone(),
            _ => None,
        };
        let known = seen.entry(revision).or_insert((None, it.operation));
        if known.0.is_none() && value.is_some() {
            *known = (value, it.operation);
        }
    }
    seen.into_iter().map(|(revision, (value, by))| Item::Seen { revision, value, by }).collect()
}

/// The replay of one key.
struct Replay<'a> {
    items: Vec<Item<'a>>,
    unknown: Vec<&'a Operation>,
    /// The earliest return from each item on: no operation that was sent later comes before the
    /// item.
    return_min: Vec<u64>,
    steps: u64,
    steps_max: u64,
    chain_max: usize,
    /// A chain longer than `chain_max` was not tried, and might have helped.
    cut: bool,
}

/// How a replay ended.
enum Ended {
    Well,
    /// No continuation gets further than this.
    Stuck(Stand),
    OutOfSteps,
}

/// The current state of the replay.
#[derive(Clone)]
struct Stand {
    item: usize,
    state: State,
    /// The unknown writes that have taken effect.
    used: Vec<bool>,
    /// The last place at which an answer confirmed the state: further unknown writes come after it.
    pinned: (LossEpoch, Op),
    /// The last write of the replay, for messages.
    writer: Option<usize>,
}

/// A state with several continuations, and those that were not tried yet.
struct Fork {
    stand: Stand,
    ways: Vec<Vec<usize>>,
    /// The length of the chains that were tried last.
    length: usize,
}

impl<'a> Replay<'a> {
    fn new(items: Vec<Item<'a>>, unknown: Vec<&'a Operation>, steps_max: u64) -> Replay<'a> {
        let mut return_min = vec![u64::MAX; items.len()];
        let mut least = u64::MAX;
        for (index, item) in items.iter().enumerate().rev() {
            if let Item::Done(it) = item {
                least = least.min(it.return_ns);
            }
            return_min[index] = least;
        }
        let (steps, chain_max, cut) = (0, 0, false);
        Replay { items, unknown, return_min, steps, steps_max, chain_max, cut }
    }

    fn run(mut self, operations: &[&'a Operation]) -> Judged {
        for chain_max in CHAINS_MAX {
            (self.chain_max, self.cut) = (chain_max, false);
            match self.replay() {
                Ended::Well => return Judged::Accepted,
                Ended::Stuck(stand) if !self.cut => {
                    return Judged::Violated(self.told(&stand, operations));
                }
                Ended::Stuck(_) => {}
                Ended::OutOfSteps => {
                    let steps = self.steps_max;
                    return Judged::Undecided(format!(
                        "gave up after {steps} steps, with {} unknown writes to place",
                        self.unknown.len()
                    ));
                }
            }
        }
        Judged::Undecided(format!("an answer needs more than {} unknown writes", self.chain_max))
    }

    /// Replays with chains of up to `chain_max` unknown writes.
    fn replay(&mut self) -> Ended {
        let mut stand = Stand {
            item: 0,
            state: State::default(),
            used: vec![false; self.unknown.len()],
            pinned: (LossEpoch(0), Op(0)),
            writer: None,
        };
        let mut forks: Vec<Fork> = Vec::new();
        let mut furthest: Option<Stand> = None;
        while stand.item < self.items.len() {
            self.steps += 1;
            if let Some(next) = self.step(&stand, &[]) {
                stand = next;
                continue;
            }
            if furthest.as_ref().is_none_or(|furthest| furthest.item < stand.item) {
                furthest = Some(stand.clone());
            }
            forks.push(Fork { stand, ways: Vec::new(), length: 0 });
            let next = self.next_way(&mut forks);
            if self.steps > self.steps_max {
                return Ended::OutOfSteps;
            }
            match next {
                Some(next) => stand = next,
                None => return Ended::Stuck(furthest.expect("every replay has a first state")),
            }
        }
        Ended::Well
    }

    /// Continues from the newest fork with an untried continuation.
    fn next_way(&mut self, forks: &mut Vec<Fork>) -> Option<Stand> {
        while let Some(fork) = forks.last_mut() {
            let room = self.room(&fork.stand);
            while fork.ways.is_empty() && fork.length < room && self.steps <= self.steps_max {
                if fork.length == self.chain_max {
                    self.cut = true;
                    break;
                }
                fork.length += 1;
                let mut chain = Vec::new();
                let more = self.chains(&fork.stand, &mut chain, fork.length, &mut fork.ways);
                if !more {
                    fork.length = usize::MAX;
                }
            }
            if let Some(way) = fork.ways.pop() {
                return self.step(&fork.stand, &way);
            }
            forks.pop();
        }
        None
    }

    /// The number of free op numbers before the next item.
    fn room(&self, stand: &Stand) -> usize {
        let (before, taken) = match &self.items[stand.item] {
            Item::Done(it) => ((it.place.0, it.place.1), u64::from(it.answer.has_effect())),
            // The last write of the chain is the one that was read.
            Item::Seen { revision, .. } => ((revision.loss_epoch, revision.op), 0),
        };
        if before.0 != stand.pinned.0 {
            return usize::MAX;
        }
        let room = before.1.0.saturating_sub(stand.pinned.1.0).saturating_sub(taken);
        usize::try_from(room).unwrap_or(usize::MAX)
    }

    /// Collects the chains of exactly `length` unknown writes after which the next item fits.
    /// Returns whether any chain of that length exists.
    fn chains(
        &mut self,
        stand: &Stand,
        chain: &mut Vec<usize>,
        length: usize,
        found: &mut Vec<Vec<usize>>,
    ) -> bool {
        self.steps += 1;
        if self.steps > self.steps_max {
            return false;
        }
        if chain.len() == length {
            if self.step(stand, chain).is_some() {
                found.push(chain.clone());
            }
            return true;
        }
        let mut any = false;
        let mut tried: Vec<&What> = Vec::new();
        for index in 0..self.unknown.len() {
            let operation = self.unknown[index];
            let late = operation.invoke_ns > self.return_min[stand.item];
            let last = chain.last().map(|&last| &self.unknown[last].what);
            let idle = match (last, &operation.what) {
                // A put replaces all earlier state, so it can only be the first of a chain.
                (Some(_), What::Put { .. }) => true,
                // The order of two additions does not matter.
                (Some(What::Incr { by: last }), What::Incr { by }) => last > by,
                _ => false,
            };
            let taken = stand.used[index] || chain.contains(&index);
            if late || idle || taken || tried.contains(&&operation.what) {
                continue;
            }
            tried.push(&operation.what);
            chain.push(index);
            if self.changed(&stand.state, chain).is_some() {
                any |= self.chains(stand, chain, length, found);
            }
            chain.pop();
        }
        any
    }

    /// The state after a chain of unknown writes, each of which changes it.
    fn changed(&self, state: &State, chain: &[usize]) -> Option<State> {
        chain
            .iter()
            .try_fold(state.clone(), |state, &index| state.changed_by(&self.unknown[index].what))
    }

    /// The state after a chain and the next item; none if the item does not fit.
    fn step(&self, stand: &Stand, chain: &[usize]) -> Option<Stand> {
        let state = self.changed(&stand.state, chain)?;
        let item = self.items.get(stand.item)?;
        if chain.len() > self.room(stand) {
            return None;
        }
        let before = match item {
            Item::Done(it) => (it.place.0, it.place.1),
            Item::Seen { revision, .. } => (revision.loss_epoch, revision.op),
        };
        let (state, pins) = match item {
            Item::Seen { .. } if chain.is_empty() => return None,
            Item::Seen { value, revision, .. } => {
                let fits = state.value.is_some() && (value.is_none() || *value == state.value);
                let state = State { revision: Some(*revision), ..state };
                (fits.then_some(state)?, true)
            }
            Item::Done(it) => {
                let pins = match it.answer.reply {
                    Reply::Number(None) => false,
                    Reply::Value(_)
                    | Reply::Stored
                    | Reply::Existed(_)
                    | Reply::Swapped(_)
                    | Reply::Number(Some(_)) => true,
                };
                (state.after(&it.operation.what, it.answer)?, pins)
            }
        };
        let mut used = stand.used.clone();
        for &index in chain {
            used[index] = true;
        }
        let writes = match item {
            Item::Seen { .. } => true,
            Item::Done(it) => it.answer.has_effect(),
        };
        Some(Stand {
            item: stand.item + 1,
            state,
            used,
            pinned: if pins { before } else { stand.pinned },
            writer: if writes { Some(stand.item) } else { stand.writer },
        })
    }

    /// Explains why the replay cannot continue.
    fn told(&self, stand: &Stand, operations: &[&Operation]) -> Violation {
        let mut involved: Vec<&Operation> = Vec::new();
        let held = match &stand.state.value {
            Some(value) => format!("{value:?}"),
            None => "nothing".to_owned(),
        };
        let mut words = match &self.items[stand.item] {
            Item::Done(it) => {
                involved.push(it.operation);
                format!("the key held {held} then, and no unknown write explains the answer")
            }
            Item::Seen { revision, value, by } => {
                involved.push(by);
                let revision = Named(*revision);
                let failed = operations.iter().find(|it| {
                    it.return_ns().is_some() && it.answer().is_none() && makes(it, value.as_ref())
                });
                match failed {
                    Some(failed) => {
                        involved.push(failed);
                        "it found the value of a write that was surely not done".to_owned()
                    }
                    None => format!(
                        "no write made what it found at revision {revision}; the key held {held} \
                         before"
                    ),
                }
            }
        };
        if let Some(Item::Done(writer)) = stand.writer.map(|index| &self.items[index]) {
            words.push_str("; the last write before is the other one named");
            involved.push(writer.operation);
        }
        Violation::of(&words, &involved)
    }
}

/// Whether an operation stores `value`.
fn makes(operation: &Operation, value: Option<&Text>) -> bool {
    match &operation.what {
        What::Put { value: made } => Some(made) == value,
        What::Cas { value: made, .. } => made.is_some() && made.as_ref() == value,
        What::Get | What::Delete | What::Incr { .. } => false,
    }
}
