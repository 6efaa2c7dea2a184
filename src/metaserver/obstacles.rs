//! Derives what each key set waits for (rule 81).
//!
//! Placement takes a second choice in the pass after a deadline. So whatever is still overdue has
//! none, and is an obstacle. Nothing is stored, and no decision depends on the result.

use std::collections::BTreeMap;

use tandem_protocol::message::{BlockedKeySets, Obstacle};
use tandem_protocol::records::SetRow;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::types::{KeySet, ServerId};
use tandem_protocol::view::SetState;

use crate::status::StatusReporter;

impl StatusReporter<'_> {
    /// The key sets that have an obstacle, grouped by obstacle.
    pub(crate) fn obstacles(&self) -> Vec<BlockedKeySets> {
        let mut found: BTreeMap<Obstacle, Vec<KeySet>> = BTreeMap::new();
        for set in self.state.ledger.key_sets() {
            if let Some(obstacle) = self.obstacle(set) {
                found.entry(obstacle).or_default().push(set);
            }
        }
        found.into_iter().map(|(obstacle, sets)| BlockedKeySets { obstacle, sets }).collect()
    }

    /// The most severe obstacle of `set`. `None` if it is healthy, or on its way.
    pub(crate) fn obstacle(&self, set: KeySet) -> Option<Obstacle> {
        let state = self.state;
        let row = state.ledger.set(set)?;
        if row.state == SetState::Lost {
            let restoring = self.repair.restoring_server(state, set);
            return Some(restoring.map_or(Obstacle::Lost, |server| Obstacle::Restoring { server }));
        }
        let configuration = row.configuration.as_ref()?;
        let primary = configuration.primary.server;
        if !state.has_member_up(row) {
            return Some(Obstacle::MembersDown { primary });
        }
        let is_intact = configuration.members().all(|member| state.is_up(member));
        if self.is_disk_full && !(is_intact && self.repair.is_settled(state, set)) {
            return Some(Obstacle::MetaserverDiskFull);
        }
        self.closed_primary(set, primary)
            .or_else(|| self.missing_server(row, primary))
            .or_else(|| self.blocked_copy(set, primary))
            .or_else(|| self.lacks_receiver(row).then(|| self.missing_receiver(row)))
            .or_else(|| self.stalled_handover(set, primary))
    }

    fn closed_primary(&self, set: KeySet, primary: ServerId) -> Option<Obstacle> {
        let state = self.state;
        let last_open = state.detector.last_open(set).unwrap_or(state.detector.grace_ends());
        let is_overdue = state.now.since(last_open) >= state.options.stall_timeout();
        (is_overdue && !self.is_open(set)).then_some(Obstacle::NotOpen { primary })
    }

    fn missing_server(&self, row: &SetRow, primary: ServerId) -> Option<Obstacle> {
        let state = self.state;
        let timeout = state.options.stall_timeout().min(state.options.replace_after);
        let is_missing =
            |&id: &ServerId| state.available(id).is_none() && state.downtime(id) > timeout;
        let server = row.target.iter().copied().chain([primary]).find(is_missing)?;
        Some(Obstacle::ServerDown { server })
    }

    fn blocked_copy(&self, set: KeySet, from: ServerId) -> Option<Obstacle> {
        let StatusReporter { state, placement, repair, .. } = *self;
        state.missing_replicas(set).find_map(|learner| {
            let server = learner.server;
            let is_stalled =
                repair.is_stalled(state, set, learner) || repair.is_doubtful(state, set, learner);
            let is_full = placement.usage().level(server) >= SpaceLevel::Hard;
            if repair.lacks_space(state, placement, set, learner) || (is_stalled && is_full) {
                return Some(Obstacle::ServerFull { server });
            }
            is_stalled.then_some(Obstacle::CopyStalled { from, to: server })
        })
    }

    fn lacks_receiver(&self, row: &SetRow) -> bool {
        let state = self.state;
        let replicas =
            usize::from(state.ledger.cluster().replicas).min(state.registry.listed().len());
        let is_unwanted = |&id: &ServerId| {
            (state.available(id).is_some() && self.placement.is_vacating(state, id))
                || state.is_stop_overdue(row.set, id)
        };
        // Placement does not look for receivers during the grace period.
        !state.in_grace_period()
            && (row.target.len() < replicas
                || row.target.iter().any(is_unwanted)
                || self.blocks_stop(row.set))
    }

    /// Why `row` has no receiver. If every server should have a replica, one of them lacks space.
    fn missing_receiver(&self, row: &SetRow) -> Obstacle {
        let server = self.placement.undersized_server(self.state, self.repair, row);
        server.map_or(Obstacle::NoReceiver, |server| Obstacle::ServerFull { server })
    }

    /// Whether an in-memory server cannot stop, because no other server takes its last replica.
    fn blocks_stop(&self, set: KeySet) -> bool {
        let StatusReporter { state, placement, repair, .. } = *self;
        !state.options.durable
            && state.needs_substitute(set)
            && state.missing_replicas(set).next().is_none()
            && repair.running_substitute(state, set).is_none()
            && placement.substitute(state, repair, set, &BTreeMap::new()).is_none()
    }

    fn stalled_handover(&self, set: KeySet, from: ServerId) -> Option<Obstacle> {
        let state = self.state;
        let (to, elapsed) = self.repair.handover(state.now, set)?;
        let is_overdue = elapsed >= state.options.stall_timeout()
            || self.placement.has_failed_handover(state.now, set);
        is_overdue.then_some(Obstacle::HandoverStalled { from, to })
    }
}
