//! Cuts the pipelines of all connections into transactions.
//!
//! Invariant: a pipeline is with its connection, waiting for a batch, or in exactly one batch.
//! Order follows from that alone. Everything else here concerns speed and fault isolation.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tandem_protocol::Machine;
use tandem_protocol::merged::mark_merged;
use tandem_protocol::message::{Batch, StepResult};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time, backoff};
use tandem_protocol::types::{Key, KeySet};

use super::commands::{BatchFailure, Extent, OrderedPipeline, fits_in_group};
use super::group_size::GroupSizeLimit;
use super::health::SuspectSets;
use super::key_queues::KeyQueues;

/// The **patience** is how long a group may delay other connections. It is a multiple of the
/// smoothed latency of writes, so that groups also succeed on slow disks and networks.
const PATIENCE_LATENCIES: u64 = 4;
const PATIENCE_MIN: Span = Span::from_millis(250);
const PATIENCE_MAX: Span = Span::from_millis(2_000);

/// The range of the exponential backoff for which grouping is suspended after a failure.
const SUSPENSION_MIN: Span = Span::from_millis(100);
const SUSPENSION_MAX: Span = Span(SUSPENSION_MIN.0 << SUSPENSION_DOUBLINGS_MAX);
const SUSPENSION_DOUBLINGS_MAX: u32 = 5;

/// Identifies a connection, which has at most one pipeline in the scheduler.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct ConnectionId(pub u64);

/// Batches are numbered in the order in which they start.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd)]
pub struct BatchId(u64);

/// Whose commands a batch has.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BatchOwner {
    Connection(ConnectionId),
    /// Several connections that write the same key.
    SameKey,
    /// Any number of connections. The driver aborts the transaction if it has not sent the commit
    /// within `patience`.
    Group {
        patience: Span,
    },
}

#[derive(Debug)]
pub enum SchedulerInput<E> {
    Submit {
        connection: ConnectionId,
        pipeline: OrderedPipeline<E>,
    },
    Executed {
        id: BatchId,
        result: Result<Vec<StepResult>, BatchFailure<E>>,
    },
    /// Only a tick starts a group, so the driver should first submit all pipelines that it has.
    Tick,
}

#[derive(Debug)]
pub enum SchedulerEffect<E> {
    /// Run the batch as a transaction, and report `Executed`.
    Execute { id: BatchId, batch: Batch, owner: BatchOwner },
    /// The pipeline has outcomes for all commands, or for as many as it should buffer.
    Return { connection: ConnectionId, pipeline: OrderedPipeline<E> },
}

/// A pipeline, and the number of its commands that are in a batch or wait for a group.
#[derive(Debug)]
struct BatchMember<E> {
    connection: ConnectionId,
    pipeline: OrderedPipeline<E>,
    commands: usize,
    extent: Extent,
}

impl<E: Clone> BatchMember<E> {
    /// The next batch of sequential execution.
    fn next_run(connection: ConnectionId, pipeline: OrderedPipeline<E>) -> BatchMember<E> {
        let commands = pipeline.next_run();
        BatchMember { connection, extent: pipeline.extent(commands), pipeline, commands }
    }

    /// Whether the member may share a commit in the key set `record`.
    fn may_depend_on(&self, record: KeySet) -> bool {
        self.extent.highest == record
            || self.pipeline.has_used(record)
            || planted(Mutant::GroupSharesRecordSet)
    }

    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.pipeline.steps().take(self.extent.steps).map(|it| &it.key)
    }
}

#[derive(Debug)]
struct RunningBatch<E> {
    owner: BatchOwner,
    members: Vec<BatchMember<E>>,
    extent: Extent,
    /// The batch starts with so many steps that belong to no command (rule 24).
    marks: usize,
    started_at: Time,
    /// The key whose queue waits for this batch.
    queue: Option<Key>,
}

/// For each step of a batch, the number of its command.
fn command_numbers<E: Clone>(members: &[BatchMember<E>]) -> impl Iterator<Item = u32> {
    let counts = members.iter().flat_map(|it| it.pipeline.step_counts(it.commands));
    (0..).zip(counts).flat_map(|(number, steps)| std::iter::repeat_n(number, steps))
}

