//! The Wing-Gong-Lowe search for a linearization of one key's operations. It ignores positions.
//!
//! The algorithm is that of Wing and Gong ("Testing and Verifying Concurrent Objects", 1993) with
//! Lowe's memoization ("Testing for linearizability", 2017). It walks the calls and returns in
//! real-time order, linearizes each call as soon as the model allows its response, and backtracks
//! at the return of an operation that is not linearized. A configuration (linearized set, state) is
//! never visited twice.
//!
//! A write of unknown outcome has a call and no return, and may be omitted. Two pruning rules
//! prevent a blowup; both are sound if values are unique. An unknown write whose value was never
//! observed is dropped. An unknown write whose value was read must have returned by the end of the
//! first such read. The budget counts steps, not time, so the result does not depend on the
//! machine.

use std::collections::{HashMap, HashSet};

use crate::model::State;
use crate::operation::{Answer, Expect, Operation, Reply, Request, Text};
use crate::verdict::{KeyResult, Violation};

/// The memory limit of one key's visited set.
const MEMORY_BYTES_MAX: usize = 256 << 20;

/// An operation as the search sees it.
struct Candidate<'a> {
    operation: &'a Operation,
    /// None if the outcome is unknown.
    answer: Option<Answer>,
    /// None if the operation may be left out.
    return_ns: Option<u64>,
}

/// Checks the operations of one key.
#[must_use]
pub fn check_key(operations: &[&Operation], steps_max: u64) -> KeyResult {
    let candidates = candidates(operations);
    Search::new(&candidates).run(steps_max)
}

/// The operations that must or may be linearized, sorted by invocation time.
fn candidates<'a>(operations: &[&'a Operation]) -> Vec<Candidate<'a>> {
    let by_revision = operations.iter().any(|it| {
        let expect = match &it.request {
            Request::Cas { expect, .. } => Some(expect),
            Request::Get | Request::Put { .. } | Request::Delete | Request::Incr { .. } => None,
        };
        matches!(expect, Some(Expect::Revision(_)))
    });
    // Revisions are the store's own claim, so they are ignored unless a `cas` depends on one.
    let plain = |answer: &Answer| match by_revision {
        true => answer.clone(),
        false => Answer { reply: answer.reply.clone(), revision: None, position: None },
    };
    let observed = Observed::new(operations);
    operations
        .iter()
        .filter_map(|&operation| {
            let answer = operation.answer().map(plain);
            let return_ns = match &answer {
                Some(_) => operation.return_ns(),
                None if !operation.is_ambiguous() || observed.is_unobserved(operation) => {
                    return None;
                }
                None => observed.returned(operation),
            };
            Some(Candidate { operation, answer, return_ns })
        })
        .collect()
}

/// The facts that the operations of a key reveal about its values.
struct Observed<'a> {
    /// The number of writes that may have stored each value.
    writers: HashMap<&'a str, usize>,
    /// The end of the first read of each value.
    read_by: HashMap<&'a str, u64>,
    /// Values that an answer or a condition depends on.
    referenced: HashSet<String>,
    /// Some answer or condition may depend on any write, so none may be pruned.
    pruning_is_unsound: bool,
}

