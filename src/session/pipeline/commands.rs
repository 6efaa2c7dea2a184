//! One connection's pipeline: the commands that have not run, and the outcomes of the others.

use std::collections::VecDeque;

use tandem_protocol::message::{Step, StepResult};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::types::{Key, KeySet};

use super::{Cancellation, RecentKeySets};

/// The size limits of a group. Even in one key set, such a group is within the limits of a batch.
pub(super) const GROUP_STEPS_MAX: usize = 4_096;
const GROUP_BYTES_MAX: usize = 1 << 20;

/// A pipeline is returned to its connection when it has this many bytes of results, so that a
/// client that reads slowly delays its own commands instead of filling the memory.
const RESULT_BYTES_MAX: usize = 1 << 20;

/// Two-phase commit takes two round trips, so this many batches are as fast in sequence.
const SEQUENTIAL_BATCHES_MAX: usize = 2;

/// Whether so many steps, with so many bytes of keys and values, fit in one group.
#[must_use]
pub fn fits_in_group(steps: usize, bytes: usize) -> bool {
    steps <= GROUP_STEPS_MAX && bytes <= GROUP_BYTES_MAX
}

/// Why a batch has no results. `E` is the error that its commands report.
#[derive(Clone, Debug)]
pub enum BatchFailure<E> {
    /// No effect, for a reason that may concern only one command: permission, space or size.
    Refused(E),
    /// No effect, because a key set or a lock was not available in time.
    Unavailable(E),
    /// The batch may have been applied, or may be applied later.
    Unknown(E),
}

/// How a command has ended.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum CommandOutcome<E> {
    /// `OrderedPipeline::next_result` returns the result of each step.
    Done,
    Failed(E),
    /// The command was not run, because an earlier one has failed.
    Cancelled,
}

/// What the scheduler needs to know about a command or a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    pub steps: usize,
    pub bytes: usize,
    pub is_write: bool,
    pub lowest: KeySet,
    pub highest: KeySet,
}

impl Extent {
    pub fn union(self, other: Extent) -> Extent {
        Extent {
            steps: self.steps + other.steps,
            bytes: self.bytes + other.bytes,
            is_write: self.is_write || other.is_write,
            lowest: self.lowest.min(other.lowest),
            highest: self.highest.max(other.highest),
        }
    }

    fn only_set(self) -> Option<KeySet> {
        (self.lowest == self.highest).then_some(self.lowest)
    }
}

/// Commands that take effect in order.
#[derive(Debug)]
pub struct OrderedPipeline<E> {
    partitioner: Partitioner,
    /// The commands without an outcome, and their steps.
    commands: VecDeque<Extent>,
    steps: VecDeque<Step>,
    /// So many of the next commands run one at a time, to find the one that is refused.
    singles: usize,
    may_join_groups: bool,
    recent_sets: RecentKeySets,
    /// The last command was refused. Its connection may run it in another way, before the next.
    is_paused: bool,
    cancellation: Cancellation,
    outcomes: VecDeque<CommandOutcome<E>>,
    results: VecDeque<StepResult>,
    result_bytes: usize,
}

impl<E: Clone> OrderedPipeline<E> {
    /// An empty pipeline, with room for `steps` steps.
    #[must_use]
    pub fn new(partitioner: Partitioner, steps: usize) -> OrderedPipeline<E> {
        OrderedPipeline {
            partitioner,
            commands: VecDeque::with_capacity(steps),
            steps: VecDeque::with_capacity(steps),
            singles: 0,
            may_join_groups: true,
            recent_sets: RecentKeySets::default(),
            is_paused: false,
            cancellation: Cancellation::default(),
            outcomes: VecDeque::with_capacity(steps),
            results: VecDeque::with_capacity(steps),
            result_bytes: 0,
        }
    }

    /// Continues the history of the connection's earlier pipelines. Call this before `push`.
    #[must_use]
    pub fn with_recent_sets(self, recent_sets: RecentKeySets) -> OrderedPipeline<E> {
        OrderedPipeline { recent_sets, ..self }
    }

    /// The history for the connection's next pipeline.
    #[must_use]
    pub fn into_recent_sets(self) -> RecentKeySets {
        self.recent_sets
    }

    /// Appends a command.
    ///
    /// # Panics
    /// If the command has no steps.
    pub fn push(&mut self, steps: impl IntoIterator<Item = Step>) {
        let extents = steps.into_iter().map(|step| {
            let set = self.partitioner.key_set(&step.key);
            let (bytes, is_write) = (step.data_bytes(), step.is_write());
            self.steps.push_back(step);
            self.recent_sets.advance(self.partitioner.count);
            self.recent_sets.insert(set);
            Extent { steps: 1, bytes, is_write, lowest: set, highest: set }
        });
        let command = extents.reduce(Extent::union).expect("a command has a step");
        self.commands.push_back(command);
    }

    /// Keeps the pipeline out of groups, because it is likely to make them fail.
    pub fn isolate(&mut self) {
        self.may_join_groups = false;
    }

    /// Cancels all commands without an outcome, because a refused one has timed out elsewhere.
    pub fn cancel_rest(&mut self) {
        self.cancellation.record(None, true);
    }

    /// Removes the outcome of the next command. Without one, submit the pipeline again.
    pub fn next_outcome(&mut self) -> Option<CommandOutcome<E>> {
        let outcome = self.outcomes.pop_front();
        self.is_paused &= !self.outcomes.is_empty();
        outcome
    }

