//! Members that the metaserver does not reach, although the other members do (rules 80 and 81).
//!
//! Their key sets keep serving, so no member confirms a failure. But such a primary can neither
//! copy its key set nor remove a secondary, and such a secondary cannot be promoted. So it is
//! replaced like a server that is down, without a moment with fewer replicas:
//!
//! ```text
//!   target without it --> a secondary is promoted, and it stays a member --> copy --> removed
//! ```

use tandem_protocol::types::{KeySet, Member};

use super::Repair;
use crate::context::ClusterStateRef;

impl Repair {
    /// Whether the primary of `set` is suspected, but a secondary still grants it leases.
    pub(crate) fn is_primary_vouched_for(&self, state: ClusterStateRef, set: KeySet) -> bool {
        let Some(configuration) = state.ledger.configuration(set) else { return false };
        let epoch = self.epoch(set);
        let probes = epoch.probes.iter().filter(|&(&member, _)| state.is_up(member));
        let mut replies = probes.filter_map(|(_, it)| it.reply(state.now, &state.options.timing));
        state.is_suspected(configuration.primary)
            && !epoch.has_resigned
            && replies.any(|report| report.lease_may_be_held)
    }

    /// Whether that has lasted longer than the last lease of a dead primary.
    pub(crate) fn is_open_unseen(&self, state: ClusterStateRef, set: KeySet) -> bool {
        let retry = state.options.timing.retry;
        self.is_primary_vouched_for(state, set)
            && self.epoch(set).faulty_since.is_some_and(|at| state.now.since(at) > retry)
    }
}

/// Whether `member` has been suspected for long, and available servers have its place in the target
/// of `set`.
pub(super) fn is_replaced(state: ClusterStateRef, set: KeySet, member: Member) -> bool {
    let target = state.ledger.target(set);
    state.is_suspected(member)
        && state.downtime(member.server) >= state.options.stall_timeout()
        && target.len() >= state.ledger.cluster().replicas.into()
        && target.iter().all(|&server| state.available(server).is_some())
        && !state.is_mass_failure()
}