/// Splits pipelines into groups whose members all use the group's record key set, which is its
/// highest. Reads need no record. The group with the oldest pipeline comes first.
fn split_by_record_set<E: Clone>(members: Vec<BatchMember<E>>) -> Vec<Vec<BatchMember<E>>> {
    let (mut rest, mut groups) = (Vec::from_iter(members.into_iter().enumerate()), Vec::new());
    while let Some(all) = rest.iter().map(|(_, member)| member.extent).reduce(Extent::union) {
        let joining =
            rest.extract_if(.., |(_, member)| !all.is_write || member.may_depend_on(all.highest));
        let (ranks, group): (Vec<usize>, Vec<_>) = joining.unzip();
        groups.push((ranks[0], group));
    }
    groups.sort_by_key(|(oldest, _)| *oldest);
    groups.into_iter().map(|(_, group)| group).collect()
}

/// The scheduler of one sidecar. `E` is the type of its errors.
#[derive(Debug)]
pub struct PipelineScheduler<E> {
    waiting: VecDeque<BatchMember<E>>,
    key_queues: KeyQueues<BatchMember<E>>,
    running: BTreeMap<BatchId, RunningBatch<E>>,
    next_id: BatchId,
    /// The running batches before this one are overdue.
    first_on_time: BatchId,
    /// The groups that the next ones wait for. They have no key in common, so they do not conflict.
    /// Their size and the backoff adapt as if they were one group.
    groups: BTreeSet<BatchId>,
    /// The steps with which `groups` have started.
    group_steps: usize,
    group_size: GroupSizeLimit,
    suspects: SuspectSets,
    suspended_until: Time,
    /// The number of recent failures of groups. Each success takes one away.
    failures: u32,
    jitter: u64,
    /// An exponentially weighted moving average.
    write_latency: Span,
}

impl<E: Clone> Machine for PipelineScheduler<E> {
    type Input = SchedulerInput<E>;
    type Effect = SchedulerEffect<E>;

    fn handle(&mut self, now: Time, input: Self::Input, effects: &mut Vec<Self::Effect>) {
        match input {
            SchedulerInput::Submit { connection, pipeline } => {
                self.schedule(now, connection, pipeline, effects);
            }
            SchedulerInput::Executed { id, result } => self.on_executed(now, id, result, effects),
            SchedulerInput::Tick => {
                self.note_overdue(now, effects);
                self.start_groups(now, effects);
            }
        }
    }

    fn deadline(&self) -> Option<Time> {
        if self.groups.is_empty() && !self.waiting.is_empty() {
            return Some(Time(0));
        }
        let oldest = self.running.range(self.first_on_time..).next();
        oldest.map(|(_, batch)| batch.started_at + self.patience())
    }
}

impl<E: Clone> PipelineScheduler<E> {
    /// `seed` makes the backoff differ between sidecars.
    #[must_use]
    pub fn new(seed: u64) -> PipelineScheduler<E> {
        PipelineScheduler {
            waiting: VecDeque::new(),
            key_queues: KeyQueues::new(),
            running: BTreeMap::new(),
            next_id: BatchId::default(),
            first_on_time: BatchId::default(),
            groups: BTreeSet::new(),
            group_steps: 0,
            group_size: GroupSizeLimit::new(),
            suspects: SuspectSets::default(),
            suspended_until: Time(0),
            failures: 0,
            jitter: seed,
            write_latency: Span(0),
        }
    }

    /// The connections whose commands a running batch has.
    pub fn members(&self, id: BatchId) -> impl Iterator<Item = ConnectionId> {
        self.running[&id].members.iter().map(|it| it.connection)
    }

    /// Decides how a pipeline continues.
    fn schedule(
        &mut self,
        now: Time,
        connection: ConnectionId,
        mut pipeline: OrderedPipeline<E>,
        effects: &mut Vec<SchedulerEffect<E>>,
    ) {
        if !pipeline.advance() {
            return effects.push(SchedulerEffect::Return { connection, pipeline });
        }
        if now >= self.suspended_until && pipeline.wants_group() {
            let commands = pipeline.commands_within(self.group_size.steps());
            let extent = pipeline.extent(commands);
            if fits_in_group(extent.steps, extent.bytes)
                && !self.suspects.contains_any(pipeline.sets(), extent.is_write)
            {
                return self.waiting.push_back(BatchMember {
                    connection,
                    pipeline,
                    commands,
                    extent,
                });
            }
        }
        let member = BatchMember::next_run(connection, pipeline);
        let is_suspect = self.suspects.contains_any([member.extent.highest].into_iter(), true);
        let key = member.pipeline.shared_key(member.extent).filter(|_| !is_suspect).cloned();
        let Some(key) = key else {
            return self.start_run(now, connection, member.pipeline, effects);
        };
        let first = self.key_queues.join(&key, member.extent, member);
        self.start_on_key(now, key, Vec::from_iter(first), effects);
    }