    /// Removes the result of the next step of a command that is done.
    pub fn next_result(&mut self) -> Option<StepResult> {
        let result = self.results.pop_front()?;
        self.result_bytes -= result.bytes();
        Some(result)
    }

    /// The size of the results that `next_result` has yet to return.
    #[must_use]
    pub fn result_bytes(&self) -> usize {
        self.result_bytes
    }

    /// The effect of the pipeline's failures on later commands of its connection.
    #[must_use]
    pub fn cancellation(&self) -> Cancellation {
        self.cancellation
    }

    /// Cancels commands as long as an earlier failure demands it. Returns whether a command can run
    /// before the pipeline is returned to its connection.
    pub(super) fn advance(&mut self) -> bool {
        while let Some(command) = self.commands.front()
            && self.cancellation.cancels(command.only_set(), command.is_write)
        {
            self.finish_command(CommandOutcome::Cancelled);
        }
        !self.commands.is_empty() && self.result_bytes < RESULT_BYTES_MAX && !self.is_paused
    }

    /// How many of the next commands have at most `steps_max` steps together. At least one.
    pub(super) fn commands_within(&self, steps_max: usize) -> usize {
        let mut steps = 0;
        let fitting = self.commands.iter().take_while(|command| {
            steps += command.steps;
            steps <= steps_max
        });
        fitting.count().max(1)
    }

    /// The extent of the next `commands` commands.
    pub(super) fn extent(&self, commands: usize) -> Extent {
        let next = self.commands.iter().take(commands).copied();
        next.reduce(Extent::union).expect("a batch has a command")
    }

    /// The steps of the commands without an outcome.
    pub(super) fn steps(&self) -> impl Iterator<Item = &Step> {
        self.steps.iter()
    }

    /// The number of steps of each of the next `commands` commands.
    pub(super) fn step_counts(&self, commands: usize) -> impl Iterator<Item = usize> {
        self.commands.iter().take(commands).map(|it| it.steps)
    }

    /// The key set of each of those steps.
    pub(super) fn sets(&self) -> impl Iterator<Item = KeySet> {
        self.steps.iter().map(|it| self.partitioner.key_set(&it.key))
    }

    pub(super) fn has_used(&self, set: KeySet) -> bool {
        self.recent_sets.contains(set)
    }

    /// Whether the remaining commands may run in a group, and gain from it.
    pub(super) fn wants_group(&self) -> bool {
        if !self.may_join_groups || !self.cancellation.is_empty() {
            return false;
        }
        let (mut batches, mut previous) = (0, None);
        self.commands.iter().any(|command| {
            let set = command.only_set();
            batches += usize::from(set.is_none() || set != previous);
            previous = set;
            // A write to several key sets needs two-phase commit anyway.
            batches > SEQUENTIAL_BATCHES_MAX || set.is_none() && command.is_write
        })
    }

    /// The number of commands in the next batch of sequential execution: consecutive commands for
    /// one key set, which need no locks, or one command for several.
    pub(super) fn next_run(&self) -> usize {
        match self.commands.front().and_then(|it| it.only_set()) {
            Some(set) if self.singles == 0 => {
                self.commands.iter().take_while(|it| it.only_set() == Some(set)).count()
            }
            _ => 1,
        }
    }

    /// The only key of the next batch, if that batch writes and may be shared.
    pub(super) fn shared_key(&self, batch: Extent) -> Option<&Key> {
        let key = &self.steps.front()?.key;
        let may_share = batch.is_write && self.may_join_groups && self.cancellation.is_empty();
        (may_share && self.steps().take(batch.steps).all(|it| it.key == key)).then_some(key)
    }

    /// The next `commands` commands were applied. Takes their results from `results`.
    pub(super) fn complete(
        &mut self,
        commands: usize,
        results: &mut impl Iterator<Item = StepResult>,
    ) {
        let steps = (0..commands).map(|_| self.finish_command(CommandOutcome::Done).steps).sum();
        for result in results.take(steps) {
            self.result_bytes += result.bytes();
            self.results.push_back(result);
        }
    }

    /// The batch of the next `commands` commands has failed.
    pub(super) fn fail(&mut self, commands: usize, failure: &BatchFailure<E>) {
        match failure {
            BatchFailure::Refused(_) if commands > 1 => {
                self.singles = commands;
                self.isolate();
            }
            BatchFailure::Refused(error) => {
                self.finish_command(CommandOutcome::Failed(error.clone()));
                self.is_paused = true;
            }
            // The other commands have the same key set, so they are cancelled.
            BatchFailure::Unavailable(error) => self.give_up(1, error),
            BatchFailure::Unknown(error) => self.give_up(commands, error),
        }
    }

    /// Only for a planted bug.
    pub(super) fn postpone_next_command(&mut self) {
        self.steps.rotate_left(self.extent(1).steps);
        self.commands.rotate_left(1);
    }

    fn give_up(&mut self, commands: usize, error: &E) {
        let extent = self.extent(commands);
        self.cancellation.record(extent.only_set(), extent.is_write);
        for _ in 0..commands {
            self.finish_command(CommandOutcome::Failed(error.clone()));
        }
    }

    fn finish_command(&mut self, outcome: CommandOutcome<E>) -> Extent {
        let command = self.commands.pop_front().expect("only a remaining command has an outcome");
        self.steps.drain(..command.steps);
        self.singles = self.singles.saturating_sub(1);
        self.outcomes.push_back(outcome);
        command
    }
}
