//! The witness checker: verifies the linearization that the servers report.
//!
//! Every response has a position. A write is ordered at its op number, and a read after it. A
//! history is accepted if a replay in this order explains every response, and if the order respects
//! real time. Acceptance is therefore sound even if positions are wrong. A rejection means a
//! non-linearizable history or a wrong position; a correct store produces neither.
//!
//! ```text
//!   op       4         5            6..8           9
//!   order    put a     (seen: b)    get b at 8     incr
//!                       ^-- an unknown write whose value was read: it is at 5
//! ```
//! Writes of unknown outcome have no position. If the value of such a write was read, the write is
//! ordered at the revision that the reader saw. The others are inserted lazily: only when the
//! replay is stuck, immediately before the response that they explain. This excludes no
//! linearization, because the operations in between observed no difference and a write replaces the
//! preceding state. Each unknown write is used at most once, never before its invocation, and only
//! where op numbers are free. If several fit, the replay backtracks over them.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::placement;
use tandem_protocol::types::{KeySet, LossEpoch, Op, Position, Revision};

use crate::model::State;
use crate::operation::{Answer, DisplayRevision, Operation, Reply, Request, Text};
use crate::verdict::{KeyResult, Violation};

/// The sort key of the reported order. The flag is true for reads, which follow the write at their
/// op.
type OrderKey = (LossEpoch, Op, bool);

/// Limits on consecutive unknown writes before one response, for iterative deepening: long chains
/// are rarely needed.
const CHAINS_MAX: [usize; 4] = [2, 4, 8, 16];

/// A completed operation with its sort key.
#[derive(Clone, Copy)]
struct Ordered<'a> {
    order_key: OrderKey,
    operation: &'a Operation,
    answer: &'a Answer,
    return_ns: u64,
}

/// The items of the replay, in their order.
#[derive(Clone)]
enum Item<'a> {
    Done(Ordered<'a>),
    /// A read saw the revision of a write that was never acknowledged, and perhaps its value.
    Seen {
        revision: Revision,
        value: Option<Text>,
        by: &'a Operation,
    },
}

impl Item<'_> {
    fn order(&self) -> (OrderKey, u64) {
        match self {
            Item::Done(it) => (it.order_key, it.operation.invoke_ns),
            Item::Seen { revision, .. } => ((revision.loss_epoch, revision.op, false), 0),
        }
    }
}

/// Checks each key of a history, in the order of `keys`. With `key_sets`, all keys of a key set
/// must fit one order; without it, each key is checked separately.
#[must_use]
pub fn check_keys(
    keys: &BTreeMap<&str, Vec<&Operation>>,
    key_sets: Option<u16>,
    steps_max: u64,
    mut progress: impl FnMut(usize),
) -> Vec<KeyResult> {
    let mut broken = match key_sets {
        Some(count) => check_key_set_order(keys, count),
        None => BTreeMap::new(),
    };
    keys.iter()
        .map(|(&key, operations)| {
            progress(operations.len());
            match broken.remove(key) {
                Some(violation) => KeyResult::Violated(violation),
                None => check_key(operations, steps_max),
            }
        })
        .collect()
}

/// Checks the order within key sets; returns the first contradiction of each set, by key.
fn check_key_set_order<'a>(
    keys: &BTreeMap<&'a str, Vec<&'a Operation>>,
    count: u16,
) -> BTreeMap<&'a str, Violation> {
    let mut sets: BTreeMap<KeySet, Vec<Ordered<'a>>> = BTreeMap::new();
    for (key, operations) in keys {
        let set = placement::key_set(key.as_bytes(), count);
        sets.entry(set).or_default().extend(operations.iter().filter_map(|it| locate(it)));
    }
    let mut broken = BTreeMap::new();
    for ordered in sets.values_mut() {
        ordered.sort_by_key(|it| (it.order_key, it.operation.invoke_ns));
        if let Err(violation) = check_order(ordered) {
            let last = violation.operations.last().and_then(|line| {
                ordered.iter().find(|it| it.operation.line == *line).map(|it| it.operation)
            });
            broken.extend(last.map(|it| (&*it.key, violation)));
        }
    }
    broken
}

