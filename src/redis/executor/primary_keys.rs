//! The keys of an evaluation in an executor: the primary runs the steps of each command.
//!
//! ```text
//!   step --+-- its reply is discarded, or a copy predicts it --> queue --+
//!          +-- otherwise ------------------------------------------------+--> primary --> check
//! ```
//!
//! Invariant: a script finishes only after all of its steps have had the results that it assumed.

use bytes::Bytes;
use tandem_os::clock;
use tandem_protocol::message::{
    DeclineReason, FromExecutor, KeyCopy, SCRIPT_KEYS_MAX, ScriptStep, Step, StepAction,
    StepBoundary, StepResult, StepResults,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::wire::executor::MESSAGE_BYTES_MAX;

use super::copies::KeyCopies;
use crate::commands::key_command::KeyCommand;
use crate::commands::transactional::{Abort, EvaluatedKeys, ReplyUse};
use crate::resp::reply::RespReply;

/// A command that needs more memory runs in its sidecar.
const MEMORY_BYTES_MAX: usize = 16 << 20;

/// The queue is sent once it has this many steps or bytes.
const QUEUED_STEPS_MAX: usize = 256;
const QUEUED_BYTES_MAX: usize = 256 << 10;

/// TTLs stand still from the first step that the primary gets, so that one must not wait for long.
const FIRST_STEP_DELAY_MAX: Span = Span::from_millis(1);

/// Sends steps to the primary, and waits for their results. `None` if it has ended the script.
pub type PrimaryLink = Box<dyn FnMut(FromExecutor) -> Option<StepResults> + Send>;

pub struct PrimaryKeys {
    link: PrimaryLink,
    /// What has started since the latest step.
    boundary: StepBoundary,
    /// What the sidecar's limit on a transaction leaves for further steps and their results.
    bytes_left: usize,
    /// `None` if this run must predict nothing.
    copies: Option<KeyCopies>,
    /// The steps that were not sent yet, what the script assumes about each, and their size.
    queue: Vec<ScriptStep>,
    assumptions: Vec<Assumption>,
    queued_bytes: usize,
    /// When the first step was queued, until it is sent.
    first_queued_at: Option<Time>,
    has_sent: bool,
}

enum Assumption {
    /// The script waits for the result, or never learns it.
    Nothing,
    Result(StepResult),
    /// The reply of this command is no error.
    Succeeds(KeyCommand),
}

impl Assumption {
    fn holds(&self, result: &StepResult) -> bool {
        match self {
            Assumption::Nothing => true,
            // With this check, an outdated copy is harmless.
            Assumption::Result(predicted) => predicted == result || planted(Mutant::CopyNotUpdated),
            Assumption::Succeeds(command) => {
                !matches!(command.reply(result.clone()), RespReply::Error(_))
                    || planted(Mutant::PredictionUnchecked)
            }
        }
    }
}

impl PrimaryKeys {
    pub fn new(link: PrimaryLink, bytes_max: usize, copies: Option<Vec<KeyCopy>>) -> PrimaryKeys {
        let copies = copies.map(|declared| {
            let mut copies = KeyCopies::default();
            copies.add(declared);
            copies
        });
        PrimaryKeys {
            link,
            boundary: StepBoundary::None,
            bytes_left: bytes_max,
            copies,
            queue: Vec::new(),
            assumptions: Vec::new(),
            queued_bytes: 0,
            first_queued_at: None,
            has_sent: false,
        }
    }

    fn enqueue(&mut self, step: Step, assumption: Assumption) {
        let boundary = std::mem::replace(&mut self.boundary, StepBoundary::None);
        if !self.has_sent {
            self.first_queued_at.get_or_insert_with(clock::now);
        }
        self.queued_bytes += step.bytes();
        self.queue.push(ScriptStep { boundary, step });
        self.assumptions.push(assumption);
    }

    fn send_if_full(&mut self) -> Result<(), Abort> {
        if self.queue.len() >= QUEUED_STEPS_MAX || self.queued_bytes >= QUEUED_BYTES_MAX {
            self.send()?;
        }
        Ok(())
    }

    /// Returns the results of the queued steps, if they are as assumed.
    fn send(&mut self) -> Result<Vec<StepResult>, Abort> {
        if self.queue.is_empty() {
            return Ok(Vec::new());
        }
        (self.has_sent, self.first_queued_at) = (true, None);
        let step_bytes = std::mem::take(&mut self.queued_bytes);
        if step_bytes > MESSAGE_BYTES_MAX / 2 + QUEUED_BYTES_MAX
            || self.queue.len() > SCRIPT_KEYS_MAX + QUEUED_STEPS_MAX
        {
            return Err(Abort::Declined(DeclineReason::Limit));
        }
        let answer = (self.link)(FromExecutor::Steps(std::mem::take(&mut self.queue)));
        let StepResults { results, copies } =
            answer.ok_or(Abort::Declined(DeclineReason::Unavailable))?;
        // The TTL of such a key may be in another key set.
        if results.iter().any(has_lease) {
            return Err(Abort::Declined(DeclineReason::Unsupported));
        }
        let bytes = step_bytes + results.iter().map(StepResult::bytes).sum::<usize>();
        self.bytes_left =
            self.bytes_left.checked_sub(bytes).ok_or(Abort::Declined(DeclineReason::Limit))?;
        if !self.assumptions.drain(..).zip(&results).all(|(assumed, it)| assumed.holds(it)) {
            return Err(Abort::WrongGuess);
        }
        if let Some(known) = &mut self.copies {
            known.add(copies);
        }
        Ok(results)
    }
}

impl EvaluatedKeys for PrimaryKeys {
    fn start_command(&mut self) {
        self.boundary = self.boundary.max(StepBoundary::Command);
    }

    fn start_transaction(&mut self) {
        self.boundary = StepBoundary::Transaction;
    }

    fn memory_bytes_max(&self) -> usize {
        MEMORY_BYTES_MAX
    }

    fn run_steps(&mut self, steps: Vec<Step>) -> Result<Vec<StepResult>, Abort> {
        let (first, count) = (self.queue.len(), steps.len());
        let mut predicted = Vec::with_capacity(count);
        for step in steps {
            let result = self.copies.as_mut().and_then(|copies| copies.predict(&step));
            self.enqueue(step, result.clone().map_or(Assumption::Nothing, Assumption::Result));
            predicted.extend(result);
        }
        if predicted.len() < count {
            return Ok(self.send()?.split_off(first));
        }
        self.send_if_full().map(|()| predicted)
    }

    fn can_defer(&self) -> bool {
        self.copies.is_some()
    }

    fn defer(&mut self, commands: &[KeyCommand], reply_use: ReplyUse) -> Result<bool, Abort> {
        for command in commands {
            let step = command.op.step(command.key.clone());
            self.copies.iter_mut().for_each(|copies| copies.skip(&step));
            let assumption = match reply_use {
                ReplyUse::Ignored => Assumption::Nothing,
                ReplyUse::OnlyError | ReplyUse::Needed => Assumption::Succeeds(command.clone()),
            };
            self.enqueue(step, assumption);
        }
        self.send_if_full().map(|()| true)
    }

    fn check_signals(&mut self) -> Result<(), Abort> {
        if self.first_queued_at.is_some_and(|at| clock::now().since(at) >= FIRST_STEP_DELAY_MAX) {
            self.send()?;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), Abort> {
        if planted(Mutant::QueuedStepsLost) {
            return Ok(());
        }
        self.send().map(drop)
    }

    fn move_collection(&mut self, from: &Bytes, to: &Bytes) -> Result<bool, Abort> {
        let stat = self.run_step(Step::stat(from.clone()))?;
        let is_collection = matches!(stat, StepResult::Stat(key) if key.kind.is_collection());
        if is_collection {
            let steps = [(from, StepAction::MoveOut), (to, StepAction::MoveIn)];
            self.run_steps(steps.map(|(key, action)| Step { key: key.clone(), action }).into())?;
        }
        Ok(is_collection)
    }
}

fn has_lease(result: &StepResult) -> bool {
    matches!(result, StepResult::Found(_, key) | StepResult::Stat(key) | StepResult::WrongKind(key)
        if key.lease.is_some())
}
