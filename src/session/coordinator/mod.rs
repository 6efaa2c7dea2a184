//! The coordinator of one transaction on any keys (rules 36 to 38 and 41).
//!
//! ```text
//!   one key set:  Batch ------------------------------------------------------> outcome
//!   read-only:    Read all key sets --> Validate, unless all keys are old ----> outcome
//!                                          | failed twice
//!   otherwise:    Prepare the participants <+--> Commit --> Resolve, and the outcome
//!                    ^-------- conflict, or aborted by recovery ---+
//! ```
//!
//! The coordinator sits on top of a session (`crate::session`), which routes, retries and
//! deduplicates each of its calls. Its host passes each `Submit` to the session and feeds the
//! outcome back, until `is_finished`. That can be later than `Complete`, because the coordinator
//! aborts the intents whose replies arrive late. It holds nothing that recovery needs, so the host
//! may also drop it at any time.

#[cfg(test)]
mod limit_tests;
mod parts;
mod read_only;
#[cfg(test)]
mod read_only_tests;
mod two_phase;

pub use parts::{TRANSACTION_BYTES_MAX, TRANSACTION_STEPS_MAX};
pub use two_phase::as_not_done;

use tandem_protocol::Machine;
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Command, Outcome, Refusal, Reply, ScriptCall, ScriptResult,
    SizeLimits, StepResult, TransactionId, TransactionNonce,
};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::{self, Span, Time};
use tandem_protocol::types::{KeySet, Position, Revision};

use self::parts::TransactionPart;
use crate::session::{NotDoneReason, SessionCallOutcome, UnknownOutcomeReason, Waiting};

/// The range of the exponential backoff between attempts that made no progress.
const BACKOFF_MIN: Span = Span::from_millis(1);
const BACKOFF_MAX: Span = Span::from_millis(100);

/// How often the host tries to withdraw an overdue commit.
const WITHDRAWAL_INTERVAL: Span = Span::from_millis(100);

/// The parameters of a transaction.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct TransactionSettings {
    /// Unique and unpredictable, such as the session's ID plus a counter.
    pub nonce: TransactionNonce,
    pub partitioner: Partitioner,
    pub sizes: SizeLimits,
    pub deadline: Time,
}

/// Optional limits of a transaction.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct TransactionLimits {
    /// The transaction aborts after this time, unless a server may have applied its commit. Such a
    /// commit still has until the deadline, because giving up would make its outcome unknown. The
    /// transaction therefore commits only after its record key set has answered a read.
    pub patience: Option<Span>,
    /// A read that needs several replies is refused once its values exceed this size.
    pub read_bytes_max: Option<usize>,
}

/// Identifies a call of a coordinator, which has at most one in flight for each key set.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct CoordinatorCall(pub u16);

/// An input to a coordinator.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum CoordinatorInput {
    /// The coordinator's `deadline` has passed. A new coordinator is due immediately.
    Tick,
    /// The session has completed a call.
    Completed { call: CoordinatorCall, outcome: SessionCallOutcome },
    /// The application no longer waits. The transaction aborts, unless it is already committing.
    Cancel,
}

/// An effect that a coordinator asks its host to perform, in order.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum CoordinatorEffect {
    /// Submits a command to the session. Completes as `Completed`.
    Submit { call: CoordinatorCall, command: Command, deadline: Time },
    /// Submits a `Command::Resolve`, whose outcome does not matter: recovery makes up for a loss.
    Resolve { command: Command, deadline: Time },
    /// Reports the outcome to the application. This happens exactly once.
    Complete(TransactionOutcome),
}

/// The outcome of a transaction.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum TransactionOutcome {
    Committed {
        /// In the order of the steps.
        results: Vec<StepResult>,
        /// The position of the commit in the highest key set. `None` for a read-only transaction.
        position: Option<Position>,
    },
    /// The condition with this index does not hold, and nothing was written.
    ConditionFailed { index: usize },
    /// The primary has run or declined the transaction's script.
    Script(ScriptResult),
    /// Nothing was written, and nothing will be.
    NotDone(NotDoneReason),
    /// The transaction is applied entirely or not at all.
    Unknown(UnknownOutcomeReason),
}

/// What the calls in flight are for.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
enum CoordinatorPhase {
    /// The next attempt starts at this time.
    Starting(Time),
    /// The only batch of a writing transaction is in flight.
    Executing,
    Reading,
    Validating,
    Preparing,
    Committing,
    /// The attempt has failed. The next one starts when all calls have completed, so that it does
    /// not conflict with the intents of this one.
    Aborting {
        backs_off: bool,
    },
    /// The outcome was reported.
    Complete,
}

