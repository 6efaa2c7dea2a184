//! A model of cross-shard transactions (rules 36 to 42, and 61) with three key sets.
//!
//! The production replication code has too many states for three key sets, so this model has its
//! own implementation of the rules, on top of an abstract log (`log`). The worlds of
//! `crate::world` check that the production code provides such a log.
//!
//! ```text
//!   coordinator, reader          clients, and the messages in flight
//!   primary                      what a primary decides
//!   actions, steps, read_steps   what can happen next, and its effect
//!   oracle                       atomicity, strict serializability and final decisions
//!   liveness, cuts               deadlocks, recovery and backups
//! ```
//!
//! There is no clock: a timeout may expire at any step.

mod actions;
#[cfg(test)]
mod conformance;
mod coordinator;
mod cuts;
mod describe;
mod keys;
mod liveness;
mod log;
mod oracle;
mod primary;
mod read_steps;
mod reader;
mod spec;
mod steps;
#[cfg(test)]
mod tests;
pub mod worlds;

use std::hash::{Hash, Hasher};
use std::rc::Rc;

pub use spec::TransactionSpec;

use crate::fingerprint::Fingerprint;
use crate::search::{Checked, ModelViolation, State};
use actions::TransactionAction;
use coordinator::Attempt;
use keys::SetId;
use oracle::TransactionOracle;
use primary::ModelPrimary;
use reader::ModelReader;
use spec::{ATTEMPTS_MAX, FaultBudget};

/// A state of a transaction world.
#[derive(Clone, Debug)]
pub struct TransactionWorld {
    spec: Rc<TransactionSpec>,
    primaries: [Rc<ModelPrimary>; SetId::ALL.len()],
    /// Earlier primaries, which still answer from their committed state. What they append never
    /// commits, so it is not stored. Their read leases have expired, so they serve no reads.
    deposed: Vec<Rc<ModelPrimary>>,
    attempts: [Attempt; ATTEMPTS_MAX],
    reader: ModelReader,
    oracle: TransactionOracle,
    faults: FaultBudget,
    /// A property that the last step broke.
    violation: Option<Rc<ModelViolation>>,
}

impl TransactionWorld {
    /// A world in which no key exists, and no client has begun.
    #[must_use]
    pub fn begin(spec: Rc<TransactionSpec>) -> TransactionWorld {
        assert!(spec.programs.len() <= ATTEMPTS_MAX, "too many attempts");
        TransactionWorld {
            primaries: SetId::ALL.map(|set| Rc::new(ModelPrimary::new(set))),
            deposed: Vec::new(),
            attempts: Default::default(),
            reader: ModelReader::new(spec.read),
            oracle: TransactionOracle::default(),
            faults: spec.faults,
            violation: None,
            spec,
        }
    }

    fn primary(&self, set: SetId) -> &ModelPrimary {
        &self.primaries[set.index()]
    }

    fn primary_mut(&mut self, set: SetId) -> &mut ModelPrimary {
        Rc::make_mut(&mut self.primaries[set.index()])
    }

    /// Checks the properties of a state, as opposed to those of a step.
    fn check(&self) -> Checked {
        self.oracle.check_gets(&self.spec, &self.primaries)?;
        liveness::check_no_deadlock(self)?;
        cuts::check_current_instant(self)?;
        // Every other state leads to such a state by commits alone, and has only some of its cuts.
        if self.primaries.iter().all(|it| !it.log.has_window()) {
            cuts::check_restores(self)?;
            liveness::check_drains(self)?;
        }
        Ok(())
    }
}

impl State for TransactionWorld {
    type Action = TransactionAction;

    fn enabled(&self) -> Vec<TransactionAction> {
        actions::enabled(self)
    }

    fn step(&self, action: &TransactionAction) -> Option<TransactionWorld> {
        let mut next = self.clone();
        next.violation = next.take(*action).err().map(Rc::new);
        let shares_primaries =
            self.primaries.iter().zip(&next.primaries).all(|(a, b)| Rc::ptr_eq(a, b));
        let is_unchanged = shares_primaries
            && next.violation.is_none()
            && (&self.attempts, &self.reader) == (&next.attempts, &next.reader);
        (!is_unchanged).then_some(next)
    }

    fn fingerprint(&self) -> u64 {
        let mut fingerprint = Fingerprint::timeless();
        let attempts = &self.attempts[..self.spec.programs.len()];
        (&self.primaries, &self.deposed, attempts, &self.reader).hash(&mut fingerprint);
        (&self.oracle, self.faults, self.violation.is_some()).hash(&mut fingerprint);
        fingerprint.finish()
    }

    fn violation(&self) -> Option<ModelViolation> {
        self.violation.as_deref().cloned().or_else(|| self.check().err())
    }

    fn describe(&self, action: &TransactionAction) -> String {
        describe::step(self, *action)
    }
}
