//! State-space reduction for the model checker.
//!
//! The model checker uses timeouts that never fire. Some timestamps are then never compared with
//! anything, but would still make equivalent states differ. The `canonicalize` methods reset such
//! fields to a fixed value, which does not change behaviour.

use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;

use super::{Replica, ReplicaRole};

/// The canonical value of an irrelevant timestamp. No timeout ever fires for it.
pub const NO_TIME: Time = Time(u64::MAX);

/// The assumptions of a model.
#[derive(Clone, Copy, Debug)]
pub struct ModelAssumptions {
    /// Timeouts of at least this length never fire.
    pub never: Span,
    /// The metaserver sends probes and removal queries.
    pub questions: bool,
    /// The store has reads in progress.
    pub reading: bool,
}

impl Replica {
    /// Whether this replica is a secondary that has received its epoch's first message.
    #[must_use]
    pub fn has_joined(&self) -> bool {
        matches!(&self.role, ReplicaRole::Secondary(secondary) if secondary.has_joined())
    }

    /// Whether this replica may be waiting for a read from the store.
    pub(crate) fn is_reading(&self) -> bool {
        match &self.role {
            _ if self.state.resident.is_reading() => true,
            ReplicaRole::Primary(primary) => primary.is_reading(),
            ReplicaRole::Secondary(secondary) => !secondary.reads.is_empty(),
            ReplicaRole::Learner(_) | ReplicaRole::Unassigned => false,
        }
    }

    pub(crate) fn canonicalize(&mut self, now: Time, timing: &Timing, explored: ModelAssumptions) {
        self.state.canonicalize(now, explored);
        if let ReplicaRole::Primary(primary) = &mut self.role {
            primary.canonicalize(timing, explored);
        }
    }
}