/// The state machine of one transaction; see the module documentation.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Coordinator {
    settings: TransactionSettings,
    /// Ordered by key set. The last part is that of the record key set.
    parts: Vec<TransactionPart>,
    /// Set if the transaction exceeds a limit.
    refusal: Option<Refusal>,
    is_read_only: bool,
    phase: CoordinatorPhase,
    /// The number of attempts that have started.
    attempts: u32,
    /// The ID of the current attempt, if it uses two-phase commit.
    id: Option<TransactionId>,
    /// The newest known revision of the record key set.
    record_revision: Revision,
    calls_in_flight: usize,
    jitter: u64,
    /// See `TransactionLimits`.
    commit_by: Option<Time>,
    /// The patience has ended, or the application no longer waits.
    has_given_up: bool,
    read_bytes_max: Option<usize>,
    /// The script that supplies the steps, if the transaction has one.
    script: Option<ScriptCall>,
}

impl Coordinator {
    /// Creates the coordinator of `transaction`. `base` is `SessionMachine::base`.
    ///
    /// # Panics
    /// If the partitioner has no key sets.
    #[must_use]
    pub fn new(
        transaction: Batch,
        settings: TransactionSettings,
        base: impl Fn(KeySet) -> Revision,
    ) -> Coordinator {
        let is_read_only = transaction.is_read_only();
        let (mut parts, refusal) = match parts::split(transaction, &settings) {
            Ok(parts) => (parts, None),
            Err(refusal) => (Vec::new(), Some(refusal)),
        };
        parts.iter_mut().for_each(|part| part.base = Some(base(part.set)));
        Coordinator {
            settings,
            record_revision: parts.last().and_then(|part| part.base).unwrap_or_default(),
            parts,
            refusal,
            is_read_only,
            phase: CoordinatorPhase::Starting(Time(0)),
            attempts: 0,
            id: None,
            calls_in_flight: 0,
            jitter: settings.nonce.0 as u64,
            commit_by: None,
            has_given_up: false,
            read_bytes_max: None,
            script: None,
        }
    }

    /// Applies `limits` to a new coordinator.
    #[must_use]
    pub fn with_limits(self, now: Time, limits: TransactionLimits) -> Coordinator {
        let commit_by = limits.patience.map(|patience| now + patience);
        Coordinator { commit_by, read_bytes_max: limits.read_bytes_max, ..self }
    }

    /// Makes a script supply the steps of a new coordinator's transaction (rule 68). The
    /// transaction has only conditions, all in one key set.
    #[must_use]
    pub fn with_script(self, script: Option<ScriptCall>) -> Coordinator {
        if script.is_none() {
            return self;
        }
        let refusal = self.refusal.or((self.parts.len() != 1).then_some(Refusal::Malformed));
        Coordinator { script, refusal, is_read_only: false, ..self }
    }

    /// Whether the transaction writes, is within the limits, and spans key sets.
    #[must_use]
    pub fn needs_two_phase_commit(&self) -> bool {
        !self.is_read_only && self.refusal.is_none() && self.parts.len() > 1
    }

    /// Whether the transaction has neither sent a commit that writes, nor ended.
    fn can_abort(&self) -> bool {
        match self.phase {
            CoordinatorPhase::Executing | CoordinatorPhase::Complete => false,
            // Its intents change nothing, so both decisions have the same effect.
            CoordinatorPhase::Committing => self.is_read_only,
            _ => true,
        }
    }

    /// Whether the host should withdraw the commit in flight (`SessionMachine::withdraw`), which
    /// succeeds only while no server can have applied it. Ask after each input.
    #[must_use]
    pub fn wants_withdrawal(&self) -> bool {
        self.has_given_up && self.commit_by.is_some() && self.phase != CoordinatorPhase::Complete
    }

    fn next_attempt_at(&self) -> Option<Time> {
        if let CoordinatorPhase::Starting(start) = self.phase { Some(start) } else { None }
    }

