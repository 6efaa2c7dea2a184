//! A coordinator that stages the transactions of the workload (rules 61 and 62).
//!
//! The production coordinator needs a runtime, so only the sidecars run it. This one makes a single
//! attempt on the production segments. It brings staging to the keys that have TTLs, leases,
//! watches and all types. It sends no heartbeats, so a pause also tests the timeouts.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::Machine;
use tandem_protocol::message::{
    Batch, BatchCommand, BatchRole, Command, Condition, Decision, Outcome, Refusal, Reply,
    Requirement, Reservation, ReservationUse, Resolution, ResolveCommand, SetRevision, Step,
    TransactionId, TransactionNonce,
};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, Position, Revision};
use tandem_session::coordinator::{
    CoordinatorCall, CoordinatorEffect, CoordinatorInput, TransactionOutcome, TransactionSettings,
};
use tandem_session::segments::{self, Segment, SegmentLimits};
use tandem_session::session::{NotDoneReason, SessionCallOutcome, UnknownOutcomeReason};

use crate::rng::Rng;

/// The share of the workload's writing transactions that are staged.
pub const STAGED_PPM: u64 = 400_000;

const RESOLVE_TIMEOUT: Span = Span::from_millis(1_000);

/// How a transaction is staged.
#[derive(Clone, Copy, Debug)]
pub struct StagingPlan {
    /// The size of its segments and pieces.
    pub operations: usize,
    /// If this is set, it first reserves its keys, with this age.
    pub reserved_since_us: Option<u64>,
}

impl StagingPlan {
    pub(super) fn draw(rng: &mut Rng) -> StagingPlan {
        let operations = 1 << rng.below(3);
        StagingPlan { operations, reserved_since_us: rng.chance(300_000).then(|| rng.below(100)) }
    }
}

/// A request of the coordinator.
#[derive(Clone, Debug)]
enum StagingStep {
    /// Gets the start position from the record key set.
    Probe,
    Reserve(Batch),
    Upload {
        piece: u32,
        steps: Vec<Step>,
    },
    Stage {
        pieces: u32,
        batch: Batch,
    },
    Commit,
}

#[derive(Clone, Debug)]
pub struct StagingCoordinator {
    id: TransactionId,
    conditions: Vec<Condition>,
    deadline: Time,
    /// The first step is in flight once the coordinator has started.
    steps: VecDeque<(KeySet, StagingStep)>,
    has_started: bool,
    is_cancelled: bool,
    intents: BTreeMap<KeySet, StagedIntent>,
}

#[derive(Clone, Copy, Debug, Default)]
struct StagedIntent {
    parts: u32,
    last_part: Revision,
}