    /// Starts a batch for which later writes of `key` wait, unless there are no members.
    fn start_on_key(
        &mut self,
        now: Time,
        key: Key,
        members: Vec<BatchMember<E>>,
        effects: &mut Vec<SchedulerEffect<E>>,
    ) {
        let owner = match &members[..] {
            [] => return,
            [only] => BatchOwner::Connection(only.connection),
            _ => BatchOwner::SameKey,
        };
        let id = self.start(now, owner, members, effects);
        self.running.get_mut(&id).expect("it has just started").queue = Some(key);
    }

    /// Runs the writes that wait for a slow or failed batch on their own, each with its timeout.
    fn release_queue(&mut self, now: Time, key: &Key, effects: &mut Vec<SchedulerEffect<E>>) {
        for member in self.key_queues.close(key) {
            self.start_run(now, member.connection, member.pipeline, effects);
        }
    }

    /// Starts the next batch of sequential execution.
    fn start_run(
        &mut self,
        now: Time,
        connection: ConnectionId,
        pipeline: OrderedPipeline<E>,
        effects: &mut Vec<SchedulerEffect<E>>,
    ) {
        let member = BatchMember::next_run(connection, pipeline);
        self.start(now, BatchOwner::Connection(connection), vec![member], effects);
    }

    /// Starts a group for each record key set that the oldest pipelines need. A group that has a
    /// key in common with an older one keeps waiting.
    fn start_groups(&mut self, now: Time, effects: &mut Vec<SchedulerEffect<E>>) {
        if !self.groups.is_empty() {
            return;
        }
        let groups = split_by_record_set(self.take_waiting(now, effects));
        let (has_several, mut used, mut deferred) = (groups.len() > 1, BTreeSet::new(), Vec::new());
        self.group_steps = 0;
        for members in groups {
            if has_several {
                let keys = || members.iter().flat_map(BatchMember::keys);
                if keys().any(|key| used.contains(key)) {
                    deferred.extend(members);
                    continue;
                }
                used.extend(keys().cloned());
            }
            self.group_steps += members.iter().map(|it| it.extent.steps).sum::<usize>();
            let owner = BatchOwner::Group { patience: self.patience() };
            let id = self.start(now, owner, members, effects);
            self.groups.insert(id);
        }
        deferred.into_iter().rev().for_each(|member| self.waiting.push_front(member));
    }

    /// Takes the waiting pipelines, oldest first, as far as they fit in one group.
    fn take_waiting(
        &mut self,
        now: Time,
        effects: &mut Vec<SchedulerEffect<E>>,
    ) -> Vec<BatchMember<E>> {
        let is_write = self.waiting.iter().any(|it| it.extent.is_write);
        let (mut members, mut steps, mut bytes) = (Vec::new(), 0, 0);
        while let Some(next) = self.waiting.pop_front() {
            if now < self.suspended_until
                || self.suspects.contains_any(next.pipeline.sets(), is_write)
            {
                self.start_run(now, next.connection, next.pipeline, effects);
                continue;
            }
            (steps, bytes) = (steps + next.extent.steps, bytes + next.extent.bytes);
            if !fits_in_group(steps, bytes)
                || steps > self.group_size.steps() && !members.is_empty()
            {
                self.waiting.push_front(next);
                break;
            }
            members.push(next);
        }
        members
    }

    fn start(
        &mut self,
        now: Time,
        owner: BatchOwner,
        members: Vec<BatchMember<E>>,
        effects: &mut Vec<SchedulerEffect<E>>,
    ) -> BatchId {
        let extent = members.iter().map(|it| it.extent).reduce(Extent::union);
        let extent = extent.expect("a batch has a member");
        let mut steps = Vec::with_capacity(extent.steps);
        for member in &members {
            steps.extend(member.pipeline.steps().take(member.extent.steps).cloned());
        }
        let marks =
            if extent.is_write { mark_merged(&mut steps, command_numbers(&members)) } else { 0 };
        let id = self.next_id;
        self.next_id.0 += 1;
        self.running.insert(
            id,
            RunningBatch { owner, members, extent, marks, started_at: now, queue: None },
        );
        let batch = Batch { conditions: Vec::new(), steps };
        effects.push(SchedulerEffect::Execute { id, batch, owner });
        id
    }

