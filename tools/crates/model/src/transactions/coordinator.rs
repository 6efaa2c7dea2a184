//! The coordinator of one attempt (rules 36 to 38), and the messages about the attempt.
//!
//! A message stays in the network for ever, and may arrive any number of times, or never. So the
//! network is only a record of what has been sent. A coordinator that takes no more steps has
//! crashed, or has reported an unknown outcome.
//!
//! A reply reaches the coordinator as early as possible. A late or lost reply adds no behaviour:
//! the coordinator reacts only by sending messages, which can be delayed themselves, or by giving
//! up, which it may do at any time before it sends the commit.
//!
//! `conformance` tests that the production coordinator sends only what this one sends.

use tandem_protocol::mutants::Mutant;

use super::keys::{Keys, SetId};
use super::log::{Cut, ModelRevision};
use super::primary::BatchRequest;
use super::spec::{Program, TransactionSpec};

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub enum Phase {
    #[default]
    NotBegun,
    Preparing,
    Committing,
    /// The attempt has aborted, and may be retried.
    Aborted,
    Finished,
}

/// The state of an attempt outside the key sets. Groups of key sets are represented by their keys.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct Attempt {
    pub phase: Phase,
    pub start: ModelRevision,
    /// Where earlier attempts had conflicts.
    contended: Keys,
    /// Where a batch was sent, and where it may wait.
    sent: Keys,
    may_wait: Keys,
    /// Where an intent has committed, and its revision.
    prepared: Keys,
    intents: Cut,
    /// Whether a participant has had an intent, and so may have sent a query.
    pub queried: bool,
    /// Whether a decision to abort was sent, by the coordinator or in reply to a query.
    pub abort_sent: bool,
    /// The record's revision, if a decision to commit was sent by anyone.
    pub commit_sent: Option<ModelRevision>,
}

impl Attempt {
    #[must_use]
    pub fn begin(
        spec: &TransactionSpec,
        program: Program,
        start: ModelRevision,
        contended: Keys,
    ) -> Attempt {
        let mut attempt =
            Attempt { phase: Phase::Preparing, start, contended, ..Attempt::default() };
        attempt.advance(spec, program);
        attempt
    }

    #[must_use]
    pub fn can_advance(&self) -> bool {
        self.phase == Phase::Preparing && self.prepared == self.sent
    }

    /// Sends the next round of prepares, or the commit.
    pub fn advance(&mut self, spec: &TransactionSpec, program: Program) {
        let remaining = program.participant_keys().without(self.sent);
        let round = match remaining.sets().find(|set| self.contended.overlaps(set.keys())) {
            Some(contended) => remaining.within(contended),
            None if remaining != Keys::NONE => remaining,
            None => {
                (self.phase, self.contended) = (Phase::Committing, Keys::NONE);
                program.keys().within(program.record_set())
            }
        };
        self.sent = self.sent.union(round);
        // Rule 37: only the batch in the highest key set so far may wait.
        let highest = self.sent.sets().next_back().expect("a batch was sent");
        let waits_anywhere = spec.planted(Mutant::WaitsOutOfOrder);
        let may_wait = if waits_anywhere { round } else { round.within(highest) };
        self.may_wait = self.may_wait.union(may_wait);
    }

    /// The batch for this key set, if it was sent.
    #[must_use]
    pub fn request(&self, program: Program, set: SetId) -> Option<BatchRequest> {
        self.sent.overlaps(set.keys()).then(|| BatchRequest {
            program,
            start: self.start,
            may_wait: self.may_wait.overlaps(set.keys()),
            intents: self.intents,
        })
    }

    pub fn on_prepared(&mut self, set: SetId, intent: ModelRevision) {
        if self.phase == Phase::Preparing {
            self.prepared = self.prepared.union(self.sent.within(set));
            self.intents[set.index()] = intent;
        }
    }

    /// Only the first reply to a prepare counts.
    pub fn on_conflict(&mut self, set: SetId) {
        if self.phase == Phase::Preparing && !self.prepared.overlaps(set.keys()) {
            self.abort(Phase::Aborted);
        }
    }

    pub fn on_condition_failed(&mut self) {
        if matches!(self.phase, Phase::Preparing | Phase::Committing) {
            self.abort(Phase::Finished);
        }
    }

    pub fn on_commit_rejected(&mut self) {
        self.abort(Phase::Aborted);
    }

    /// Whether the coordinator may abort because a reply is overdue (rule 38).
    #[must_use]
    pub fn may_give_up(&self, spec: &TransactionSpec) -> bool {
        self.phase == Phase::Preparing
            || (self.phase == Phase::Committing && spec.planted(Mutant::AbortOnUnknown))
    }

    pub fn give_up(&mut self) {
        self.abort(Phase::Aborted);
    }

    fn abort(&mut self, phase: Phase) {
        if self.phase == Phase::Preparing {
            // No commit will name the intents, so states that differ in them are equivalent.
            (self.prepared, self.intents) = (Keys::NONE, Cut::default());
            self.contended = Keys::NONE;
        }
        self.phase = phase;
        self.abort_sent = true;
    }

    /// Crashes the coordinator, and loses all decisions that are in flight.
    pub fn abandon(&mut self) {
        (self.phase, self.abort_sent, self.commit_sent) = (Phase::Finished, false, None);
    }
}