impl StagingCoordinator {
    /// # Panics
    /// If the transaction has no key.
    #[must_use]
    pub fn new(mut transaction: Batch, plan: StagingPlan, settings: TransactionSettings) -> Self {
        let TransactionSettings { nonce, partitioner, deadline, .. } = settings;
        let conditions = transaction.conditions.clone();
        let mut steps = VecDeque::new();
        if let Some(since_us) = plan.reserved_since_us {
            let requires = Requirement::Reserved(
                Reservation { since_us, nonce, is_first_attempt: false },
                ReservationUse::Extend,
            );
            let mut reads = BTreeMap::<KeySet, Batch>::new();
            for key in transaction.keys() {
                let read = reads.entry(partitioner.key_set(key)).or_default();
                read.conditions = vec![Condition { key: key.clone(), requires: requires.clone() }];
                read.steps.push(Step::stat(key.clone()));
            }
            transaction.conditions.extend(reads.values().map(|read| read.conditions[0].clone()));
            steps.extend(reads.into_iter().map(|(set, read)| (set, StagingStep::Reserve(read))));
        }
        let limits = SegmentLimits { operations: plan.operations, ..SegmentLimits::USUAL };
        let segments = segments::split(transaction, partitioner, limits);
        let intents = segments.keys().map(|&set| (set, StagedIntent::default())).collect();
        let (&record_set, _) = segments.last_key_value().expect("the transaction has a key");
        steps.push_back((record_set, StagingStep::Probe));
        for (set, segments) in segments {
            for Segment { pieces, batch } in segments {
                let stage = StagingStep::Stage { pieces: pieces.len() as u32, batch };
                let uploads =
                    (0..).zip(pieces).map(|(piece, steps)| StagingStep::Upload { piece, steps });
                steps.extend(uploads.chain([stage]).map(|step| (set, step)));
            }
        }
        steps.push_back((record_set, StagingStep::Commit));
        let id = TransactionId { nonce, record_set, start: Revision::default() };
        StagingCoordinator {
            id,
            conditions,
            deadline,
            steps,
            has_started: false,
            is_cancelled: false,
            intents,
        }
    }

    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.steps.is_empty()
    }

    fn send(&self, effects: &mut Vec<CoordinatorEffect>) {
        let (set, step) = self.steps[0].clone();
        let (id, first_part) = (self.id, self.intents[&set].parts);
        let in_role = |batch, role| Command::Batch(Box::new(BatchCommand { batch, role }));
        let command = match step {
            StagingStep::Probe => Command::KeepAlive { set, nonce: id.nonce },
            StagingStep::Reserve(batch) => in_role(batch, BatchRole::Standalone),
            StagingStep::Upload { piece, steps } => {
                let role = BatchRole::Upload { nonce: id.nonce, first_part, piece };
                in_role(Batch { conditions: Vec::new(), steps }, role)
            }
            StagingStep::Stage { pieces, batch } => {
                in_role(batch, BatchRole::Stage { id, set, first_part, pieces })
            }
            StagingStep::Commit => {
                let intents = self
                    .intents
                    .iter()
                    .map(|(&set, it)| SetRevision { set, revision: it.last_part });
                in_role(Batch::default(), BatchRole::Commit { id, intents: intents.collect() })
            }
        };
        let (call, deadline) = (CoordinatorCall(set.0), self.deadline);
        effects.push(CoordinatorEffect::Submit { call, command, deadline });
    }

    /// Returns the transaction's outcome if the step in flight has ended it.
    fn on_completed(&mut self, outcome: SessionCallOutcome) -> Option<TransactionOutcome> {
        let (set, step) = self.steps.pop_front().expect("a step is in flight");
        let aborted = TransactionOutcome::NotDone(NotDoneReason::Refused(Refusal::Busy));
        let (position, outcome) = match (&step, outcome) {
            (_, SessionCallOutcome::Done(Reply::Executed { position, outcome })) => {
                (position, outcome)
            }
            (StagingStep::Commit, SessionCallOutcome::Unknown(reason)) => {
                return Some(TransactionOutcome::Unknown(reason));
            }
            (StagingStep::Commit, SessionCallOutcome::Done(_)) => {
                return Some(TransactionOutcome::Unknown(UnknownOutcomeReason::UnexpectedReply));
            }
            _ => return Some(aborted),
        };
        match (step, outcome) {
            (StagingStep::Probe, _) => self.id.start = position.revision(),
            (StagingStep::Reserve(_), _) | (StagingStep::Upload { .. }, Outcome::Pending) => {}
            (StagingStep::Stage { .. }, Outcome::Staged { parts }) => {
                self.intents.insert(set, StagedIntent { parts, last_part: position.revision() });
            }
            (StagingStep::Stage { batch, .. }, Outcome::ConditionFailed { index }) => {
                let failed = &batch.conditions[index as usize];
                let index = self.conditions.iter().position(|condition| condition == failed);
                return Some(
                    index.map_or(aborted, |index| TransactionOutcome::ConditionFailed { index }),
                );
            }
            (StagingStep::Commit, Outcome::Results(results)) => {
                return Some(TransactionOutcome::Committed { results, position: Some(position) });
            }
            _ => return Some(aborted),
        }
        self.is_cancelled.then_some(aborted)
    }

    fn finish(
        &mut self,
        now: Time,
        outcome: TransactionOutcome,
        effects: &mut Vec<CoordinatorEffect>,
    ) {
        self.steps.clear();
        for (&set, staged) in &self.intents {
            let decision = match outcome {
                TransactionOutcome::Committed { position, .. } => {
                    let record = position.map(Position::revision).unwrap_or_default();
                    Decision::Commit { record, intent: staged.last_part }
                }
                TransactionOutcome::Unknown(_) => break,
                _ => Decision::Abort,
            };
            let command = resolve(set, self.id.nonce, decision);
            effects.push(CoordinatorEffect::Resolve { command, deadline: now + RESOLVE_TIMEOUT });
        }
        effects.push(CoordinatorEffect::Complete(outcome));
    }
}

fn resolve(set: KeySet, nonce: TransactionNonce, decision: Decision) -> Command {
    let resolutions = vec![Resolution { nonce, decision }];
    Command::Resolve(Box::new(ResolveCommand { set, resolutions }))
}

impl Machine for StagingCoordinator {
    type Input = CoordinatorInput;
    type Effect = CoordinatorEffect;

    fn handle(&mut self, now: Time, input: CoordinatorInput, effects: &mut Vec<CoordinatorEffect>) {
        match input {
            CoordinatorInput::Cancel => self.is_cancelled = true,
            CoordinatorInput::Tick if std::mem::replace(&mut self.has_started, true) => {}
            CoordinatorInput::Tick => self.send(effects),
            CoordinatorInput::Completed { outcome, .. } => match self.on_completed(outcome) {
                Some(outcome) => self.finish(now, outcome, effects),
                None => self.send(effects),
            },
        }
    }

    fn deadline(&self) -> Option<Time> {
        (!self.has_started).then_some(Time(0))
    }
}
