//! Goal: the pipeline scheduler keeps the order and the isolation of connections (rule 44).
//! Method: random runs against a model of the cluster.
//!
//! Every step has a unique key, which names its command. The model completes batches in any order
//! and after any delay. It refuses forbidden keys, and fails batches on an unavailable key set,
//! with or without effect. Groups also fail at random, as they do after a conflict. In every
//! other run, each connection uses only some key sets.

use std::collections::BTreeMap;

use tandem_protocol::Machine;
use tandem_protocol::message::{Action, Batch, KeyMetadata, Only, Step, StepResult, Update};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, KeySet, Value};
use tandem_session::pipeline::{
    BatchFailure, BatchId, BatchOwner, CommandOutcome, ConnectionId, OrderedPipeline,
    PipelineScheduler, RecentKeySets, SchedulerEffect, SchedulerInput,
};
use tandem_sim::rng::Rng;

const SEEDS: u64 = 300;
const CONNECTIONS: u64 = 5;
const PIPELINES: usize = 40;
const PARTITIONER: Partitioner = Partitioner { count: 4, by_tag: false };

/// Large enough that some pipelines return before their end.
static LARGE_VALUE: [u8; 400_000] = [0; 400_000];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ModelError {
    Forbidden,
    TimedOut,
    Unknown,
}

struct ModelCommand {
    connection: ConnectionId,
    steps: Vec<Step>,
    is_forbidden: bool,
    /// The latest batch that had the command.
    batch: Option<BatchId>,
    is_applied: bool,
    /// The command is a write that the client has been told had no effect.
    is_reported_undone: bool,
}

impl ModelCommand {
    fn is_write(&self) -> bool {
        self.steps.iter().any(Step::is_write)
    }
}

/// What a connection knows about its current pipeline.
struct ModelConnection {
    /// The commands without an outcome.
    commands: std::ops::Range<usize>,
    /// The first write that has timed out or has an unknown outcome.
    failed_write: Option<usize>,
}

struct PipelineModel {
    rng: Rng,
    now: Time,
    scheduler: PipelineScheduler<ModelError>,
    /// In the order in which they were sent.
    commands: Vec<ModelCommand>,
    by_key: BTreeMap<Key, usize>,
    connections: BTreeMap<ConnectionId, ModelConnection>,
    /// The latest command of each connection that has taken effect.
    applied: BTreeMap<ConnectionId, usize>,
    running: Vec<(BatchId, Batch, BatchOwner)>,
    unavailable: Option<KeySet>,
    /// A bit for each key set that a connection uses.
    used_sets: Vec<u64>,
    recent_sets: BTreeMap<ConnectionId, RecentKeySets>,
    shared_commits: u64,
}

/// Commands take effect once, whole and in order, their outcomes are true, none runs after a failed
/// write, and none fails or stays locked because of another connection.
#[test]
fn random_pipelines_keep_their_order() {
    let mut shared_commits = 0;
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut model = PipelineModel::new(seed);
        model.run();
        shared_commits += model.shared_commits;
    }
    assert!(shared_commits > SEEDS, "connections hardly ever share a commit");
}

impl PipelineModel {
    fn new(seed: u64) -> PipelineModel {
        let (mut rng, all) = (Rng::new(seed), (1 << PARTITIONER.count) - 1);
        let used = |_| if seed.is_multiple_of(2) { all } else { rng.between(1, all) };
        PipelineModel {
            used_sets: (0..CONNECTIONS).map(used).collect(),
            recent_sets: BTreeMap::new(),
            rng,
            now: Time(0),
            scheduler: PipelineScheduler::new(seed),
            commands: Vec::new(),
            by_key: BTreeMap::new(),
            connections: BTreeMap::new(),
            applied: BTreeMap::new(),
            running: Vec::new(),
            unavailable: None,
            shared_commits: 0,
        }
    }