impl<'a> Observed<'a> {
    fn new(operations: &[&'a Operation]) -> Observed<'a> {
        let mut observed = Observed {
            writers: HashMap::new(),
            read_by: HashMap::new(),
            referenced: HashSet::new(),
            pruning_is_unsound: false,
        };
        for operation in operations {
            if operation.answer().is_some() || operation.is_ambiguous() {
                observed.note_request(&operation.request);
            }
            let Some(answer) = operation.answer() else { continue };
            match (&operation.request, &answer.reply) {
                (_, Reply::Value(Some(value))) => {
                    observed.referenced.insert(value.to_string());
                    let ended = operation.return_ns().unwrap_or(u64::MAX);
                    let first = observed.read_by.entry(text_of(operation, value)).or_insert(ended);
                    *first = ended.min(*first);
                }
                (Request::Incr { by }, Reply::Number(Some(number))) => {
                    let old = number.wrapping_sub(*by);
                    observed.referenced.insert(old.to_string());
                }
                (_, Reply::Swapped(false) | Reply::Existed(true) | Reply::Number(None)) => {
                    observed.pruning_is_unsound = true;
                }
                (_, Reply::Value(None) | Reply::Stored | Reply::Existed(false)) => {}
                (_, Reply::Swapped(true) | Reply::Number(Some(_))) => {}
            }
        }
        observed
    }

    fn note_request(&mut self, request: &'a Request) {
        match request {
            Request::Put { value } => *self.writers.entry(value).or_default() += 1,
            Request::Cas { expect, value } => {
                if let Some(value) = value {
                    *self.writers.entry(value).or_default() += 1;
                }
                match expect {
                    Expect::Value(value) => {
                        self.referenced.insert(value.to_string());
                    }
                    Expect::Revision(_) => self.pruning_is_unsound = true,
                    Expect::Absent => {}
                }
            }
            // Other operations may write the sum of an `incr` as their value.
            Request::Incr { .. } => self.pruning_is_unsound = true,
            Request::Get | Request::Delete => {}
        }
    }

    /// The value of an unknown write, if no other write can store that value.
    fn unique_value(&self, operation: &'a Operation) -> Option<&'a str> {
        let value = match &operation.request {
            Request::Put { value } => Some(value),
            Request::Cas { value, .. } => value.as_ref(),
            Request::Get | Request::Delete | Request::Incr { .. } => None,
        }?;
        (!self.pruning_is_unsound && self.writers.get(&**value) == Some(&1)).then_some(&**value)
    }

    /// Whether no operation depends on the value of an unknown write.
    fn is_unobserved(&self, operation: &'a Operation) -> bool {
        self.unique_value(operation).is_some_and(|value| !self.referenced.contains(value))
    }

    /// The time by which an unknown write has taken effect, because its value was read.
    fn returned(&self, operation: &'a Operation) -> Option<u64> {
        let value = self.unique_value(operation)?;
        // If a read returned before the write was sent, the search rejects it.
        self.read_by.get(value).map(|&ended| ended.max(operation.invoke_ns))
    }
}

/// The value that a read returned, borrowed from the operation.
fn text_of<'a>(operation: &'a Operation, value: &Text) -> &'a str {
    match operation.answer().map(|it| &it.reply) {
        Some(Reply::Value(Some(own))) => {
            debug_assert_eq!(own, value);
            own
        }
        _ => "",
    }
}

/// A call or a return in the linked list.
#[derive(Clone, Copy)]
struct Event {
    candidate: usize,
    is_call: bool,
    previous: usize,
    next: usize,
}

/// The search over one key. `events` is a circular doubly linked list whose last element is the
/// sentinel.
struct Search<'a> {
    candidates: &'a [Candidate<'a>],
    events: Vec<Event>,
    /// The return of each candidate; none if the candidate may be left out.
    returns: Vec<Option<usize>>,
    linearized: Vec<u64>,
    /// Visited configurations: the set of linearized operations, and the state.
    visited: HashSet<(Box<[u64]>, State)>,
    visited_bytes: usize,
}

