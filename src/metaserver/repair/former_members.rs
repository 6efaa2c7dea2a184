//! Former members: a replica that has failed and was replaced may have the only intact copy of a
//! range that the members have lost (rule 76).
//!
//! ```text
//!   `RepairImpossible` --> the former member is resynced, and added --> the primary repairs itself
//!     --> the replica is surplus, and is removed as after a move
//! ```
//!
//! Until then, the former member keeps its data, and the primary keeps its role: a replica that was
//! copied later does not know which keys have changed since the former member left.

use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};

use tandem_protocol::damage::REPAIR_RETRY_INTERVAL;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Configuration, KeySet, Member, ServerId};

use super::Repair;
use crate::context::ClusterStateRef;
use crate::scheduler::ReconcileQueue;

/// A report of damage is valid for this many of the intervals at which its primary repeats it.
const REPORT_INTERVALS: u64 = 3;

/// The servers that may have a stale replica of one key set.
#[derive(Clone, Debug, Default)]
pub(super) struct FormerMembers {
    servers: BTreeSet<ServerId>,
    /// When the primary last reported a range that no member has.
    damage_reported: Option<Time>,
}

/// The servers affect nothing without damage or full disks, which the model checker does not have.
impl Hash for FormerMembers {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.damage_reported.map(|at| (at, &self.servers)).hash(hasher);
    }
}

impl FormerMembers {
    /// Records the members that leave because they have failed: they are still in the `target`, or
    /// are `suspected`.
    pub(super) fn on_change(
        &mut self,
        old: &Configuration,
        new: &Configuration,
        target: &[ServerId],
        suspected: &[ServerId],
    ) {
        let has_failed = |server: &ServerId| target.contains(server) || suspected.contains(server);
        self.servers.extend(old.members().map(|it| it.server).filter(has_failed));
        self.servers.retain(|&server| new.members().all(|it| it.server != server));
    }

    pub(super) fn contains(&self, server: ServerId) -> bool {
        self.servers.contains(&server)
    }

    /// Records whether `server` has a complete replica on its disk.
    pub(super) fn set_has_replica(&mut self, server: ServerId, has_replica: bool) {
        if has_replica {
            self.servers.insert(server);
        } else {
            self.servers.remove(&server);
        }
    }
}

impl Repair {
    /// Whether `server` has failed as a member of `set`, and was not told to delete its replica.
    pub(crate) fn is_former_member(&self, set: KeySet, server: ServerId) -> bool {
        self.set(set).former_members.contains(server)
    }

    /// No member of `set` has one of the damaged ranges of `primary`. Returns whether a former
    /// member may have it.
    pub(crate) fn on_repair_impossible(
        &mut self,
        state: ClusterStateRef,
        agenda: &mut ReconcileQueue,
        primary: Member,
        set: KeySet,
    ) -> bool {
        let is_primary = state.ledger.configuration(set).is_some_and(|it| it.primary == primary);
        if !is_primary || planted(Mutant::FormerMemberIgnored) {
            return false;
        }
        let repair = self.set_mut(set);
        repair.former_members.damage_reported = Some(state.now);
        // The key set may never open without an earlier primary's disk, which waits to register.
        if !planted(Mutant::RegistrationAwaitsDamaged) {
            repair.epoch.has_reported_damage = true;
            repair.deposed.clear();
        }
        agenda.add(set);
        self.possible_sources(state, set).next().is_some()
    }

    /// The former members of `set`, available or not, if it has damage that no member can repair.
    pub(super) fn possible_sources<'a>(
        &'a self,
        state: ClusterStateRef<'a>,
        set: KeySet,
    ) -> impl Iterator<Item = ServerId> + 'a {
        let FormerMembers { servers, damage_reported } = &self.set(set).former_members;
        let validity = REPAIR_RETRY_INTERVAL.scaled(REPORT_INTERVALS, 1);
        let is_damaged = damage_reported.is_some_and(|at| state.now.since(at) < validity);
        let members =
            move || state.ledger.configuration(set).into_iter().flat_map(|it| it.members());
        let servers = servers.iter().copied().take_while(move |_| is_damaged);
        servers.filter(move |&server| members().all(|it| it.server != server))
    }

    /// Whether the primary of `set` keeps its role until a former member has been resynced.
    pub(super) fn awaits_former_member(&self, state: ClusterStateRef, set: KeySet) -> bool {
        let primary = state.ledger.configuration(set).map(|it| it.primary.server);
        primary.is_some_and(|it| state.ledger.target(set).contains(&it))
            && self.possible_sources(state, set).next().is_some()
    }
}