    fn on_executed(
        &mut self,
        now: Time,
        id: BatchId,
        result: Result<Vec<StepResult>, BatchFailure<E>>,
        effects: &mut Vec<SchedulerEffect<E>>,
    ) {
        let batch = self.running.remove(&id).expect("a batch is executed once");
        let is_current_group = self.groups.remove(&id);
        match batch.queue {
            Some(key) if matches!(result, Ok(_) | Err(BatchFailure::Refused(_))) => {
                let members = self.key_queues.next_batch(&key);
                self.start_on_key(now, key, members, effects);
            }
            Some(key) => self.release_queue(now, &key, effects),
            None => {}
        }
        match result {
            Ok(results) => {
                assert_eq!(
                    results.len(),
                    batch.marks + batch.extent.steps,
                    "every step has a result"
                );
                self.suspects.clear(batch.extent);
                let latency = now.since(batch.started_at);
                let is_last_group = is_current_group && self.groups.is_empty();
                if is_last_group && 2 * latency.0 <= self.patience().0 {
                    self.group_size.on_fast_group();
                }
                if batch.extent.is_write {
                    self.note_write_latency(latency);
                }
                self.failures = self.failures.saturating_sub(u32::from(is_last_group));
                let mut results = results.into_iter().skip(batch.marks);
                for BatchMember { connection, mut pipeline, commands, .. } in batch.members {
                    pipeline.complete(commands, &mut results);
                    self.schedule(now, connection, pipeline, effects);
                }
            }
            Err(failure) => {
                if !matches!(failure, BatchFailure::Refused(_)) {
                    self.suspects.suspect(batch.extent);
                    if is_current_group {
                        self.on_slow_group(now);
                    }
                }
                for member in batch.members {
                    self.on_failed(now, batch.owner, member, &failure, effects);
                }
            }
        }
    }

    fn on_failed(
        &mut self,
        now: Time,
        owner: BatchOwner,
        member: BatchMember<E>,
        failure: &BatchFailure<E>,
        effects: &mut Vec<SchedulerEffect<E>>,
    ) {
        let BatchMember { connection, mut pipeline, commands, extent } = member;
        let is_final = match owner {
            BatchOwner::Connection(_) => true,
            BatchOwner::SameKey => !matches!(failure, BatchFailure::Refused(_)),
            BatchOwner::Group { .. } => {
                matches!(failure, BatchFailure::Unknown(_)) && extent.is_write
            }
        };
        if is_final {
            pipeline.fail(commands, failure);
            return self.schedule(now, connection, pipeline, effects);
        }
        // The cause may be another connection's command, so only a batch of its own can fail a
        // pipeline. A refusal would be repeated in the next group.
        if matches!(failure, BatchFailure::Refused(_)) {
            pipeline.isolate();
        }
        if planted(Mutant::PipelineUnordered) {
            pipeline.postpone_next_command();
        }
        self.start_run(now, connection, pipeline, effects);
    }

    /// Suspects the key sets of slow batches, and stops waiting for them.
    fn note_overdue(&mut self, now: Time, effects: &mut Vec<SchedulerEffect<E>>) {
        let patience = self.patience();
        while let Some((&id, batch)) = self.running.range_mut(self.first_on_time..).next()
            && batch.started_at + patience <= now
        {
            let (extent, queue) = (batch.extent, batch.queue.take());
            self.first_on_time = BatchId(id.0 + 1);
            self.suspects.suspect(extent);
            if self.groups.remove(&id) {
                self.on_slow_group(now);
            }
            if let Some(key) = queue {
                self.release_queue(now, &key, effects);
            }
        }
    }

    fn on_slow_group(&mut self, now: Time) {
        self.groups.clear();
        self.group_size.on_slow_group(self.group_steps);
        self.suspend(now);
    }

    /// Large groups of different sidecars can conflict every time, so retrying does not help.
    fn suspend(&mut self, now: Time) {
        let delay = backoff(&mut self.jitter, SUSPENSION_MIN, SUSPENSION_MAX, self.failures);
        self.suspended_until = now + delay;
        self.failures = SUSPENSION_DOUBLINGS_MAX.min(self.failures + 1);
    }

    fn patience(&self) -> Span {
        Span(self.write_latency.0 * PATIENCE_LATENCIES).clamp(PATIENCE_MIN, PATIENCE_MAX)
    }

    /// The cap keeps a single stall, such as a failover, from dominating the average.
    fn note_write_latency(&mut self, latency: Span) {
        self.write_latency = Span((7 * self.write_latency.0 + latency.min(self.patience()).0) / 8);
    }
}
