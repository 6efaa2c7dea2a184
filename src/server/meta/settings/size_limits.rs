//! The longest keys and values that the cluster accepts: those that every server takes.
//!
//! Limits are raised server by server. A value that only some servers take would have no second
//! copy. So all servers accept what the smallest limits allow, until the last server was restarted.
//! This is not part of the state machine, because limits do not affect placement.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::SizeLimits;
use tandem_protocol::types::{LinkId, ServerId};

/// What servers have reported since the metaserver started.
#[derive(Debug, Default)]
pub struct SizeLimitNegotiator {
    /// What each server takes. A disconnected server counts too: it may come back with the same
    /// limits.
    configured: BTreeMap<ServerId, SizeLimits>,
    /// The largest limits that any server has reported as accepted.
    before: Option<SizeLimits>,
    accepted: Option<SizeLimits>,
    /// Links of the servers that are told what to accept.
    links: BTreeSet<LinkId>,
}

impl SizeLimitNegotiator {
    /// Handles a server's report of what it takes and what it accepts so far; `members` are the
    /// servers that hold key sets. Returns what all servers have to accept, and the links on which
    /// to say it.
    pub fn on_report(
        &mut self,
        (server, link): (ServerId, LinkId),
        (configured, accepts): (SizeLimits, SizeLimits),
        members: &BTreeSet<ServerId>,
    ) -> (SizeLimits, Vec<LinkId>) {
        self.links.insert(link);
        self.configured.insert(server, configured);
        let before = self.before.map_or(accepts, |before| before.larger(accepts));
        self.before = Some(before);
        let all = self.configured.values().fold(configured, |all, &it| all.smaller(it));
        // If a server has not reported, it is only known to take what was accepted.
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
    //! Goal: nothing is accepted that a server would refuse, and a raised limit counts once the
    //! last server has it, even if the metaserver was restarted meanwhile.
    //! Method: three servers are restarted with a higher limit, one after the other.

    use super::*;

    fn limit(value_bytes_max: u32) -> SizeLimits {
        SizeLimits { key_bytes_max: 1_024, value_bytes_max }
    }

    /// Reports on link `link` what server `id` takes and accepts. Returns the value size that all
    /// servers accept then, and how many of them are told.
    fn report(
        size_limits: &mut SizeLimitNegotiator,
        id: u16,
        link: u64,
        configured: u32,
        accepts: u32,
    ) -> (u32, usize) {
        let members = (1..=3).map(ServerId).collect();
        let limits = (limit(configured), limit(accepts));
        let (accepted, notified) =
            size_limits.on_report((ServerId(id), LinkId(link)), limits, &members);
        (accepted.value_bytes_max, notified.len())
    }

    #[test]
    fn the_last_server_raises_the_limit_for_all() {
        let mut size_limits = SizeLimitNegotiator::default();
        assert_eq!(report(&mut size_limits, 1, 1, 10, 10), (10, 1));
        assert_eq!(report(&mut size_limits, 2, 2, 10, 10), (10, 1));
        assert_eq!(report(&mut size_limits, 3, 3, 10, 10), (10, 1));
        assert_eq!(report(&mut size_limits, 1, 4, 80, 10), (10, 1));
        // The metaserver is restarted: it does not know yet what servers 2 and 3 take.
        let mut size_limits = SizeLimitNegotiator::default();
        assert_eq!(report(&mut size_limits, 1, 1, 80, 10), (10, 1));
        assert_eq!(report(&mut size_limits, 2, 2, 80, 10), (10, 1));
        size_limits.on_disconnect(LinkId(1));
        assert_eq!(report(&mut size_limits, 3, 3, 80, 10), (80, 2), "whoever has a link is told");
        assert_eq!(report(&mut size_limits, 3, 5, 20, 80), (20, 3), "a lower limit counts at once");
    }
}
