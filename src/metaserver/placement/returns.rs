//! Gives a durable server its replicas back if it returns soon after it was replaced (rule 80).
//!
//! Its stale replicas lack only the writes that it has missed, whereas a replacement needs the
//! whole key set. After a finished replacement, the server would delete them, and balancing would
//! then copy its share in full.
//!
//! Invariant: a server is reinstated at most once in `COOLDOWN`, so one that keeps failing cannot
//! keep its replacements from finishing.

use std::collections::BTreeMap;

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, ServerId};

use super::targets::without;
use super::{Placement, PlacementPass};
use crate::context::ClusterStateRef;
use crate::repair::INCREMENTAL_DOWNTIME_MAX;

const COOLDOWN: Span = Span::from_millis(3_600_000);

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct Replacements {
    /// For each server that is down, the servers that have taken its places in the targets.
    successors: BTreeMap<ServerId, BTreeMap<KeySet, ServerId>>,
    reinstated_at: BTreeMap<ServerId, Time>,
}

impl Placement {
    /// `successor` has taken the place of `server` in the target of `set`.
    pub(super) fn on_replaced(
        &mut self,
        state: ClusterStateRef,
        set: KeySet,
        server: ServerId,
        successor: ServerId,
    ) {
        let is_requested = state.detector.is_abandoned(server) || !self.is_active(state, server);
        let reinstated_at = self.replacements.reinstated_at.get(&server);
        let keeps_failing = reinstated_at.is_some_and(|&at| state.now.since(at) < COOLDOWN);
        if state.options.durable && !is_requested && !keeps_failing {
            self.replacements.successors.entry(server).or_default().insert(set, successor);
        }
    }

    /// A new process of `server` lacks the data of its predecessor.
    pub(crate) fn on_data_lost(&mut self, server: ServerId) {
        self.replacements.successors.remove(&server);
    }

    /// This must precede repair, which would let a returned server delete its replicas.
    pub(super) fn reinstate_returned_servers(&mut self, pass: &mut PlacementPass) {
        let state = pass.state();
        let successors = &mut self.replacements.successors;
        successors.retain(|&server, _| state.downtime(server) < INCREMENTAL_DOWNTIME_MAX);
        let returned = successors.extract_if(.., |&server, _| state.available(server).is_some());
        for (server, successors) in Vec::from_iter(returned) {
            self.replacements.reinstated_at.insert(server, pass.cx.now);
            for (set, successor) in successors {
                if self.may_reinstate(pass, set, server, successor) {
                    pass.move_replica(set, successor, server);
                }
            }
        }
    }

    fn may_reinstate(
        &self,
        pass: &PlacementPass,
        set: KeySet,
        server: ServerId,
        successor: ServerId,
    ) -> bool {
        let state = pass.state();
        let Some(configuration) = state.ledger.configuration(set) else { return false };
        let target = state.ledger.target(set);
        // Undoing a finished replacement is balancing, not repair.
        let is_finished = configuration.members().any(|it| it.server == successor);
        target.contains(&successor)
            && state.is_outsider(set, server)
            && pass.repair.is_former_member(set, server)
            && self.is_active(state, server)
            && (self.elastic.is_automatic || !is_finished)
            && self.stalls.allows(state.ledger, set, server)
            && !self.zones.conflicts(server, &without(target, successor))
    }
}