    fn run(&mut self) {
        let mut pipelines = 0;
        while pipelines < PIPELINES || !self.connections.is_empty() {
            assert!(
                self.connections.is_empty()
                    || !self.running.is_empty()
                    || self.scheduler.deadline().is_some(),
                "a pipeline waits forever",
            );
            let delay = if self.rng.below(100) == 0 { 1_000 } else { self.rng.below(20) };
            self.now += Span::from_millis(delay);
            let connection = ConnectionId(self.rng.below(CONNECTIONS));
            match self.rng.weighted(&[40, 40, 20, 1]) {
                0 if pipelines < PIPELINES && !self.connections.contains_key(&connection) => {
                    pipelines += 1;
                    self.send_pipeline(connection);
                }
                1 if !self.running.is_empty() => self.complete_batch(),
                2 if self.scheduler.deadline().is_some_and(|it| it <= self.now) => {
                    self.feed(SchedulerInput::Tick);
                }
                3 => {
                    let set = KeySet(self.rng.below(3 * u64::from(PARTITIONER.count)) as u16);
                    self.unavailable = (set.0 < PARTITIONER.count).then_some(set);
                }
                _ => {}
            }
        }
    }

    fn send_pipeline(&mut self, connection: ConnectionId) {
        let (first, writes_in_4) = (self.commands.len(), self.rng.below(5));
        let recent_sets = self.recent_sets.remove(&connection).unwrap_or_default();
        let mut pipeline = OrderedPipeline::new(PARTITIONER, 0).with_recent_sets(recent_sets);
        for index in first..=first + self.rng.below(10) as usize {
            let mut steps = Vec::new();
            for step in 0..=self.rng.weighted(&[8, 1, 1]) {
                let key = (self.rng.below(100)..)
                    .map(|salt| Key::from(format!("{index}/{step}/{salt}")))
                    .find(|key| self.uses(connection, PARTITIONER.key_set(key)))
                    .expect("a connection uses a key set");
                self.by_key.insert(key.clone(), index);
                let delete = Update { only: Only::Always, action: Action::Delete };
                steps.push(match self.rng.below(4) < writes_in_4 {
                    true => Step::update(key, delete, Value::new()),
                    false => Step::get(key),
                });
            }
            pipeline.push(steps.iter().cloned());
            self.commands.push(ModelCommand {
                connection,
                steps,
                is_forbidden: self.rng.below(60) == 0,
                batch: None,
                is_applied: false,
                is_reported_undone: false,
            });
        }
        let state = ModelConnection { commands: first..self.commands.len(), failed_write: None };
        self.connections.insert(connection, state);
        self.feed(SchedulerInput::Submit { connection, pipeline })
    }

    fn uses(&self, connection: ConnectionId, set: KeySet) -> bool {
        self.used_sets[connection.0 as usize] >> set.0 & 1 == 1
    }

    fn feed(&mut self, input: SchedulerInput<ModelError>) {
        let mut effects = Vec::new();
        self.scheduler.handle(self.now, input, &mut effects);
        for effect in effects {
            match effect {
                SchedulerEffect::Execute { id, batch, owner } => {
                    for index in self.commands_of(&batch) {
                        self.commands[index].batch = Some(id);
                    }
                    self.running.push((id, batch, owner));
                }
                SchedulerEffect::Return { connection, pipeline } => {
                    self.on_returned(connection, pipeline);
                }
            }
        }
    }

    /// The commands of a batch, which must be whole.
    fn commands_of(&self, batch: &Batch) -> Vec<usize> {
        let mut commands: Vec<usize> = batch.steps.iter().map(|it| self.by_key[&it.key]).collect();
        commands.dedup();
        let whole = commands.iter().flat_map(|&index| &self.commands[index].steps);
        assert!(whole.eq(&batch.steps), "a batch has only a part of a command");
        commands
    }

