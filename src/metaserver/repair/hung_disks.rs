//! Removes a worker whose disk hangs from its idle key sets too (rule 16).
//!
//! A write reveals a stalled disk only in its own key set. The others would pause at their next
//! write, one after the other, and count the worker as a replica until then.
//!
//! A report only starts the usual steps: the primary resigns, or confirms the removal of its
//! secondary. So a false report costs a resync, but no write.

use std::collections::BTreeMap;

use tandem_protocol::message::SlowDisk;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{LinkId, Member};

use super::Repair;
use crate::context::ClusterStateRef;

/// The latest report of each worker whose sync hangs: its time, and the duration of the sync.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct HungSyncs(BTreeMap<LinkId, (Time, Span)>);

impl HungSyncs {
    /// Returns whether the sync of the previous report still hangs. By then, the other workers on
    /// the same storage have reported theirs.
    fn record(&mut self, now: Time, link: LinkId, latency: Span) -> bool {
        self.0.retain(|_, (reported_at, _)| now.since(*reported_at) <= SlowDisk::REPORT_VALIDITY);
        let previous = self.0.remove(&link);
        if latency >= SlowDisk::HUNG_AFTER {
            self.0.insert(link, (now, latency));
        }
        previous.is_some_and(|(_, earlier)| latency > earlier)
    }
}

impl Repair {
    /// The worker at `link` reports the latency of its syncs. Returns whether it has to leave any
    /// key set.
    pub(crate) fn on_slow_disk(
        &mut self,
        state: ClusterStateRef,
        link: LinkId,
        member: Member,
        latency: Span,
    ) -> bool {
        if !self.hung_syncs.record(state.now, link, latency) || planted(Mutant::HungDiskKept) {
            return false;
        }
        let mut has_to_leave = false;
        for set in state.ledger.key_sets().filter(|&set| state.link_to(member, set) == Some(link)) {
            let Some(configuration) = state.ledger.configuration(set) else { continue };
            let can_continue = |other: Member| {
                state.is_available(other)
                    && state
                        .link_to(other, set)
                        .is_some_and(|it| !self.hung_syncs.0.contains_key(&it))
            };
            let is_dispensable = if configuration.primary == member {
                configuration.secondaries.iter().any(|&other| can_continue(other))
            } else {
                configuration.secondaries.contains(&member) && can_continue(configuration.primary)
            };
            if is_dispensable {
                self.epoch_mut(set).hung_members.insert(member);
                has_to_leave = true;
            }
        }
        has_to_leave
    }
}
