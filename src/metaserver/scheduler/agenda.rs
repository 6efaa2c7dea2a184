//! The agenda: the work queue of key sets that the next pass examines.
//!
//! A key set is added when its row changes, when a heartbeat report on it changes, or when a
//! server's message names it. It is removed once it has no work in progress. A **sweep** adds all
//! key sets. It follows any change that affects a whole server, and also runs periodically, because
//! some steps are triggered by time alone.

use std::collections::BTreeSet;

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use crate::context::ClusterStateRef;
use crate::state::Ledger;

/// The maximum interval between two sweeps.
const SWEEP_INTERVAL: Span = Span::from_millis(1_000);

#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct ReconcileQueue {
    sets: BTreeSet<KeySet>,
    /// The first pass at or after this time is a sweep.
    next_sweep: Time,
}

impl ReconcileQueue {
    pub(crate) fn add(&mut self, set: KeySet) {
        self.sets.insert(set);
    }

    /// Adds the key sets that are affected by the current handler's changes to the ledger.
    pub(crate) fn add_changed(&mut self, ledger: &Ledger) {
        self.sets.extend(ledger.dirty_sets());
        if ledger.has_dirty_servers() {
            self.request_sweep();
        }
    }

    /// Makes the next pass a sweep.
    pub(crate) fn request_sweep(&mut self) {
        self.next_sweep = Time(0);
    }

    /// Completes the agenda at the start of a pass.
    pub(crate) fn prepare(&mut self, state: ClusterStateRef) {
        self.add_changed(state.ledger);
        if state.now >= self.next_sweep {
            self.sweep(state);
        }
    }

    /// Adds all key sets now, and schedules the next sweep.
    pub(crate) fn sweep(&mut self, state: ClusterStateRef) {
        self.sets = state.ledger.sets().map(|row| row.set).collect();
        self.next_sweep = state.now + SWEEP_INTERVAL;
        if state.in_grace_period() {
            // Some steps wait for the end of the grace period.
            self.next_sweep = self.next_sweep.min(state.detector.grace_ends());
        }
    }

    pub(crate) fn retain(&mut self, has_work: impl Fn(KeySet) -> bool) {
        self.sets.retain(|&set| has_work(set));
    }

    /// The key sets on the agenda, in ascending order.
    pub(crate) fn sets(&self) -> impl Iterator<Item = KeySet> {
        self.sets.iter().copied()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.sets.is_empty()
    }

    pub(super) fn next_sweep(&self) -> Time {
        self.next_sweep
    }
}
