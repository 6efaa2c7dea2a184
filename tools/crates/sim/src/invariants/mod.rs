//! The invariants of every run, one per file.
//!
//! An invariant checks each fact before the fact is added to the ground truth, and keeps the
//! history that it needs. A few invariants can only be checked at the end of a run. Every file has
//! a test that shows that its invariant can fail.

pub mod absent_since;
pub mod ack_everywhere;
pub mod acknowledged_kept;
pub mod ages_persisted;
pub mod applied_once;
pub mod atomic;
pub mod bounded_queues;
pub mod calm;
pub mod changes_dated;
pub mod commits_visible;
pub mod committed_prefix;
pub mod cuts_consistent;
pub mod cuts_ordered;
pub mod damage_repaired;
pub mod epochs_grow;
pub mod expires_on_time;
pub mod fields_expire;
pub mod full_refuses;
pub mod healed;
pub mod incarnations_grow;
pub mod intents_fit;
pub mod lease_lifecycle;
pub mod leases_disjoint;
pub mod linearizable;
pub mod liveness;
pub mod locks_hold;
pub mod messages_once;
pub mod monotonic;
pub mod no_deadlock;
pub mod one_primary;
pub mod outcomes_kept;
pub mod pages_owned;
pub mod parts_ordered;
pub mod popped_once;
pub mod quiescent;
pub mod read_exclusion;
pub mod refusals_hold;
pub mod revisions_unique;
pub mod serializable;
pub mod settings_kept;
pub mod stages_correct;
pub mod states_agree;
#[cfg(test)]
pub(super) mod tests;
pub mod true_alarms;
pub mod true_causes;
pub mod watches;
pub mod well_behaved;
pub mod wound_wait;

use std::fmt;

use tandem_protocol::time::Time;

use crate::oracle::commits::Commit;
use crate::oracle::{Fact, GroundTruth};

/// A property of every run.
pub trait Invariant {
    const NAME: &'static str;

    /// Checks a fact.
    ///
    /// # Errors
    /// Describes how the fact violates the invariant.
    fn check(&mut self, _: Time, _: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        Ok(())
    }

    /// Checks an entry at the instant at which it commits.
    ///
    /// # Errors
    /// Describes how the entry violates the invariant.
    fn check_commit(&mut self, _: &Commit, _: &GroundTruth) -> Result<(), String> {
        Ok(())
    }
}

/// A violated invariant.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Violation {
    pub at: Time,
    pub invariant: &'static str,
    pub message: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Violation { at, invariant, message } = self;
        write!(f, "{invariant}: {message} (at {} us)", at.0 / 1_000)
    }
}

/// All invariants that are checked fact by fact.
#[derive(Clone, Debug, Default, Hash)]
pub struct Invariants {
    absent_since: absent_since::AbsentSince,
    ack_everywhere: ack_everywhere::AckEverywhere,
    acknowledged_kept: acknowledged_kept::AcknowledgedKept,
    applied_once: applied_once::AppliedOnce,
    bounded_queues: bounded_queues::BoundedQueues,
    committed_prefix: committed_prefix::CommittedPrefix,
    epochs_grow: epochs_grow::EpochsGrow,
    full_refuses: full_refuses::FullRefuses,
    incarnations_grow: incarnations_grow::IncarnationsGrow,
    leases_disjoint: leases_disjoint::LeasesDisjoint,
    monotonic: monotonic::Monotonic,
    one_primary: one_primary::OnePrimary,
    outcomes_kept: outcomes_kept::OutcomesKept,
    read_exclusion: read_exclusion::ReadExclusion,
    refusals_hold: refusals_hold::RefusalsHold,
    revisions_unique: revisions_unique::RevisionsUnique,
    states_agree: states_agree::StatesAgree,
    true_alarms: true_alarms::TrueAlarms,
    true_causes: true_causes::TrueCauses,
    pub watches: watches::Watches,
    well_behaved: well_behaved::WellBehaved,
    /// Collects operations during the run, and checks their history at its end.
    pub linearizable: linearizable::Linearizable,
}

