//! Members that fail while their key set waits for another copy, as in a move (rule 80).
//!
//! A key set has one learner at a time. Such a member needs only the writes that it has missed, so
//! it rejoins first, even if it has left the target. The other copy then resumes (rule 5).
//!
//! Invariant: a server interrupts one copy at most `REJOINS_MAX` times, so the copy finishes.
//! Outside the target, it does so for at most the stall timeout.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Configuration, KeySet, ServerId};

use super::{Repair, ServerPair};
use crate::context::ClusterStateRef;

/// The longest absence after which a resync is incremental. The change logs cover 15 minutes
/// (rule 5), which must include the time to catch up.
pub(crate) const INCREMENTAL_DOWNTIME_MAX: Span = Span::from_millis(12 * 60_000);

const REJOINS_MAX: u32 = 5;

/// The members that one key set has lost during its current copy.
#[derive(Clone, Debug, Default)]
pub(super) struct RemovalsDuringCopy(BTreeMap<ServerId, Removals>);

#[derive(Clone, Copy, Debug, Default)]
struct Removals {
    latest: Time,
    count: u32,
    has_lost_data: bool,
    is_too_slow: bool,
}

/// The model checker does not run long enough for a removal to expire.
impl Hash for RemovalsDuringCopy {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.eligible().for_each(|(server, _)| server.hash(hasher));
    }
}

impl RemovalsDuringCopy {
    pub(super) fn on_change(
        &mut self,
        now: Time,
        old: &Configuration,
        new: &Configuration,
        target: &[ServerId],
    ) {
        if target.iter().all(|&server| has_server(new, server)) {
            self.0.clear();
        } else if target.iter().any(|&server| !has_server(old, server)) {
            for member in old.members().filter(|member| !has_server(new, member.server)) {
                let removals = self.0.entry(member.server).or_default();
                removals.latest = now;
                removals.count = removals.count.saturating_add(1);
            }
        }
    }

    /// A new process of `server` has registered, before or after its predecessor's removal.
    pub(super) fn on_restart(&mut self, server: ServerId, has_replica: bool) {
        self.0.entry(server).or_default().has_lost_data = !has_replica;
    }

    fn eligible(&self) -> impl Iterator<Item = (ServerId, Time)> {
        self.0.iter().filter_map(|(&server, removals)| {
            let may_rejoin = !removals.has_lost_data
                && !removals.is_too_slow
                && (1..=REJOINS_MAX).contains(&removals.count);
            may_rejoin.then_some((server, removals.latest))
        })
    }
}

impl Repair {
    /// A new process of `server` lacks the data of its predecessor.
    pub(crate) fn on_data_lost(&mut self, server: ServerId) {
        for repair in &mut self.sets {
            repair.former_members.set_has_replica(server, false);
            repair.removals.on_restart(server, false);
        }
    }

    /// Ends the priority of a server that has kept another learner waiting for the stall timeout.
    /// A slow link or disk is a usual reason for moving a replica away.
    pub(super) fn check_rejoin_deadline(&mut self, state: ClusterStateRef, set: KeySet) {
        let repair = self.set_mut(set);
        if let Some(copy) = repair.epoch.copy
            && state.now.since(copy.issued) >= state.options.stall_timeout()
            && state.missing_replicas(set).any(|learner| learner != copy.subject)
            && let Some(removals) = repair.removals.0.get_mut(&copy.subject.server)
        {
            removals.is_too_slow = true;
        }
    }

    /// The servers that can restore a missing replica of `set` sooner than its current copy, once
    /// they are available.
    pub(crate) fn rejoining_servers<'a>(
        &'a self,
        state: ClusterStateRef<'a>,
        set: KeySet,
    ) -> impl Iterator<Item = ServerId> + 'a {
        self.set(set).removals.eligible().filter_map(move |(server, removed_at)| {
            let configuration = state.ledger.configuration(set)?;
            let pair = ServerPair::new(configuration.primary.server, server);
            let is_needed = configuration.copies() < state.ledger.target(set).len()
                && !has_server(configuration, server)
                && !planted(Mutant::RejoinAwaitsMove);
            let can_catch_up = state.options.durable
                && state.registry.is_listed(server)
                && state.now.since(removed_at) < INCREMENTAL_DOWNTIME_MAX
                && !self.links.is_avoided(state.now, pair)
                && !self.links.is_cut(state, pair);
            (is_needed && can_catch_up).then_some(server)
        })
    }
}

fn has_server(configuration: &Configuration, server: ServerId) -> bool {
    configuration.members().any(|member| member.server == server)
}
