//! The workload generator: a seeded mix of operations on few keys.
//!
//! Few keys make operations conflict. Every value is unique, so a read identifies the write that it
//! saw.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{
    Action, Batch, Command, Expect, KeyUpdate, Lifetime, Only, Reply, Update, When,
};
use tandem_protocol::placement::key_set;
use tandem_protocol::row::LeaseId;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, KeySet, Revision, Value};

use crate::ClientId;
use crate::clients::ClientMachine;
use crate::clients::collections::FollowUp;
use crate::clients::operations::OperationMode;
use crate::clients::staging::{STAGED_PPM, StagingPlan};
use crate::clients::transactions::HostFaults;
use crate::random::features::{Feature, Features};
use crate::rng::Rng;
use crate::world::{Event, World};

/// The longest TTL of a key, in milliseconds.
pub(super) const TTL_MS_MAX: u64 = 900;

/// What a client does next.
#[derive(Clone, Debug)]
pub enum Operation {
    Command(Command),
    /// A transaction on any keys, which needs a coordinator.
    Transaction(Batch),
    /// A pop of the first of these queues to have an element, which runs in the sidecar.
    BlockingPop(BTreeSet<Key>),
    PollMessages(KeySet),
}

/// The rate and the mix of a client's operations.
#[derive(Clone, Debug)]
pub struct Workload {
    pub keys: Vec<Key>,
    pub key_sets: u16,
    /// The think time between operations.
    pub think_min: Span,
    pub think_max: Span,
    /// The timeout of an operation.
    pub timeout: Span,
    pub outstanding_max: usize,
    /// Operations left to do.
    pub left: u64,
    /// Shares in a million: reads, then scans; the rest are writes of all kinds.
    pub reads_ppm: u64,
    pub scans_ppm: u64,
    /// With `Feature::CrossShard`, the share of batches, and the share of hot keys in them.
    pub batches_ppm: u64,
    pub hot_ppm: u64,
    pub host_faults: HostFaults,
    /// A pinned client times half of its requests for the very end of its server's lease.
    pub targets_lease_end: bool,
    /// The kinds of operations beyond plain reads and writes.
    pub features: Features,
    /// The last revision of each key that this client received, committed or not.
    pub revisions: BTreeMap<Key, Revision>,
    /// The leases that this client has asked for and not abandoned, with their name keys.
    pub leases: Vec<(LeaseId, Key)>,
    pub follow_up: Option<FollowUp>,
    /// The next operation is already scheduled.
    pub is_scheduled: bool,
}

impl Workload {
    /// The next operation; `unique` makes its value unlike any other.
    #[must_use]
    pub fn operation(&self, rng: &mut Rng, unique: u64) -> Command {
        let key = rng.pick(&self.keys).cloned().unwrap_or_default();
        let value = Value::from(unique.to_string().into_bytes());
        let draw = rng.below(1_000_000);
        if draw < self.reads_ppm {
            return Command::Get { key };
        }
        if draw < self.reads_ppm + self.scans_ppm {
            let set = key_set(&key, self.key_sets);
            let prefix = Key::new();
            let (items_max, bytes_max) = (1 + rng.below(8) as u32, 4_096);
            return Command::Scan {
                set,
                prefix,
                after: None,
                items_max,
                bytes_max,
                keys_only: false,
                may_skip: false,
            };
        }
        if self.features.has(Feature::Transactions) && rng.chance(250_000) {
            return self.transaction(rng, &key, unique);
        }
        if self.features.has(Feature::Updates) && rng.chance(300_000) {
            return Command::update(key.clone(), self.update(rng, &key), value);
        }
        let ttl_ms = rng.between(1, TTL_MS_MAX);
        match (rng.below(12), self.revisions.get(&key)) {
            (0, _) => Command::Delete { key },
            (1, _) if rng.chance(250_000) => {
                Command::CasWithTtl { key, expect: Expect::Absent, value, ttl_ms }
            }
            (1, _) => Command::Cas { key, expect: Expect::Absent, value: Some(value) },
            (2, _) => {
                let guess = unique.saturating_sub(rng.below(20));
                let expect = Expect::Value(Value::from(guess.to_string().into_bytes()));
                Command::Cas { key, expect, value: Some(value) }
            }
            (3 | 4, _) => Command::Incr { key, by: unique as i64 },
            (5 | 6, Some(&revision)) => {
                Command::Cas { key, expect: Expect::Revision(revision), value: Some(value) }
            }
            _ if rng.chance(200_000) => Command::PutWithTtl { key, value, ttl_ms },
            _ => Command::Put { key, value },
        }
    }