/// Checks the operations of one key.
fn check_key(operations: &[&Operation], steps_max: u64) -> KeyResult {
    let answered = |it: &&&Operation| it.answer().is_some();
    let lacks = operations.iter().filter(answered).find(|it| locate(it).is_none());
    if let Some(operation) = lacks {
        return KeyResult::Unsupported(format!("{operation} names no position"));
    }
    let mut ordered: Vec<Ordered<'_>> = operations.iter().filter_map(|it| locate(it)).collect();
    ordered.sort_by_key(|it| (it.order_key, it.operation.invoke_ns));
    if let Err(violation) = check_order(&ordered) {
        return KeyResult::Violated(violation);
    }
    let mut items: Vec<Item<'_>> = unacknowledged_writes(&ordered);
    items.extend(ordered.into_iter().map(Item::Done));
    items.sort_by_key(Item::order);
    let unknown = operations.iter().copied().filter(|it| it.is_ambiguous()).collect();
    Replay::new(items, unknown, steps_max).run(operations)
}

fn locate(operation: &Operation) -> Option<Ordered<'_>> {
    let answer = operation.answer()?;
    let Position { loss_epoch, op, .. } = answer.position?;
    let order_key = (loss_epoch, op, !answer.has_effect());
    Some(Ordered { order_key, operation, answer, return_ns: operation.return_ns()? })
}

