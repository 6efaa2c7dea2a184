//! Goal: the production coordinator sends only what the model's coordinator sends, so that the
//! model's results apply to it.
//! Method: both run a transaction on three key sets in lockstep, with every order and every kind of
//! reply, for three attempts. Planted bugs show that a difference is detected.

use std::collections::BTreeSet;

use tandem_protocol::Machine;
use tandem_protocol::message::{
    Action, Batch, BatchCommand, BatchRole, Command, Condition, Decision, Only, Outcome, Reply,
    SetRevision, SizeLimits, Step, StepResult, TransactionNonce, Update,
};
use tandem_protocol::mutants::{Mutant, plant};
use tandem_protocol::placement::Partitioner;
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, KeySet, Op, Position, Revision, Value};
use tandem_session::coordinator::{
    Coordinator, CoordinatorCall, CoordinatorEffect, CoordinatorInput, TransactionOutcome,
    TransactionSettings,
};
use tandem_session::session::{NotDoneReason, SessionCallOutcome, UnknownOutcomeReason, Waiting};

use super::coordinator::{Attempt, Phase};
use super::keys::{Keys, SetId};
use super::log::ModelRevision;
use super::spec::{Program, Role, TransactionSpec};
use super::worlds;

const ATTEMPTS: u8 = 3;

/// How a call ends.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Ending {
    Success,
    /// A lock conflict, or a commit below the abort watermark.
    Conflict,
    ConditionFailed,
    NotDone,
    TimedOut,
    Forgotten,
}

impl Ending {
    const ALL: [Ending; 6] = [
        Ending::Success,
        Ending::Conflict,
        Ending::ConditionFailed,
        Ending::NotDone,
        Ending::TimedOut,
        Ending::Forgotten,
    ];

    fn outcome(self, role: Role, op: u8) -> SessionCallOutcome {
        let position = Position { op: Op(op.into()), ..Position::default() };
        let done = |outcome| SessionCallOutcome::Done(Reply::Executed { position, outcome });
        let waiting = Waiting::Turn;
        match self {
            Ending::Success => done(Outcome::Results(vec![StepResult::Unchanged])),
            Ending::Conflict if role == Role::Commit => done(Outcome::Aborted),
            Ending::Conflict => done(Outcome::LockConflict),
            Ending::ConditionFailed => done(Outcome::ConditionFailed { index: 0 }),
            Ending::NotDone => {
                SessionCallOutcome::NotDone(NotDoneReason::Deadline { waiting, refusal: None })
            }
            Ending::TimedOut => {
                SessionCallOutcome::Unknown(UnknownOutcomeReason::Deadline { waiting })
            }
            Ending::Forgotten => SessionCallOutcome::Unknown(UnknownOutcomeReason::Forgotten),
        }
    }
}

#[derive(Clone, Debug)]
struct Lockstep<'a> {
    spec: &'a TransactionSpec,
    program: Program,
    production: Coordinator,
    model: Attempt,
    /// The IDs of all attempts so far.
    nonces: Vec<TransactionNonce>,
    in_flight: BTreeSet<SetId>,
    contended: Keys,
    /// The op of the latest reply, so that each reply has its own.
    op: u8,
    /// The latest revision that the record key set has reported.
    start: ModelRevision,
}

fn revision(it: ModelRevision) -> Revision {
    Revision { op: Op(it.op.into()), ..Revision::default() }
}

/// A coordinator of a transaction with one condition and one write in each key set.
fn production_coordinator() -> Coordinator {
    let partitioner = Partitioner::from(3);
    let key_in = |set| {
        let mut keys = (0..=u8::MAX).map(|byte| Key::from(vec![byte]));
        keys.find(|key| partitioner.key_set(key) == KeySet(set)).expect("some key is in the set")
    };
    let keys = [0, 1, 2].map(key_in);
    let delete = Update { only: Only::default(), action: Action::Delete };
    let transaction = Batch {
        conditions: keys.iter().map(|key| Condition::new(key.clone(), Only::Absent)).collect(),
        steps: keys.map(|key| Step::update(key, delete.clone(), Value::new())).into(),
    };
    let sizes = SizeLimits { key_bytes_max: 16, value_bytes_max: 16 };
    let settings = TransactionSettings {
        nonce: TransactionNonce(1),
        partitioner,
        sizes,
        deadline: Time(u64::MAX / 2),
    };
    Coordinator::new(transaction, settings, |_| Revision::default())
}

