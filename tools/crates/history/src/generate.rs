//! Generates linearizable histories, for benchmarking the checkers and for injecting anomalies.
//!
//! Clients run in virtual time against a sequential store. Each operation takes effect between its
//! invocation and its return. An operation of unknown outcome takes effect late, or never.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use tandem_protocol::placement;
use tandem_protocol::types::{Epoch, KeySet, LossEpoch, Op, Position};
use tandem_sim::rng::Rng;

use crate::history::History;
use crate::model::State;
use crate::operation::{Answer, Completion, Expect, Operation, Reply, Request, Text};

/// The settings of a generated history.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub seed: u64,
    pub operations: usize,
    pub keys: usize,
    /// Concurrent clients.
    pub clients: usize,
    pub key_sets: u16,
    /// Share of operations with an unknown outcome, in parts per million.
    pub unknown_ppm: u64,
    /// One read in the second half returns the value from before the last write.
    pub stale_read: bool,
    /// Odd keys store values with a TTL, and are not used as counters.
    pub ttls: bool,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            seed: 1,
            operations: 1_000,
            keys: 10,
            clients: 20,
            key_sets: 16,
            unknown_ppm: 10_000,
            stale_read: false,
            ttls: false,
        }
    }
}

/// Events in virtual time. Ties are broken in declaration order.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
enum Event {
    TakeEffect(usize),
    /// The TTL of the operation's value elapses.
    Expire(usize),
    Return(usize),
    Send {
        client: usize,
    },
}

/// The store and its clients.
struct Generator {
    settings: Settings,
    rng: Rng,
    queue: BinaryHeap<Reverse<(u64, Event)>>,
    operations: Vec<Operation>,
    /// The client of each operation, and its future answer.
    clients: Vec<(usize, Option<Answer>)>,
    process_last: u64,
    processes: Vec<u64>,
    keys: BTreeMap<usize, State>,
    ops: BTreeMap<KeySet, Op>,
    /// The state of each key before its last write.
    previous: BTreeMap<usize, State>,
    value_last: u64,
    injected: bool,
}

/// Generates a history. Even keys are only put and read, with each value put once; odd keys have
/// all kinds of operations.
#[must_use]
pub fn generate(settings: &Settings) -> History {
    let mut generator = Generator {
        settings: *settings,
        rng: Rng::new(settings.seed),
        queue: BinaryHeap::new(),
        operations: Vec::with_capacity(settings.operations),
        clients: Vec::with_capacity(settings.operations),
        process_last: settings.clients as u64,
        processes: (1..=settings.clients as u64).collect(),
        keys: BTreeMap::new(),
        ops: BTreeMap::new(),
        previous: BTreeMap::new(),
        value_last: 0,
        injected: false,
    };
    for client in 0..settings.clients {
        let at = generator.rng.below(100_000);
        generator.queue.push(Reverse((at, Event::Send { client })));
    }
    while let Some(Reverse((now, event))) = generator.queue.pop() {
        match event {
            Event::Send { client } => generator.send(now, client),
            Event::TakeEffect(index) => generator.take_effect(now, index),
            Event::Expire(index) => generator.expire(index),
            Event::Return(index) => generator.complete(now, index),
        }
    }
    let mut operations = generator.operations;
    for (index, operation) in operations.iter_mut().enumerate() {
        operation.line = index + 1;
    }
    History { operations }
}

impl Generator {
    fn send(&mut self, now: u64, client: usize) {
        let index = self.operations.len();
        if index >= self.settings.operations {
            return;
        }
        let key = self.rng.below(self.settings.keys.max(1) as u64) as usize;
        let request = self.request(key);
        let lifetime_ms = self.lifetime_ms(key, &request);
        let unknown = self.rng.chance(self.settings.unknown_ppm);
        let returns = now + self.rng.between(50_000, 500_000);
        let effect = match unknown {
            true => now + self.rng.between(0, 20_000_000),
            false => self.rng.between(now, returns),
        };
        // Half of the operations with an unknown outcome never take effect.
        if !unknown || self.rng.chance(500_000) {
            self.queue.push(Reverse((effect, Event::TakeEffect(index))));
        }
        if unknown {
            // A new client replaces this one.
            let at = now + self.rng.between(50_000, 500_000);
            self.queue.push(Reverse((at, Event::Send { client })));
        } else {
            self.queue.push(Reverse((returns, Event::Return(index))));
        }
        self.operations.push(Operation {
            line: 0,
            process: self.processes[client],
            key: name(key),
            request,
            lifetime_ms,
            invoke_ns: now,
            completion: Completion::Unknown,
        });
        self.clients.push((client, None));
        if unknown {
            self.process_last += 1;
            self.processes[client] = self.process_last;
        }
    }

    fn request(&mut self, key: usize) -> Request {
        let kind = self.rng.below(if key.is_multiple_of(2) { 2 } else { 6 });
        match kind {
            0 => Request::Get,
            1 => Request::Put { value: self.value(key) },
            2 => Request::Delete,
            3 | 4 if !self.settings.ttls => Request::Incr { by: self.rng.between(1, 5) as i64 },
            _ => {
                let state = self.keys.get(&key).cloned().unwrap_or_default();
                let expect = match (self.rng.below(4), state.value, state.revision) {
                    (0, Some(_), Some(revision)) => Expect::Revision(revision),
                    (1 | 2, Some(value), _) => Expect::Value(value),
                    _ => Expect::Absent,
                };
                let value = self.rng.chance(800_000).then(|| self.value(key));
                Request::Cas { expect, value }
            }
        }
    }

