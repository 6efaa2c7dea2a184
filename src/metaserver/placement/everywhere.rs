//! With `replicas = "all"`, decides which servers hold the key sets (rule 80).
//!
//! One full member blocks the writes of every key set, so a server joins only if it has space for
//! all of them. A member that fills up stays, because its replicas may be the only ones in their
//! zone or on a working disk.

use std::collections::BTreeSet;

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::SetRow;
use tandem_protocol::space::{DataSize, SpaceLevel};
use tandem_protocol::types::{Member, ServerId};
use tandem_protocol::view::SetState;

use super::{Placement, PlacementPass};
use crate::context::{ClusterStateRef, saturating_u16};
use crate::repair::Repair;
use crate::replication;

impl Placement {
    /// The number of servers that should hold replicas. One that has none does not count while it
    /// is down, or nearly full and unable to join. It then deletes its stale replicas.
    pub(crate) fn replicas_everywhere(&self, state: ClusterStateRef, repair: &Repair) -> u16 {
        let known = state.registry.listed().filter(|&id| state.ledger.server(id).is_some());
        let is_full = |it: Member| {
            self.usage.level(it.server) >= SpaceLevel::High
                && !self.fits_all_sets(state, repair, it)
        };
        let is_kept_out =
            |id| state.ledger.replica_count(id) == 0 && state.connected(id).is_none_or(is_full);
        let servers = known.filter(|&id| !self.is_vacating(state, id) && !is_kept_out(id)).count();
        saturating_u16(servers).max(replication::write_floor(state.options, state.ledger))
    }

    pub(super) fn match_replicas_to_servers(&self, pass: &mut PlacementPass) {
        let state = pass.state();
        let replicas = self.replicas_everywhere(state, pass.repair);
        if state.ledger.cluster().replicas != replicas {
            pass.cx.ledger.cluster_mut().replicas = replicas;
            pass.sweep();
        }
    }

    /// The servers that must not join a target. Other replication factors have none.
    pub(super) fn unfit_servers(&self, pass: &PlacementPass) -> BTreeSet<ServerId> {
        let state = pass.state();
        if !replication::is_everywhere(state.options, state.ledger) {
            return BTreeSet::new();
        }
        let fits = |member| self.fits_all_sets(state, pass.repair, member);
        let is_unfit = |&id: &ServerId| {
            self.usage.is_awaited(state.now, id)
                || self.usage.level(id) >= SpaceLevel::Hard
                || state.ledger.replica_count(id) == 0 && !state.connected(id).is_some_and(fits)
        };
        state.ledger.server_ids().filter(is_unfit).collect()
    }

    /// A server that counts as a replica of every key set, but has no space for `row`.
    pub(crate) fn undersized_server(
        &self,
        state: ClusterStateRef,
        repair: &Repair,
        row: &SetRow,
    ) -> Option<ServerId> {
        let is_counted = |row: &SetRow| {
            row.state == SetState::Lost || self.usage.size_of(state.ledger, row.set).is_some()
        };
        if !replication::is_everywhere(state.options, state.ledger)
            || row.target.len() >= state.ledger.cluster().replicas.into()
        {
            return None;
        }
        let lacks_space = |member: Member| match state.ledger.replica_count(member.server) {
            0 => {
                self.usage.level(member.server) < SpaceLevel::High
                    && state.ledger.sets().all(is_counted)
                    && !self.fits_all_sets(state, repair, member)
            }
            _ => !self.usage.is_awaited(state.now, member.server),
        };
        let outsiders = state.registry.listed().filter(|id| !row.target.contains(id));
        let wanted = outsiders.filter(|&id| !self.is_vacating(state, id));
        wanted.filter_map(|id| state.available(id)).find(|&it| lacks_space(it)).map(|it| it.server)
    }

    /// Whether `member` stays below `space_high` with all key sets. A stale replica needs only
    /// its growth, which is an estimate. So the server may approach `space_hard` only if it has one
    /// of each key set, and would be the second replica.
    fn fits_all_sets(&self, state: ClusterStateRef, repair: &Repair, member: Member) -> bool {
        let server = member.server;
        let is_second = state.ledger.sets().any(|row| row.target.len() < 2)
            || planted(Mutant::ThirdReplicaJoinsNearlyFull);
        let mut limit = if is_second { SpaceLevel::Hard } else { SpaceLevel::High };
        let mut needed = 0_u64;
        for &SetRow { set, .. } in state.ledger.sets().filter(|row| row.state != SetState::Lost) {
            let footprint = self.usage.size_of(state.ledger, set).map(DataSize::footprint);
            let bytes = if repair.may_have_data(state, set, member) {
                let held = self.usage.last_held(set, server);
                footprint.zip(held).map_or(0, |(now, then)| now.saturating_sub(then))
            } else if let Some(footprint) = footprint {
                limit = SpaceLevel::High;
                footprint
            } else {
                // The members are still counting, as after a start of the cluster.
                return self.usage.space(server).is_none();
            };
            needed = needed.saturating_add(bytes);
        }
        self.usage.level(server) < limit && !self.usage.reaches_with(state, server, needed, limit)
    }
}
