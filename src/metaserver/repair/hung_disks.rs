//! Removes a server whose disk hangs from its idle key sets too (rule 16).
//!
//! A write reveals a stalled disk only in its own key set. The others would pause at their next
//! write, one after the other, and count the server as a replica until then.
//!
//! A report only starts the usual steps: the primary resigns, or confirms the removal of its
//! secondary. So a false report costs no more than any failover, and a resync.

use std::collections::BTreeMap;

use tandem_protocol::message::SlowDisk;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Member, ServerId, WorkerId};

use super::Repair;
use crate::context::ClusterStateRef;
use crate::replication::write_floor;

/// The latest report of each worker whose sync hangs: its time, and the duration of the sync.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct HungSyncs(BTreeMap<(ServerId, WorkerId), (Time, Span)>);

impl HungSyncs {
    /// Returns whether the sync of the previous report still hangs. By then, the other replicas of
    /// the same write have reported theirs.
    fn record(&mut self, now: Time, worker: (ServerId, WorkerId), latency: Span) -> bool {
        self.0.retain(|_, (reported_at, _)| now.since(*reported_at) <= SlowDisk::REPORT_VALIDITY);
        let previous = self.0.remove(&worker);
        if latency >= SlowDisk::HUNG_AFTER {
            self.0.insert(worker, (now, latency));
        }
        previous.is_some_and(|(_, earlier)| latency > earlier)
    }

    /// Several hung servers may share their storage with idle ones, which cannot tell.
    fn are_only_on(&self, server: ServerId) -> bool {
        self.0.keys().all(|&(reporter, _)| reporter == server)
    }
}

impl Repair {
    /// A worker of `member` reports the latency of its syncs. All workers of a server share one
    /// disk. Returns whether `member` has to leave any key set.
    pub(crate) fn on_slow_disk(
        &mut self,
        state: ClusterStateRef,
        member: Member,
        worker: WorkerId,
        latency: Span,
    ) -> bool {
        if !self.hung_syncs.record(state.now, (member.server, worker), latency)
            || !self.hung_syncs.are_only_on(member.server)
            || planted(Mutant::HungDiskKept)
        {
            return false;
        }
        let members_min = usize::from(write_floor(state.options, state.ledger));
        let mut has_to_leave = false;
        for set in state.ledger.key_sets().filter(|&set| state.ledger.is_member(set, member)) {
            let members = state.ledger.configuration(set).into_iter().flat_map(|it| it.members());
            // A removal that does not let writes continue would only discard a replica.
            if members.filter(|&it| it != member && state.is_available(it)).count() >= members_min {
                self.epoch_mut(set).hung_members.insert(member);
                has_to_leave = true;
            }
        }
        has_to_leave
    }
}