    pub(super) fn update(&self, rng: &mut Rng, key: &Key) -> Update {
        let only = match (rng.below(8), self.revisions.get(key)) {
            (0, _) => Only::Absent,
            (1, _) => Only::Present,
            (2, Some(&revision)) => Only::Revision(revision),
            (3, Some(&revision)) => Only::AbsentSince(revision),
            _ => Only::Always,
        };
        let ttl = Lifetime::Milliseconds(rng.between(1, TTL_MS_MAX));
        let action = match rng.below(12) {
            0 => Action::Delete,
            1 => Action::Check,
            2 | 3 => Action::Append,
            4 => Action::Overwrite(rng.below(4) as u32),
            5 => Action::SetBit(rng.below(32), rng.chance(500_000)),
            6 => Action::Expire(ttl, When::Always),
            7 => Action::Put(ttl),
            8 => Action::Put(Lifetime::Unchanged),
            9 => Action::Increment(rng.between(1, 1_000_000) as i64),
            _ => Action::Put(Lifetime::Endless),
        };
        Update { only, action }
    }

    /// Updates `key`, and some other keys of its key set.
    fn transaction(&self, rng: &mut Rng, key: &Key, unique: u64) -> Command {
        let set = key_set(key, self.key_sets);
        let mut updates = Vec::new();
        let read =
            rng.chance(200_000).then_some(Update { only: Only::Always, action: Action::Get });
        for other in self.keys.iter().filter(|it| key_set(it, self.key_sets) == set) {
            if other == key || rng.chance(600_000) {
                let operand = Value::from(format!("{unique}{}", updates.len()));
                updates.push(KeyUpdate {
                    key: other.clone(),
                    update: read.clone().unwrap_or_else(|| self.update(rng, other)),
                    operand,
                });
            }
        }
        Command::Transaction { updates }
    }

    fn mode(&self, rng: &mut Rng, operation: &Command) -> OperationMode {
        let has = |feature| self.features.has(feature);
        match (operation, rng.below(4)) {
            (Command::Get { .. }, 0) => OperationMode::Follower(Span::ZERO),
            (Command::Get { .. }, 1) => OperationMode::Follower(Span::from_millis(rng.below(200))),
            (Command::Get { .. }, 2) if has(Feature::ConfirmedReads) => OperationMode::Confirmed,
            (write, 0 | 1)
                if write.is_write()
                    && has(Feature::PrimaryOnly)
                    && !matches!(write, Command::Transaction { .. }) =>
            {
                OperationMode::PrimaryOnly
            }
            _ => OperationMode::Strict,
        }
    }

    /// Remembers the revision in a reply, for a later `cas`, and what the client should do next.
    pub(crate) fn remember(&mut self, operation: &Command, answer: &Reply) {
        self.follow_up = FollowUp::of(operation, answer).or(self.follow_up.take());
        let revision = match *answer {
            Reply::Found { revision, .. } | Reply::Mismatch { found: Some(revision), .. } => {
                revision
            }
            Reply::Written { position, .. } => position.revision(),
            _ => return,
        };
        self.revisions.extend(operation.key().map(|key| (key.clone(), revision)));
    }
}

/// `count` keys for each of `key_sets` key sets, in the order of the sets.
#[must_use]
pub fn keys_for(key_sets: u16, count: usize) -> Vec<Key> {
    (0..key_sets)
        .flat_map(|set| (0..count).map(move |index| (set, index)))
        .map(|(set, index)| key_in(KeySet(set), key_sets, &format!("{set}/{index}")))
        .collect()
}

/// A key that begins with `name` and belongs to `set`.
#[must_use]
pub fn key_in(set: KeySet, key_sets: u16, name: &str) -> Key {
    let mut suffix = 0u32;
    loop {
        let key = Key::from(format!("{name}~{suffix}").into_bytes());
        if key_set(&key, key_sets) == set {
            return key;
        }
        suffix += 1;
    }
}