impl<'a> Search<'a> {
    fn new(candidates: &'a [Candidate<'a>]) -> Search<'a> {
        let mut order: Vec<(u64, bool, usize)> = Vec::new();
        for (index, candidate) in candidates.iter().enumerate() {
            // At the same instant calls come before returns, so such operations overlap.
            order.push((candidate.operation.invoke_ns, false, index));
            order.extend(candidate.return_ns.map(|at| (at, true, index)));
        }
        order.sort_unstable();
        let head = order.len();
        let mut events: Vec<Event> = order
            .iter()
            .enumerate()
            .map(|(at, &(_, is_return, candidate))| Event {
                candidate,
                is_call: !is_return,
                previous: at.checked_sub(1).unwrap_or(head),
                next: at + 1,
            })
            .collect();
        events.push(Event {
            candidate: usize::MAX,
            is_call: false,
            previous: head.checked_sub(1).unwrap_or(head),
            next: 0,
        });
        let mut returns = vec![None; candidates.len()];
        for (at, event) in events.iter().enumerate().take(head) {
            if !event.is_call {
                returns[event.candidate] = Some(at);
            }
        }
        Search {
            candidates,
            events,
            returns,
            linearized: vec![0; candidates.len().div_ceil(64)],
            visited: HashSet::new(),
            visited_bytes: 0,
        }
    }

    fn run(mut self, steps_max: u64) -> KeyResult {
        let head = self.events.len() - 1;
        let mut open = self.returns.iter().flatten().count();
        let mut state = State::default();
        let mut taken: Vec<(usize, State)> = Vec::new();
        // The length of the longest partial linearization, and the operation that could not extend
        // it.
        let mut longest: (usize, Option<usize>) = (0, None);
        let mut at = self.events[head].next;
        let mut steps = 0;
        while open > 0 {
            steps += 1;
            if steps > steps_max || self.visited_bytes > MEMORY_BYTES_MAX {
                return KeyResult::Undecided(format!(
                    "gave up after {steps} steps and {} MiB; `--steps` allows more",
                    self.visited_bytes >> 20
                ));
            }
            let event = self.events[at];
            if at != head && event.is_call {
                match self.take(event.candidate, &state) {
                    Some(next) => {
                        taken.push((at, std::mem::replace(&mut state, next)));
                        open -= usize::from(self.returns[event.candidate].is_some());
                        self.lift(at);
                        at = self.events[head].next;
                    }
                    None => at = event.next,
                }
                continue;
            }
            if at != head && (taken.len() >= longest.0 || longest.1.is_none()) {
                longest = (taken.len(), Some(event.candidate));
            }
            let Some((call, before)) = taken.pop() else {
                return KeyResult::Violated(self.violation(longest.1));
            };
            let candidate = self.events[call].candidate;
            state = before;
            open += usize::from(self.returns[candidate].is_some());
            self.linearized[candidate / 64] &= !(1 << (candidate % 64));
            self.unlift(call);
            at = self.events[call].next;
        }
        KeyResult::Accepted
    }

    /// Linearizes a candidate, if the model allows it and the resulting configuration is new.
    fn take(&mut self, candidate: usize, state: &State) -> Option<State> {
        let it = &self.candidates[candidate];
        let next = match &it.answer {
            Some(answer) => state.after(&it.operation.request, answer)?,
            None => state.changed_by(&it.operation.request)?,
        };
        self.linearized[candidate / 64] |= 1 << (candidate % 64);
        let key = (self.compressed_set(), next.clone());
        let bytes = 64 + key.0.len() * 8;
        if self.visited.insert(key) {
            self.visited_bytes += bytes;
            return Some(next);
        }
        self.linearized[candidate / 64] &= !(1 << (candidate % 64));
        None
    }

    /// The bitset of linearized operations, with leading all-ones words run-length encoded.
    fn compressed_set(&self) -> Box<[u64]> {
        let full = self.linearized.iter().take_while(|&&word| word == u64::MAX).count();
        let rest = &self.linearized[full..];
        let end = rest.iter().rposition(|&word| word != 0).map_or(0, |last| last + 1);
        std::iter::once(full as u64).chain(rest[..end].iter().copied()).collect()
    }

    /// Removes a call and its return from the list.
    fn lift(&mut self, call: usize) {
        self.unlink(call);
        if let Some(at) = self.returns[self.events[call].candidate] {
            self.unlink(at);
        }
    }

    /// Undoes the latest `lift`.
    fn unlift(&mut self, call: usize) {
        if let Some(at) = self.returns[self.events[call].candidate] {
            self.relink(at);
        }
        self.relink(call);
    }

    fn unlink(&mut self, at: usize) {
        let Event { previous, next, .. } = self.events[at];
        self.events[previous].next = next;
        self.events[next].previous = previous;
    }

    fn relink(&mut self, at: usize) {
        let Event { previous, next, .. } = self.events[at];
        self.events[previous].next = at;
        self.events[next].previous = at;
    }

    fn violation(&self, stuck: Option<usize>) -> Violation {
        let message = "no order explains the results; the longest one found ends before this one";
        let operations: Vec<&Operation> =
            stuck.map(|index| self.candidates[index].operation).into_iter().collect();
        Violation::of(message, &operations)
    }
}