impl Invariants {
    /// Checks a fact against every invariant.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(
        &mut self,
        at: Time,
        fact: &Fact<'_>,
        truth: &GroundTruth,
    ) -> Result<(), Violation> {
        check(&mut self.absent_since, at, fact, truth)?;
        check(&mut self.ack_everywhere, at, fact, truth)?;
        check(&mut self.acknowledged_kept, at, fact, truth)?;
        check(&mut self.applied_once, at, fact, truth)?;
        check(&mut self.bounded_queues, at, fact, truth)?;
        check(&mut self.committed_prefix, at, fact, truth)?;
        check(&mut self.epochs_grow, at, fact, truth)?;
        check(&mut self.full_refuses, at, fact, truth)?;
        check(&mut self.incarnations_grow, at, fact, truth)?;
        check(&mut self.leases_disjoint, at, fact, truth)?;
        check(&mut self.monotonic, at, fact, truth)?;
        check(&mut self.one_primary, at, fact, truth)?;
        check(&mut self.outcomes_kept, at, fact, truth)?;
        check(&mut self.read_exclusion, at, fact, truth)?;
        check(&mut self.refusals_hold, at, fact, truth)?;
        check(&mut self.revisions_unique, at, fact, truth)?;
        check(&mut self.states_agree, at, fact, truth)?;
        check(&mut self.true_alarms, at, fact, truth)?;
        check(&mut self.true_causes, at, fact, truth)?;
        check(&mut self.watches, at, fact, truth)?;
        check(&mut self.well_behaved, at, fact, truth)?;
        check(&mut self.linearizable, at, fact, truth)
    }
}

/// The invariants of transactions, TTLs, leases and collections (rules 36 to 62). They check each
/// commit, and the facts about clients.
#[derive(Clone, Debug, Default)]
pub struct RowInvariants {
    atomic: atomic::Atomic,
    pub changes_dated: changes_dated::ChangesDated,
    commits_visible: commits_visible::CommitsVisible,
    pub cuts_consistent: cuts_consistent::CutsConsistent,
    pub cuts_ordered: cuts_ordered::CutsOrdered,
    expires_on_time: expires_on_time::ExpiresOnTime,
    fields_expire: fields_expire::FieldsExpire,
    pub intents_fit: intents_fit::IntentsFit,
    lease_lifecycle: lease_lifecycle::LeaseLifecycle,
    locks_hold: locks_hold::LocksHold,
    messages_once: messages_once::MessagesOnce,
    pub no_deadlock: no_deadlock::NoDeadlock,
    pages_owned: pages_owned::PagesOwned,
    parts_ordered: parts_ordered::PartsOrdered,
    popped_once: popped_once::PoppedOnce,
    serializable: serializable::Serializable,
    stages_correct: stages_correct::StagesCorrect,
    wound_wait: wound_wait::WoundWait,
}

impl RowInvariants {
    /// Checks a fact against every invariant. `commit` is set if the fact commits an entry.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(
        &mut self,
        at: Time,
        fact: &Fact<'_>,
        commit: Option<&Commit>,
        truth: &GroundTruth,
    ) -> Result<(), Violation> {
        check_either(&mut self.locks_hold, at, fact, commit, truth)?;
        check_either(&mut self.parts_ordered, at, fact, commit, truth)?;
        check_either(&mut self.intents_fit, at, fact, commit, truth)?;
        check_either(&mut self.stages_correct, at, fact, commit, truth)?;
        check_either(&mut self.wound_wait, at, fact, commit, truth)?;
        check_either(&mut self.pages_owned, at, fact, commit, truth)?;
        check_either(&mut self.popped_once, at, fact, commit, truth)?;
        check_either(&mut self.atomic, at, fact, commit, truth)?;
        check_either(&mut self.messages_once, at, fact, commit, truth)?;
        check_either(&mut self.commits_visible, at, fact, commit, truth)?;
        check_either(&mut self.expires_on_time, at, fact, commit, truth)?;
        check_either(&mut self.fields_expire, at, fact, commit, truth)?;
        check_either(&mut self.lease_lifecycle, at, fact, commit, truth)?;
        check_either(&mut self.serializable, at, fact, commit, truth)?;
        check_either(&mut self.changes_dated, at, fact, commit, truth)?;
        check_either(&mut self.cuts_ordered, at, fact, commit, truth)?;
        check_either(&mut self.cuts_consistent, at, fact, commit, truth)
    }
}

fn check_either<I: Invariant>(
    invariant: &mut I,
    at: Time,
    fact: &Fact<'_>,
    commit: Option<&Commit>,
    truth: &GroundTruth,
) -> Result<(), Violation> {
    let Some(commit) = commit else { return check(invariant, at, fact, truth) };
    invariant.check_commit(commit, truth).map_err(|message| {
        let Commit { set, revision, entry, .. } = commit;
        let message = format!("{revision:?} of {set} {message}: {entry:?}");
        Violation { at, invariant: I::NAME, message }
    })
}

fn check<I: Invariant>(
    invariant: &mut I,
    at: Time,
    fact: &Fact<'_>,
    truth: &GroundTruth,
) -> Result<(), Violation> {
    let checked = invariant.check(at, fact, truth);
    checked.map_err(|message| Violation { at, invariant: I::NAME, message })
}