impl World {
    /// Starts a client's next operation, if its workload allows one.
    pub(crate) fn start_next_operation(&mut self, client: ClientId) {
        let unique = self.next_operation();
        let busy = self.outstanding(client);
        let Some(node) = self.clients.get_mut(&client) else { return };
        let Some(workload) = &mut node.running.workload else { return };
        workload.is_scheduled = false;
        if workload.left == 0 || busy >= workload.outstanding_max {
            return;
        }
        workload.left -= 1;
        let coordinates = matches!(node.running.machine, ClientMachine::Session(_));
        let operation = workload
            .batch_operation(&mut self.rng, unique, coordinates)
            .unwrap_or_else(|| Operation::Command(workload.operation(&mut self.rng, unique)));
        let timeout = workload.timeout;
        // Equal writes in flight could not be told apart.
        let in_flight = || node.running.in_flight.values().map(|it| &it.operation);
        let is_in_flight = |batch: &Batch| {
            in_flight().any(|it| matches!(it, Command::Batch(it) if it.batch == *batch))
                || self.transactions.values().any(|it| it.client == client && it.batch == *batch)
        };
        match operation {
            Operation::BlockingPop(keys) => self.block(keys, timeout),
            Operation::PollMessages(set) => self.poll_messages(set),
            Operation::Transaction(batch) if is_in_flight(&batch) => {}
            Operation::Transaction(batch) => {
                let faults = workload.host_faults;
                if workload.features.has(Feature::Staging)
                    && !batch.is_read_only()
                    && self.rng.chance(STAGED_PPM)
                {
                    let plan = StagingPlan::draw(&mut self.rng);
                    let batch = self.with_bulk_writes(batch);
                    self.transact_staged(client, batch, plan, timeout, faults);
                } else {
                    self.transact(client, batch, timeout, faults);
                }
            }
            Operation::Command(command)
                if command.is_write() && in_flight().any(|it| *it == command) => {}
            Operation::Command(command) => {
                let mode = workload.mode(&mut self.rng, &command);
                self.submit_as(client, command, mode, timeout);
            }
        }
        self.schedule_next_operation(client);
    }

    /// The number of operations and transactions for which a client's application waits.
    fn outstanding(&self, client: ClientId) -> usize {
        let in_flight =
            self.clients.get(&client).into_iter().flat_map(|it| it.running.in_flight.values());
        let transactions =
            self.transactions.values().filter(|it| it.client == client && !it.is_reported);
        in_flight.filter(|it| it.coordinator.is_none()).count() + transactions.count()
    }

    pub(crate) fn schedule_next_operation(&mut self, client: ClientId) {
        let busy = self.outstanding(client);
        let Some(node) = self.clients.get_mut(&client) else { return };
        let Some(workload) = &mut node.running.workload else { return };
        if workload.is_scheduled || workload.left == 0 || busy >= workload.outstanding_max {
            return;
        }
        workload.is_scheduled = true;
        let (least, most) = (workload.think_min, workload.think_max);
        let chance = workload.targets_lease_end && self.rng.chance(500_000);
        let last = if chance { self.lease_end_send_time(client) } else { None };
        let at = last.unwrap_or(self.now() + self.rng.span(least, most));
        self.events.schedule(at, Event::NextOperation { client });
    }

    /// When a pinned client must send a request for it to arrive just before its server's lease
    /// expires, if that is known.
    fn lease_end_send_time(&mut self, client: ClientId) -> Option<Time> {
        let ClientMachine::Pinned(pinned) = &self.clients.get(&client)?.running.machine else {
            return None;
        };
        let node = self.servers.get(&pinned.server())?;
        let replicas = node.running.as_ref()?.worker.replicas().iter();
        let lease = self.settings.timing.lease;
        let end = replicas.filter_map(|it| it.leased_until(lease)).max()?;
        let end = node.host.clock.when(end);
        let ahead = self.delay() + self.rng.span(Span::ZERO, Span::from_micros(500));
        Some(end - ahead).filter(|at| *at > self.now())
    }
}