    fn lifetime_ms(&mut self, key: usize, request: &Request) -> Option<u64> {
        let stores = match request {
            Request::Put { .. } | Request::Cas { value: Some(_), .. } => true,
            Request::Get
            | Request::Delete
            | Request::Cas { value: None, .. }
            | Request::Incr { .. } => false,
        };
        let expires = self.settings.ttls && stores && !key.is_multiple_of(2);
        (expires && self.rng.chance(700_000)).then(|| self.rng.between(3, 10))
    }

    /// Deletes the value that an operation stored, unless it was overwritten.
    fn expire(&mut self, index: usize) {
        let Operation { key, request, .. } = &self.operations[index];
        let (number, key) = (number(key), key.clone());
        let value = match request {
            Request::Put { value } => Some(value),
            Request::Cas { value, .. } => value.as_ref(),
            Request::Get | Request::Delete | Request::Incr { .. } => None,
        };
        let holds = |it: &State| it.value.is_some() && it.value.as_ref() == value;
        if self.keys.get(&number).is_some_and(holds) {
            let set = placement::key_set(key.as_bytes(), self.settings.key_sets);
            let op = self.ops.entry(set).or_insert(Op(0));
            *op = op.next();
            self.keys.insert(number, State::default());
        }
    }

    /// A new value; a number if the key is used as a counter too.
    fn value(&mut self, key: usize) -> Text {
        self.value_last += 1;
        match key.is_multiple_of(2) {
            true => Text::from(format!("v{}", self.value_last)),
            false => Text::from((self.value_last * 1_000_000).to_string()),
        }
    }

    fn take_effect(&mut self, now: u64, index: usize) {
        let Operation { key, request, .. } = &self.operations[index];
        let number = number(key);
        let set = placement::key_set(key.as_bytes(), self.settings.key_sets);
        let state = self.keys.get(&number).cloned().unwrap_or_default();
        let op = self.ops.entry(set).or_insert(Op(0));
        let changed = state.changed_by(request);
        let reply = match (request, &changed) {
            (Request::Get, _) => Reply::Value(state.value.clone()),
            (Request::Put { .. }, _) => Reply::Stored,
            (Request::Delete, _) => Reply::Existed(changed.is_some()),
            (Request::Cas { .. }, _) => Reply::Swapped(changed.is_some()),
            (Request::Incr { .. }, changed) => Reply::Number(
                changed.as_ref().and_then(|it| it.value.as_ref()?.parse::<i64>().ok()),
            ),
        };
        if changed.is_some() {
            *op = op.next();
        }
        let position = Position { loss_epoch: LossEpoch(0), epoch: Epoch(1), op: *op };
        let mut answer = Answer { reply, revision: state.revision, position: Some(position) };
        if let Some(changed) = changed {
            if let Some(lifetime_ms) = self.operations[index].lifetime_ms {
                let end = now + lifetime_ms * 1_000_000 + self.rng.below(1_000_000);
                self.queue.push(Reverse((end, Event::Expire(index))));
            }
            let revision = Some(position.revision());
            answer.revision = revision;
            let exists = changed.value.is_some();
            let next = State { value: changed.value, revision: revision.filter(|_| exists) };
            self.previous.insert(number, state);
            self.keys.insert(number, next);
        } else if matches!(answer.reply, Reply::Existed(_) | Reply::Number(_)) {
            answer.revision = None;
        }
        self.inject_stale_read(index, number, &mut answer);
        self.clients[index].1 = Some(answer);
    }

    /// Injects one stale read into the second half, on a register key: the read returns the value
    /// that preceded the last completed write.
    fn inject_stale_read(&mut self, index: usize, key: usize, answer: &mut Answer) {
        let late = index > self.settings.operations / 2 && self.settings.stale_read;
        let due = late && !self.injected && key.is_multiple_of(2);
        let Some(previous) = self.previous.get(&key).filter(|_| due) else { return };
        let (key, sent) = (&self.operations[index].key, self.operations[index].invoke_ns);
        let writer = |revision| {
            let wrote = |it: &Answer| it.has_effect() && it.revision == revision;
            self.operations.iter().find(|it| it.key == *key && it.answer().is_some_and(wrote))
        };
        let Some(last) = writer(answer.revision) else { return };
        // The older value must have been overwritten in every possible linearization.
        let is_overwritten = match &previous.value {
            None => true,
            Some(_) => writer(previous.revision)
                .and_then(Operation::return_ns)
                .is_some_and(|ended| ended < last.invoke_ns),
        };
        let is_read = matches!(answer.reply, Reply::Value(_));
        if is_read && is_overwritten && last.return_ns().is_some_and(|ended| ended < sent) {
            self.injected = true;
            answer.reply = Reply::Value(previous.value.clone());
            answer.revision = previous.revision;
        }
    }

    fn complete(&mut self, now: u64, index: usize) {
        let (client, answer) = &mut self.clients[index];
        let client = *client;
        let answer = answer.take().expect("an operation takes effect before it returns");
        self.operations[index].completion = Completion::Ok { return_ns: now, answer };
        let at = now + self.rng.between(1_000, 200_000);
        self.queue.push(Reverse((at, Event::Send { client })));
    }
}

fn name(key: usize) -> Text {
    Text::from(format!("k{key}"))
}

/// The inverse of `name`.
fn number(key: &Text) -> usize {
    key.trim_start_matches('k').parse().expect("keys are named by their numbers")
}
