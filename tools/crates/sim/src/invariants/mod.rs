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
pub mod bounded_queues;
pub mod calm;
pub mod committed_prefix;
pub mod epochs_grow;
pub mod full_refuses;
pub mod healed;
pub mod incarnations_grow;
pub mod leases_disjoint;
pub mod linearizable;
pub mod monotonic;
pub mod one_primary;
pub mod read_exclusion;
pub mod refusals_hold;
pub mod revisions_unique;
pub mod settings_kept;
pub mod states_agree;
pub mod true_alarms;
pub mod true_causes;
pub mod watches;
pub mod well_behaved;

use std::fmt;

use tandem_protocol::time::Time;

use crate::oracle::{Fact, GroundTruth};

/// A property of every run.
pub trait Invariant {
    const NAME: &'static str;

    /// Checks a fact.
    ///
    /// # Errors
    /// Describes how the fact violates the invariant.
    fn check(&mut self, at: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String>;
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

fn check<I: Invariant>(
    invariant: &mut I,
    at: Time,
    fact: &Fact<'_>,
    truth: &GroundTruth,
) -> Result<(), Violation> {
    let checked = invariant.check(at, fact, truth);
    checked.map_err(|message| Violation { at, invariant: I::NAME, message })
}

#[cfg(test)]
pub(super) mod tests {
    //! Builders of facts for the tests of the invariants.

    use std::rc::Rc;

    use tandem_protocol::message::{Command, Reply, Request};
    use tandem_protocol::types::{
        Configuration, EntryChange, Epoch, Incarnation, Key, LossEpoch, Member, Op, Origin,
        Position, ReplicationLogEntry, RequestNumber, Revision, ServerId, SessionId, Value,
        Written,
    };

    use super::*;

    pub fn member(server: u16, incarnation: u64) -> Member {
        Member { server: ServerId(server), incarnation: Incarnation(incarnation) }
    }

    pub fn configuration(epoch: u64, primary: Member, secondaries: &[Member]) -> Configuration {
        let secondaries = secondaries.to_vec();
        Configuration { loss_epoch: LossEpoch(0), epoch: Epoch(epoch), primary, secondaries }
    }

    pub fn origin(session: u128, number: u64) -> Origin {
        Origin {
            session: SessionId(session),
            number: RequestNumber(number),
            answered_below: RequestNumber(0),
            base: Revision::default(),
        }
    }

    pub fn entry(
        epoch: u64,
        op: u64,
        key: &'static str,
        value: &'static str,
    ) -> Rc<ReplicationLogEntry> {
        Rc::new(ReplicationLogEntry {
            epoch: Epoch(epoch),
            first_epoch: Epoch(epoch),
            op: Op(op),
            origin: Some(origin(1, op)),
            key: Key::from_static(key.as_bytes()),
            change: EntryChange::Put(Value::from_static(value.as_bytes())),
            written: Written::Stored,
        })
    }

    pub fn position(epoch: u64, op: u64) -> Position {
        Position { loss_epoch: LossEpoch(0), epoch: Epoch(epoch), op: Op(op) }
    }

    pub fn revision(op: u64) -> Revision {
        Revision { loss_epoch: LossEpoch(0), op: Op(op) }
    }

    pub fn put(key: &'static str, value: &'static str) -> Command {
        Command::Put {
            key: Key::from_static(key.as_bytes()),
            value: Value::from_static(value.as_bytes()),
        }
    }

    pub fn get(key: &'static str) -> Command {
        Command::Get { key: Key::from_static(key.as_bytes()) }
    }

    pub fn request(operation: Command, origin: Option<Origin>) -> Request {
        Request { origin, ..Request::new(operation) }
    }

    pub fn stored(epoch: u64, op: u64) -> Reply {
        Reply::committed(position(epoch, op), Written::Stored)
    }

    pub fn absent(epoch: u64, op: u64) -> Reply {
        Reply::Absent { position: position(epoch, op) }
    }

    /// Passes facts to one invariant, and adds each fact to the ground truth after its check.
    pub fn run<I: Invariant + Default>(facts: &[Fact<'_>]) -> Result<(), String> {
        let (mut invariant, mut truth) = (I::default(), GroundTruth::default());
        for (index, fact) in facts.iter().enumerate() {
            invariant.check(Time(index as u64), fact, &truth)?;
            truth.add(fact);
        }
        Ok(())
    }
}