/// Checks that no two writes share a position, and that the order respects real time.
fn check_order(ordered: &[Ordered<'_>]) -> Result<(), Violation> {
    let mut latest: Option<&Ordered<'_>> = None;
    for pair in ordered.windows(2) {
        let [one, two] = pair else { continue };
        if one.order_key == two.order_key && one.answer.has_effect() {
            let message = "two writes were acknowledged at the same position";
            return Err(Violation::of(message, &[one.operation, two.operation]));
        }
    }
    for it in ordered {
        if let Some(earlier) = latest.filter(|earlier| it.return_ns < earlier.operation.invoke_ns) {
            let message = "the first is ordered before the second, which had completed before \
                           the first was invoked";
            return Err(Violation::of(message, &[earlier.operation, it.operation]));
        }
        if latest.is_none_or(|latest| latest.operation.invoke_ns < it.operation.invoke_ns) {
            latest = Some(it);
        }
    }
    Ok(())
}

/// Revisions that reads saw and no write acknowledged.
fn unacknowledged_writes<'a>(ordered: &[Ordered<'a>]) -> Vec<Item<'a>> {
    let written: BTreeSet<(LossEpoch, Op)> = ordered
        .iter()
        .filter(|it| it.answer.has_effect())
        .map(|it| (it.order_key.0, it.order_key.1))
        .collect();
    let mut seen: BTreeMap<Revision, (Option<Text>, &'a Operation)> = BTreeMap::new();
    for it in ordered.iter().filter(|it| !it.answer.has_effect()) {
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
    /// A chain longer than `chain_max` was skipped, so a stuck replay proves nothing.
    truncated: bool,
}

enum ReplayResult {
    Accepted,
    /// The furthest state that any branch reached.
    Stuck(ReplayState),
    OutOfSteps,
}

/// The current state of the replay.
#[derive(Clone)]
struct ReplayState {
    item: usize,
    state: State,
    /// The unknown writes that have taken effect.
    used: Vec<bool>,
    /// The last position at which a response confirmed the state. Further unknown writes follow it.
    pinned: (LossEpoch, Op),
    /// The last write of the replay, for messages.
    writer: Option<usize>,
}

/// A backtracking point, with the chains that have not been tried.
struct ChoicePoint {
    current: ReplayState,
    untried: Vec<Vec<usize>>,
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
        let (steps, chain_max, truncated) = (0, 0, false);
        Replay { items, unknown, return_min, steps, steps_max, chain_max, truncated }
    }

    fn run(mut self, operations: &[&'a Operation]) -> KeyResult {
        for chain_max in CHAINS_MAX {
            (self.chain_max, self.truncated) = (chain_max, false);
            match self.replay() {
                ReplayResult::Accepted => return KeyResult::Accepted,
                ReplayResult::Stuck(current) if !self.truncated => {
                    return KeyResult::Violated(self.violation_at(&current, operations));
                }
                ReplayResult::Stuck(_) => {}
                ReplayResult::OutOfSteps => {
                    let steps = self.steps_max;
                    return KeyResult::Undecided(format!(
                        "gave up after {steps} steps, with {} unknown writes to place",
                        self.unknown.len()
                    ));
                }
            }
        }
        KeyResult::Undecided(format!("a result needs more than {} unknown writes", self.chain_max))
    }

    /// Replays with chains of up to `chain_max` unknown writes.
    fn replay(&mut self) -> ReplayResult {
        let mut current = ReplayState {
            item: 0,
            state: State::default(),
            used: vec![false; self.unknown.len()],
            pinned: (LossEpoch(0), Op(0)),
            writer: None,
        };
        let mut choices: Vec<ChoicePoint> = Vec::new();
        let mut furthest: Option<ReplayState> = None;
        while current.item < self.items.len() {
            self.steps += 1;
            if let Some(next) = self.step(&current, &[]) {
                current = next;
                continue;
            }
            if furthest.as_ref().is_none_or(|furthest| furthest.item < current.item) {
                furthest = Some(current.clone());
            }
            choices.push(ChoicePoint { current, untried: Vec::new(), length: 0 });
            let next = self.backtrack(&mut choices);
            if self.steps > self.steps_max {
                return ReplayResult::OutOfSteps;
            }
            match next {
                Some(next) => current = next,
                None => {
                    return ReplayResult::Stuck(furthest.expect("every replay has a first state"));
                }
            }
        }
        ReplayResult::Accepted
    }

    /// Backtracks to the most recent choice point with an untried chain.
    fn backtrack(&mut self, choices: &mut Vec<ChoicePoint>) -> Option<ReplayState> {
        while let Some(choice) = choices.last_mut() {
            let free_ops = self.free_ops(&choice.current);
            while choice.untried.is_empty()
                && choice.length < free_ops
                && self.steps <= self.steps_max
            {
                if choice.length == self.chain_max {
                    self.truncated = true;
                    break;
                }
                choice.length += 1;
                let mut chain = Vec::new();
                let more =
                    self.chains(&choice.current, &mut chain, choice.length, &mut choice.untried);
                if !more {
                    choice.length = usize::MAX;
                }
            }
            if let Some(next_chain) = choice.untried.pop() {
                return self.step(&choice.current, &next_chain);
            }
            choices.pop();
        }
        None
    }

    /// The number of free op numbers before the next item.
    fn free_ops(&self, current: &ReplayState) -> usize {
        let (before, taken) = match &self.items[current.item] {
            Item::Done(it) => ((it.order_key.0, it.order_key.1), u64::from(it.answer.has_effect())),
            // The last write of the chain is the one that was read.
            Item::Seen { revision, .. } => ((revision.loss_epoch, revision.op), 0),
        };
        if before.0 != current.pinned.0 {
            return usize::MAX;
        }
        let free_ops = before.1.0.saturating_sub(current.pinned.1.0).saturating_sub(taken);
        usize::try_from(free_ops).unwrap_or(usize::MAX)
    }

    /// Collects the chains of exactly `length` unknown writes after which the next item fits.
    /// Returns whether any chain of that length exists.
    fn chains(
        &mut self,
        current: &ReplayState,
        chain: &mut Vec<usize>,
        length: usize,
        found: &mut Vec<Vec<usize>>,
    ) -> bool {
        self.steps += 1;
        if self.steps > self.steps_max {
            return false;
        }
        if chain.len() == length {
            if self.step(current, chain).is_some() {
                found.push(chain.clone());
            }
            return true;
        }
        let mut any = false;
        let mut tried: Vec<&Request> = Vec::new();
        for index in 0..self.unknown.len() {
            let operation = self.unknown[index];
            let late = operation.invoke_ns > self.return_min[current.item];
            let last = chain.last().map(|&last| &self.unknown[last].request);
            let redundant = match (last, &operation.request) {
                // A put overwrites all earlier state, so it can only start a chain.
                (Some(_), Request::Put { .. }) => true,
                // Increments commute, so only one order is tried.
                (Some(Request::Incr { by: last }), Request::Incr { by }) => last > by,
                _ => false,
            };
            let taken = current.used[index] || chain.contains(&index);
            if late || redundant || taken || tried.contains(&&operation.request) {
                continue;
            }
            tried.push(&operation.request);
            chain.push(index);
            if self.changed(&current.state, chain).is_some() {
                any |= self.chains(current, chain, length, found);
            }
            chain.pop();
        }
        any
    }

    /// The state after a chain of unknown writes, each of which changes it.
    fn changed(&self, state: &State, chain: &[usize]) -> Option<State> {
        chain
            .iter()
            .try_fold(state.clone(), |state, &index| state.changed_by(&self.unknown[index].request))
    }

    /// The state after a chain and the next item; none if the item does not fit.
    fn step(&self, current: &ReplayState, chain: &[usize]) -> Option<ReplayState> {
        let state = self.changed(&current.state, chain)?;
        let item = self.items.get(current.item)?;
        if chain.len() > self.free_ops(current) {
            return None;
        }
        let before = match item {
            Item::Done(it) => (it.order_key.0, it.order_key.1),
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
                (state.after(&it.operation.request, it.answer)?, pins)
            }
        };
        let mut used = current.used.clone();
        for &index in chain {
            used[index] = true;
        }
        let writes = match item {
            Item::Seen { .. } => true,
            Item::Done(it) => it.answer.has_effect(),
        };
        Some(ReplayState {
            item: current.item + 1,
            state,
            used,
            pinned: if pins { before } else { current.pinned },
            writer: if writes { Some(current.item) } else { current.writer },
        })
    }

    /// Explains why the replay cannot continue.
    fn violation_at(&self, current: &ReplayState, operations: &[&Operation]) -> Violation {
        let mut involved: Vec<&Operation> = Vec::new();
        let held = match &current.state.value {
            Some(value) => format!("{value:?}"),
            None => "nothing".to_owned(),
        };
        let mut message = match &self.items[current.item] {
            Item::Done(it) => {
                involved.push(it.operation);
                format!("the key held {held} then, and no unknown write explains the result")
            }
            Item::Seen { revision, value, by } => {
                involved.push(by);
                let revision = DisplayRevision(*revision);
                let failed = operations.iter().find(|it| {
                    it.return_ns().is_some() && it.answer().is_none() && stores(it, value.as_ref())
                });
                match failed {
                    Some(failed) => {
                        involved.push(failed);
                        "it found the value of a write that failed with no effect".to_owned()
                    }
                    None => format!(
                        "no write produced the value read at revision {revision}; the key held \
                         {held} before"
                    ),
                }
            }
        };
        if let Some(Item::Done(writer)) = current.writer.map(|index| &self.items[index]) {
            message.push_str("; the last write before is the other one named");
            involved.push(writer.operation);
        }
        Violation::of(&message, &involved)
    }
}

/// Whether an operation stores `value`.
fn stores(operation: &Operation, value: Option<&Text>) -> bool {
    match &operation.request {
        Request::Put { value: stored } => Some(stored) == value,
        Request::Cas { value: stored, .. } => stored.is_some() && stored.as_ref() == value,
        Request::Get | Request::Delete | Request::Incr { .. } => false,
    }
}
