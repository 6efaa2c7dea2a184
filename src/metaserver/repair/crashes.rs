//! Exponential backoff for servers that keep crashing (rule 9).
//!
//! Each crash of a primary interrupts its key sets, so such a server stays a secondary for a while
//! after its restart. The backoff delays only handovers: a failover still promotes the server. The
//! history is not durable.

use std::collections::BTreeMap;

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Member, ServerId};

use super::Repair;
use crate::context::ClusterStateRef;

/// The production value of `MetaOptions::crash_backoff`.
pub const CRASH_BACKOFF: Span = Span::from_millis(5_000);

/// How often the backoff may double. Crashes are forgotten after twice the longest backoff.
const DOUBLINGS_MAX: u32 = 6;

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct CrashHistory(BTreeMap<ServerId, RecentCrashes>);

#[derive(Clone, Copy, Debug, Hash)]
struct RecentCrashes {
    count: u32,
    restarted: Time,
}

impl Repair {
    /// A new process has superseded `predecessor`. A planned restart ends the backoff.
    pub(crate) fn on_restarted(&mut self, state: ClusterStateRef, predecessor: Member) {
        let CrashHistory(servers) = &mut self.crashes;
        let backoff = state.options.crash_backoff;
        let memory = backoff.scaled(2 << DOUBLINGS_MAX, 1);
        let earlier = servers.remove(&predecessor.server);
        let earlier = earlier.filter(|it| state.now.since(it.restarted) < memory);
        if backoff > Span::ZERO && !state.ledger.has_stopped(predecessor) {
            let count = earlier.map_or(1, |it| it.count.saturating_add(1));
            servers.insert(predecessor.server, RecentCrashes { count, restarted: state.now });
        }
    }

    /// Whether `server` has crashed too often to get its primary roles back now.
    pub(super) fn is_backing_off(&self, state: ClusterStateRef, server: ServerId) -> bool {
        let Some(crashes) = self.crashes.0.get(&server) else { return false };
        let Some(doublings) = crashes.count.checked_sub(2) else { return false };
        let backoff = state.options.crash_backoff.scaled(1 << doublings.min(DOUBLINGS_MAX), 1);
        state.now < crashes.restarted + backoff
    }
}