    /// Whether the outcome was reported and no call is in flight.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.phase == CoordinatorPhase::Complete && self.calls_in_flight == 0
    }

    fn start_attempt(&mut self, now: Time, effects: &mut Vec<CoordinatorEffect>) {
        if let Some(refusal) = self.refusal.take() {
            return self.fail(now, NotDoneReason::Refused(refusal), effects);
        }
        if self.attempts > 0 && now >= self.settings.deadline {
            return self.fail(now, timed_out(Waiting::Turn), effects);
        }
        let reads_optimistically = self.reads_optimistically();
        self.attempts += 1;
        self.id = None;
        self.parts.iter_mut().for_each(TransactionPart::restart);
        match self.parts.len() {
            0 => self.commit(None, effects),
            _ if reads_optimistically => self.start_reads(effects),
            1 => {
                self.phase = CoordinatorPhase::Executing;
                let role = self.script.clone().map_or(BatchRole::Standalone, BatchRole::Script);
                self.submit(0, self.parts[0].batch.clone(), role, effects);
            }
            _ => self.start_two_phase_commit(effects),
        }
    }

    fn submit(
        &mut self,
        part: usize,
        batch: Batch,
        role: BatchRole,
        effects: &mut Vec<CoordinatorEffect>,
    ) {
        self.calls_in_flight += 1;
        effects.push(CoordinatorEffect::Submit {
            call: CoordinatorCall(part as u16),
            command: Command::Batch(Box::new(BatchCommand { batch, role })),
            deadline: self.settings.deadline,
        });
    }

    fn on_completed(
        &mut self,
        now: Time,
        part: usize,
        outcome: SessionCallOutcome,
        effects: &mut Vec<CoordinatorEffect>,
    ) {
        self.calls_in_flight -= 1;
        match self.phase {
            CoordinatorPhase::Starting(_) => unreachable!("no call is in flight between attempts"),
            CoordinatorPhase::Executing | CoordinatorPhase::Committing => {
                self.on_commit_outcome(now, outcome, effects);
            }
            CoordinatorPhase::Reading | CoordinatorPhase::Validating => {
                self.on_read_outcome(now, part, outcome, effects);
            }
            CoordinatorPhase::Preparing if part + 1 == self.parts.len() => {
                self.on_probe_outcome(now, outcome, effects);
            }
            CoordinatorPhase::Preparing
            | CoordinatorPhase::Aborting { .. }
            | CoordinatorPhase::Complete => self.on_prepare_outcome(now, part, outcome, effects),
        }
        if let CoordinatorPhase::Aborting { backs_off } = self.phase
            && self.calls_in_flight == 0
        {
            let delay = time::backoff(&mut self.jitter, BACKOFF_MIN, BACKOFF_MAX, self.attempts);
            let start = if backs_off { (now + delay).min(self.settings.deadline) } else { now };
            self.phase = CoordinatorPhase::Starting(start);
        }
    }

    /// Reports the results of all parts.
    fn commit(&mut self, position: Option<Position>, effects: &mut Vec<CoordinatorEffect>) {
        let results = parts::merge_results(&mut self.parts);
        let position = position.filter(|_| !self.is_read_only);
        self.complete(TransactionOutcome::Committed { results, position }, effects);
    }

    /// Ends the transaction without effect. No commit may be in flight.
    fn fail(&mut self, now: Time, reason: NotDoneReason, effects: &mut Vec<CoordinatorEffect>) {
        self.abort_intents(now, effects);
        self.complete(TransactionOutcome::NotDone(reason), effects);
    }

    /// Ends the transaction, because the condition `index` of a part does not hold.
    fn fail_condition(
        &mut self,
        now: Time,
        part: usize,
        index: u32,
        effects: &mut Vec<CoordinatorEffect>,
    ) {
        let Some(index) = self.parts[part].condition_index(index) else {
            return self.fail(now, NotDoneReason::UnexpectedReply, effects);
        };
        self.abort_intents(now, effects);
        self.complete(TransactionOutcome::ConditionFailed { index }, effects);
    }

    fn complete(&mut self, outcome: TransactionOutcome, effects: &mut Vec<CoordinatorEffect>) {
        self.phase = CoordinatorPhase::Complete;
        effects.push(CoordinatorEffect::Complete(outcome));
    }
}

fn timed_out(waiting: Waiting) -> NotDoneReason {
    NotDoneReason::Deadline { waiting, refusal: None }
}

/// The outcome and the position in a reply to a batch.
fn executed(reply: Reply) -> Option<(Outcome, Position)> {
    let Reply::Executed { position, outcome } = reply else { return None };
    Some((outcome, position))
}

impl Machine for Coordinator {
    type Input = CoordinatorInput;
    type Effect = CoordinatorEffect;

    fn handle(&mut self, now: Time, input: CoordinatorInput, effects: &mut Vec<CoordinatorEffect>) {
        self.has_given_up |= input == CoordinatorInput::Cancel;
        if self.commit_by.is_some_and(|it| it <= now) {
            (self.has_given_up, self.commit_by) = (true, Some(now + WITHDRAWAL_INTERVAL));
        }
        if let CoordinatorInput::Completed { call, outcome } = input {
            self.on_completed(now, usize::from(call.0), outcome, effects);
        }
        if self.has_given_up && self.can_abort() {
            self.fail(now, timed_out(Waiting::Turn), effects);
        }
        if self.next_attempt_at().is_some_and(|start| start <= now) {
            self.start_attempt(now, effects);
        }
    }

    fn deadline(&self) -> Option<Time> {
        let commit_by = self.commit_by.filter(|_| self.phase != CoordinatorPhase::Complete);
        self.next_attempt_at().into_iter().chain(commit_by).min()
    }
}