impl Lockstep<'_> {
    /// Tries every continuation, and returns the number of complete runs.
    fn explore(&self) -> Result<usize, String> {
        if self.production.deadline().is_some() && self.nonces.len() < usize::from(ATTEMPTS) {
            let mut next = self.clone();
            next.handle(CoordinatorInput::Tick)?;
            return next.explore();
        }
        if self.in_flight.is_empty() || self.nonces.len() > usize::from(ATTEMPTS) {
            return Ok(1);
        }
        let mut runs = 0;
        for &set in &self.in_flight {
            for ending in Ending::ALL {
                let mut next = self.clone();
                next.end_call(set, ending)?;
                runs += next.explore()?;
            }
        }
        Ok(runs)
    }

    fn end_call(&mut self, set: SetId, ending: Ending) -> Result<(), String> {
        self.in_flight.remove(&set);
        self.op += 1;
        let (role, at) = (self.program.role(set), ModelRevision { loss_epoch: 0, op: self.op });
        match (role, ending) {
            (_, Ending::ConditionFailed) => self.model.on_condition_failed(),
            (Role::Prepare, Ending::Success) => self.model.on_prepared(set, at),
            (Role::Prepare, Ending::Conflict) => {
                self.contended = self.contended.union(set.keys());
                self.model.on_conflict(set);
            }
            (_, Ending::Success) => self.model.commit_sent = Some(at),
            (_, Ending::Conflict) => {
                self.start = at;
                self.model.on_commit_rejected();
            }
            // A commit that never takes effect is like one that was never sent.
            (_, Ending::NotDone) => self.model.give_up(),
            (_, Ending::TimedOut | Ending::Forgotten) if self.model.may_give_up(self.spec) => {
                self.model.give_up();
            }
            (_, Ending::TimedOut | Ending::Forgotten) => {}
        }
        if self.model.can_advance() {
            self.model.advance(self.spec, self.program);
        }
        let (call, outcome) = (CoordinatorCall(set.index() as u16), ending.outcome(role, self.op));
        self.handle(CoordinatorInput::Completed { call, outcome })
    }

    fn handle(&mut self, input: CoordinatorInput) -> Result<(), String> {
        let mut effects = Vec::new();
        let now = self.production.deadline().unwrap_or(Time(0));
        self.production.handle(now, input, &mut effects);
        for effect in effects {
            if !self.allows(&effect) {
                return Err(format!("the model does not allow {effect:?} in {:?}", self.model));
            }
        }
        Ok(())
    }

    fn allows(&mut self, effect: &CoordinatorEffect) -> bool {
        match effect {
            CoordinatorEffect::Submit { call, command: Command::Batch(batch), .. } => {
                self.allows_batch(SetId::ALL[usize::from(call.0)], batch)
            }
            CoordinatorEffect::Resolve { command: Command::Resolve(resolve), .. } => {
                resolve.resolutions.iter().all(|it| {
                    self.nonces.last() == Some(&it.nonce)
                        && self.allows_decision(SetId::ALL[usize::from(resolve.set.0)], it.decision)
                })
            }
            CoordinatorEffect::Submit { .. } | CoordinatorEffect::Resolve { .. } => false,
            CoordinatorEffect::Complete(outcome) => match outcome {
                TransactionOutcome::Committed { .. } => self.model.commit_sent.is_some(),
                TransactionOutcome::ConditionFailed { .. } | TransactionOutcome::NotDone(_) => {
                    self.model.abort_sent
                }
                TransactionOutcome::Unknown(_) => self.model.phase == Phase::Committing,
                TransactionOutcome::Script(_) => false,
            },
        }
    }

    fn allows_batch(&mut self, set: SetId, batch: &BatchCommand) -> bool {
        let (BatchRole::Prepare { id, .. } | BatchRole::Commit { id, .. }) = batch.role else {
            return false;
        };
        if !self.nonces.contains(&id.nonce) {
            if !matches!(self.model.phase, Phase::NotBegun | Phase::Aborted) {
                return false;
            }
            self.nonces.push(id.nonce);
            self.model = Attempt::begin(self.spec, self.program, self.start, self.contended);
        }
        let Some(request) = self.model.request(self.program, set) else { return false };
        let intent = |set: SetId| SetRevision {
            set: KeySet(set.index() as u16),
            revision: revision(request.intents[set.index()]),
        };
        let has_role = match &batch.role {
            BatchRole::Prepare { may_wait, .. } => set != SetId::C && *may_wait == request.may_wait,
            BatchRole::Commit { intents, .. } => {
                set == SetId::C && *intents == [SetId::A, SetId::B].map(intent)
            }
            BatchRole::Standalone
            | BatchRole::Upload { .. }
            | BatchRole::Stage { .. }
            | BatchRole::Script(_) => false,
        };
        has_role
            && self.nonces.last() == Some(&id.nonce)
            && (id.record_set, id.start) == (KeySet(2), revision(request.start))
            && self.in_flight.insert(set)
    }

    fn allows_decision(&self, set: SetId, decision: Decision) -> bool {
        let Decision::Commit { record, intent } = decision else { return self.model.abort_sent };
        let commit = self.model.request(self.program, SetId::C);
        self.model.commit_sent.map(revision) == Some(record)
            && commit.is_some_and(|it| revision(it.intents[set.index()]) == intent)
    }
}

fn compare(mutant: Option<Mutant>) -> Result<usize, String> {
    let spec = worlds::all().into_iter().find(|it| it.name == "txn-one").expect("it exists");
    let first = Lockstep {
        spec: &spec,
        program: spec.programs[0],
        production: production_coordinator(),
        model: Attempt::default(),
        nonces: Vec::new(),
        in_flight: BTreeSet::new(),
        contended: Keys::NONE,
        op: 0,
        start: ModelRevision::default(),
    };
    plant(mutant);
    let runs = first.explore();
    plant(None);
    runs
}

#[test]
fn the_production_coordinator_does_only_what_the_model_allows() {
    let runs = compare(None).expect("they agree");
    assert!(runs > 1_000, "only {runs} runs");
}

#[test]
fn bugs_of_the_production_coordinator_are_differences() {
    for mutant in [Mutant::WaitsOutOfOrder, Mutant::AbortOnUnknown, Mutant::StartPositionAdvanced] {
        assert!(compare(Some(mutant)).is_err(), "{mutant:?} goes unnoticed");
    }
}