    fn complete_batch(&mut self) {
        let index = self.rng.below(self.running.len() as u64) as usize;
        let (id, batch, owner) = self.running.swap_remove(index);
        let commands = self.commands_of(&batch);
        let is_unavailable =
            batch.keys().any(|it| Some(PARTITIONER.key_set(it)) == self.unavailable);
        // Only a commit can have an unknown outcome, which leaves the batch's keys locked.
        let record_set = batch.keys().map(|it| PARTITIONER.key_set(it)).max();
        let may_be_unknown = record_set == self.unavailable && !batch.is_read_only();
        let has_conflict = matches!(owner, BatchOwner::Group { .. }) && self.rng.below(10) == 0;
        let result = if commands.iter().any(|&it| self.commands[it].is_forbidden) {
            Err(BatchFailure::Refused(ModelError::Forbidden))
        } else if may_be_unknown && self.rng.below(2) == 0 {
            if self.rng.below(2) == 0 {
                self.apply(&commands, false);
            }
            let uses = |&it: &usize| {
                record_set.is_some_and(|set| self.uses(self.commands[it].connection, set))
            };
            assert!(commands.iter().all(uses), "a client of healthy key sets waits for an outage");
            Err(BatchFailure::Unknown(ModelError::Unknown))
        } else if is_unavailable || has_conflict {
            // Only a group may fail without a fault of its own commands.
            let error = if has_conflict { ModelError::Forbidden } else { ModelError::TimedOut };
            Err(BatchFailure::Unavailable(error))
        } else {
            self.apply(&commands, true);
            Ok(batch.steps.iter().map(|it| result_of(&it.key, self.by_key[&it.key])).collect())
        };
        self.feed(SchedulerInput::Executed { id, result })
    }

    /// Without a reply, reads have no effect.
    fn apply(&mut self, commands: &[usize], replies: bool) {
        let first = self.commands[commands[0]].connection;
        self.shared_commits +=
            u64::from(commands.iter().any(|&it| self.commands[it].connection != first));
        for &index in commands {
            let command = &mut self.commands[index];
            if replies || command.is_write() {
                let previous = self.applied.insert(command.connection, index);
                assert!(
                    previous < Some(index),
                    "a command takes effect twice, or after a later one",
                );
                assert!(!command.is_reported_undone, "a write takes effect after it has failed");
                command.is_applied = true;
            }
        }
    }

    fn on_returned(&mut self, connection: ConnectionId, mut pipeline: OrderedPipeline<ModelError>) {
        let state = self.connections.get_mut(&connection).expect("a pipeline is returned twice");
        while let Some(outcome) = pipeline.next_outcome() {
            let index = state.commands.next().expect("a pipeline has too many outcomes");
            let command = &self.commands[index];
            if let Some(failed) = state.failed_write {
                let was_together = command.batch == self.commands[failed].batch;
                let has_failed = matches!(
                    outcome,
                    CommandOutcome::Cancelled | CommandOutcome::Failed(ModelError::Unknown)
                );
                assert!(
                    has_failed && (was_together || !command.is_applied),
                    "a command runs after a failed write",
                );
            }
            match outcome {
                CommandOutcome::Done => {
                    let is_own =
                        |it: &Step| pipeline.next_result() == Some(result_of(&it.key, index));
                    assert!(
                        command.is_applied && command.steps.iter().all(is_own),
                        "a command gets the wrong results",
                    );
                }
                CommandOutcome::Failed(ModelError::Unknown) => {}
                CommandOutcome::Failed(ModelError::Forbidden) if !command.is_forbidden => {
                    panic!("a command fails because of another one");
                }
                CommandOutcome::Failed(_) | CommandOutcome::Cancelled => {
                    assert!(!command.is_applied, "a command is reported as not applied");
                    self.commands[index].is_reported_undone = true;
                }
            }
            let is_final = matches!(
                outcome,
                CommandOutcome::Done | CommandOutcome::Failed(ModelError::Forbidden)
            );
            if !is_final && self.commands[index].is_write() {
                state.failed_write.get_or_insert(index);
            }
        }
        if !state.commands.is_empty() {
            return self.feed(SchedulerInput::Submit { connection, pipeline });
        }
        let cancels_later = pipeline.cancellation().cancels(None, false);
        assert!(
            state.failed_write.is_none() || cancels_later,
            "the backlog runs after a failed write",
        );
        self.connections.remove(&connection);
        self.recent_sets.insert(connection, pipeline.into_recent_sets());
    }
}

/// A result that identifies the step.
fn result_of(key: &Key, command: usize) -> StepResult {
    let value = Value::from_static(
        &LARGE_VALUE[..if command.is_multiple_of(3) { LARGE_VALUE.len() } else { 0 }],
    );
    let ttl_ms = key.iter().fold(0u64, |hash, &it| hash.wrapping_mul(31).wrapping_add(it.into()));
    StepResult::Found(
        value,
        KeyMetadata {
            revision: None,
            kind: Default::default(),
            length: 0,
            bytes: 0,
            ttl_ms: Some(ttl_ms),
            lease: None,
        },
    )
}
