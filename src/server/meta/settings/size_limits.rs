//! Negotiates the cluster's maximum key and value sizes: the minimum over all servers.
//!
//! Limits are raised by a rolling restart. A value that only some servers support could not be
//! replicated, so all servers enforce the smallest limits until the last one has been restarted.
//! This is not part of the state machine, because limits do not affect placement.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::SizeLimits;
use tandem_protocol::types::{LinkId, ServerId};

/// The limits that servers have reported since the metaserver started.
#[derive(Debug, Default)]
pub struct SizeLimitNegotiator {
    /// Each server's configured limits. A disconnected server still counts, because it may return
    /// with the same limits.
    configured: BTreeMap<ServerId, SizeLimits>,
    /// The largest limits that any server has reported as being in effect.
    before: Option<SizeLimits>,
    accepted: Option<SizeLimits>,
    /// The links on which changes are announced.
    links: BTreeSet<LinkId>,
}

impl SizeLimitNegotiator {
    /// Handles a server's report of its configured limits and the limits that it currently
    /// enforces. `members` are the servers that hold replicas. Returns the limits that all servers
    /// must enforce, and the links on which to announce them.
    pub fn on_report(
        &mut self,
        server: ServerId,
        link: LinkId,
        configured: SizeLimits,
        accepts: SizeLimits,
        members: &BTreeSet<ServerId>,
    ) -> (SizeLimits, Vec<LinkId>) {
        self.links.insert(link);
        self.configured.insert(server, configured);
        let before = self.before.map_or(accepts, |before| before.larger(accepts));
        self.before = Some(before);
        let all = self.configured.values().fold(configured, |all, &it| all.smaller(it));
        // A server that has not reported is only known to support the limits that were in effect.
        let is_complete = members.iter().all(|it| self.configured.contains_key(it));
        let accepted = if is_complete { all } else { all.smaller(before) };
        let has_changed = self.accepted.replace(accepted) != Some(accepted);
        let notified = if has_changed { self.links.iter().copied().collect() } else { vec![link] };
        (accepted, notified)
    }

    pub fn on_disconnect(&mut self, link: LinkId) {
        self.links.remove(&link);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: no size is accepted that any server would reject, and a raised limit takes effect once
    //! the last server has it, even across a metaserver restart.
    //! Method: a rolling restart of three servers with a higher limit.

    use super::*;

    fn limit(value_bytes_max: u32) -> SizeLimits {
        SizeLimits { key_bytes_max: 1_024, value_bytes_max }
    }

    /// Reports the limits of server `id` on `link`. Returns the negotiated value size, and the
    /// number of servers that are notified.
    fn report(
        size_limits: &mut SizeLimitNegotiator,
        id: u16,
        link: u64,
        configured: u32,
        accepts: u32,
    ) -> (u32, usize) {
        let members = (1..=3).map(ServerId).collect();
        let (configured, accepts) = (limit(configured), limit(accepts));
        let (accepted, notified) =
            size_limits.on_report(ServerId(id), LinkId(link), configured, accepts, &members);
        (accepted.value_bytes_max, notified.len())
    }

    #[test]
    fn the_last_server_raises_the_limit_for_all() {
        let mut size_limits = SizeLimitNegotiator::default();
        assert_eq!(report(&mut size_limits, 1, 1, 10, 10), (10, 1));
        assert_eq!(report(&mut size_limits, 2, 2, 10, 10), (10, 1));
        assert_eq!(report(&mut size_limits, 3, 3, 10, 10), (10, 1));
        assert_eq!(report(&mut size_limits, 1, 4, 80, 10), (10, 1));
        // The metaserver restarts, and does not yet know the limits of servers 2 and 3.
        let mut size_limits = SizeLimitNegotiator::default();
        assert_eq!(report(&mut size_limits, 1, 1, 80, 10), (10, 1));
        assert_eq!(report(&mut size_limits, 2, 2, 80, 10), (10, 1));
        size_limits.on_disconnect(LinkId(1));
        assert_eq!(
            report(&mut size_limits, 3, 3, 80, 10),
            (80, 2),
            "every connected server is notified"
        );
        assert_eq!(
            report(&mut size_limits, 3, 5, 20, 80),
            (20, 3),
            "a lower limit applies immediately"
        );
    }
}
