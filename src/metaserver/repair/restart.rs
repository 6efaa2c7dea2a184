//! Servers that restart with their data (rules 7, 10, 11, 12 and 75).
//!
//! With durable servers, a proof of death concerns only a process: the next process may recover its
//! data, until the server registers without that data or is fenced. Until then, the dead member is
//! not removed without its primary's confirmation, and its key sets are not lost. A process that
//! has recovered the data takes its predecessor's place in every configuration, without a copy.

use std::collections::BTreeSet;

use tandem_protocol::message::{LogEnd, StoredKeySetReport};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, KeySet, Member, ServerId};

use super::Repair;
use crate::context::{ClusterStateRef, MetaContext};

/// After a full cluster outage, servers get this long to restart, so that the first one does not
/// become the only replica of data that the others hold as well.
const RESTART_WAIT: Span = Span::from_millis(5_000);

impl Repair {
    /// `member` has just been proven dead.
    pub(crate) fn on_dead(&mut self, state: ClusterStateRef, member: Member) {
        if state.options.durable && state.in_grace_period() {
            self.dead_at_startup.insert(member);
        }
    }

    /// Whether the roles of a dead member are reserved for its next process. It was found dead when
    /// this metaserver started, so the whole cluster may have been down.
    pub(super) fn awaits_restart(&self, state: ClusterStateRef, member: Member) -> bool {
        state.now < state.detector.grace_ends() + RESTART_WAIT
            && self.dead_at_startup.contains(&member)
            && state.may_return(member)
    }

    /// Whether a dead secondary stays a member even if its primary would confirm the removal. Every
    /// server was found dead, and the first one to restart must not remove the others.
    pub(super) fn awaits_full_restart(&self, state: ClusterStateRef, secondary: Member) -> bool {
        let was_dead = |server| self.dead_at_startup.iter().any(|it| it.server == server);
        self.awaits_restart(state, secondary) && state.ledger.server_ids().all(was_dead)
    }

    /// Whether `member`, whose death is not proven, may still serve requests. Other members may
    /// reach it while the metaserver cannot. So each key set that it leads needs a failover first,
    /// which probes those members, unless none of them is up.
    pub(crate) fn may_still_serve(&self, state: ClusterStateRef, member: Member) -> bool {
        let awaits_failover = |set| {
            state.ledger.configuration(set).is_some_and(|it| {
                it.primary == member && it.secondaries.iter().any(|&other| state.is_up(other))
            })
        };
        !state.is_suspected(member)
            || state.ledger.key_sets().any(awaits_failover)
            || self.may_hold_lease(state, member)
    }

    /// Whether `member` was the primary of a key set whose next primary has not opened. The next
    /// primary waits until its leases to `member` expire, unless `member` is declared dead.
    fn may_hold_lease(&self, state: ClusterStateRef, member: Member) -> bool {
        // A next primary that is down does not count: after a power failure all are down, and none
        // could open before the others have registered.
        let successor_waits = |&set: &KeySet| {
            let next = state.ledger.configuration(set).map(|it| it.primary);
            let epoch = self.epoch(set);
            !epoch.has_opened
                && !epoch.has_reported_damage
                && next.is_some_and(|it| it != member && state.is_up(it))
        };
        // `deposed` has the failovers of this process, and the recoveries those of earlier ones.
        let recoveries = state.ledger.open_recoveries().filter(|it| it.failed == member);
        self.sets.iter().any(|it| it.deposed.contains(&member))
            || recoveries.flat_map(|it| &it.primary_of).any(successor_waits)
    }

    /// Records where the logs end that a restarted process of `server` has recovered.
    pub(crate) fn on_logs_recovered(&mut self, server: ServerId, stored: &[StoredKeySetReport]) {
        let logs: Vec<LogEnd> = stored.iter().filter_map(|it| it.end).collect();
        for (set, repair) in (0..=u16::MAX).map(KeySet).zip(&mut self.sets) {
            let end = logs.iter().find(|it| it.set == set).map(|it| (it.epoch, it.op));
            repair.recovered_logs.insert(server, end.unwrap_or_default());
            repair.former_members.set_has_replica(server, end.is_some());
            repair.removals.on_restart(server, end.is_some());
        }
    }

    /// Substitutes `restarted` for its predecessor, in a new epoch of each of its key sets.
    ///
    /// A lost key set stays lost (rule 12). Its last configuration can name the predecessor,
    /// because a rebuild does not know which servers were fenced.
    ///
    /// The key sets in `lost` keep the dead predecessor, as after the loss of the whole disk. They
    /// continue with another member, wait for one that may return, or are lost (rule 75).
    pub(crate) fn replace_predecessor(
        &mut self,
        cx: &mut MetaContext,
        predecessor: Member,
        restarted: Member,
        lost: &BTreeSet<KeySet>,
    ) {
        let substitute = |member: Member| if member == predecessor { restarted } else { member };
        let is_intact = |set: &KeySet| !lost.contains(set) || planted(Mutant::DamagedLogInherits);
        for set in cx.ledger.key_sets().filter(is_intact) {
            let Some(row) = cx.ledger.set(set) else { continue };
            let Some(old) = cx.ledger.configuration(set) else { continue };
            let was_ex_member = row.ex_member.is_some_and(|(member, _)| member == predecessor);
            if old.contains(predecessor) {
                let secondaries = old.secondaries.iter().copied().map(substitute).collect();
                let new = Configuration { primary: substitute(old.primary), secondaries, ..*old };
                let primary = self.primary_after_restart(cx.state(), set, &new, restarted);
                self.install(cx, set, primary, new.members().filter(|&it| it != primary).collect());
            }
            if was_ex_member && let Some(row) = cx.ledger.set_mut(set) {
                row.ex_member = row.ex_member.map(|(_, op)| (restarted, op));
            }
        }
    }

    /// The primary of `set` after `restarted` has taken its predecessor's place. A restarted
    /// primary regains its role only if no other member can have more writes, because a disk can be
    /// slightly older than its generation shows. Members that kept running have every acknowledged
    /// write. Among restarted members, the one with the longest log has them.
    fn primary_after_restart(
        &self,
        state: ClusterStateRef,
        set: KeySet,
        new: &Configuration,
        restarted: Member,
    ) -> Member {
        let log_end = |member: Member| self.set(set).recovered_logs.get(&member.server).copied();
        let is_established = new.primary != restarted
            && (self.epoch(set).has_opened || log_end(new.primary).is_none());
        if is_established || log_end(restarted).is_none() || planted(Mutant::HeirLeads) {
            return new.primary;
        }
        let others = || new.members().filter(|&it| it != restarted && state.is_up(it));
        let prepared = |member: &Member| {
            state.detector.last_report(member.server, set).map(|it| it.prepared).unwrap_or_default()
        };
        if let Some(survivor) = others().filter(|&it| log_end(it).is_none()).max_by_key(prepared) {
            return survivor;
        }
        let longest =
            others().chain([restarted]).max_by_key(|&it| (log_end(it), it == new.primary));
        longest.unwrap_or(new.primary)
    }
}
