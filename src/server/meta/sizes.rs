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
pub struct Sizes {
    /// What each server takes. A disconnected server counts too: it may come back with the same
    /// limits.
    takes: BTreeMap<ServerId, SizeLimits>,
    /// The largest limits that any server has reported as accepted.
    before: Option<SizeLimits>,
    accepted: Option<SizeLimits>,
    /// Links of the servers that are told what to accept.
    links: BTreeSet<LinkId>,
}

impl Sizes {
    /// Handles a server's report of what it takes and what it accepts so far; `members` are the
    /// servers that hold key sets. Returns what all servers have to accept, and the links on which
    /// to say it.
    pub fn on_told(
        &mut self,
        (server, link): (ServerId, LinkId),
        (takes, accepts): (SizeLimits, SizeLimits),
        members: &BTreeSet<ServerId>,
    ) -> (SizeLimits, Vec<LinkId>) {
        self.links.insert(link);
        self.takes.insert(server, takes);
        let before = self.before.map_or(accepts, |before| before.larger(accepts));
        self.before = Some(before);
        let all = self.takes.values().fold(takes, |all, &it| all.smaller(it));
        // If a server has not reported, it is only known to take what was accepted.
        let is_complete = members.iter().all(|it| self.takes.contains_key(it));
        let accepted = if is_complete { all } else { all.smaller(before) };
        let is_news = self.accepted.replace(accepted) != Some(accepted);
        let told = if is_news { self.links.iter().copied().collect() } else { vec![link] };
        (accepted, told)
    }

    pub fn on_link_end(&mut self, link: LinkId) {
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
    fn tell(sizes: &mut Sizes, id: u16, link: u64, takes: u32, accepts: u32) -> (u32, usize) {
        let members = (1..=3).map(ServerId).collect();
        let said = (limit(takes), limit(accepts));
        let (accepted, told) = sizes.on_told((ServerId(id), LinkId(link)), said, &members);
        (accepted.value_bytes_max, told.len())
    }

    #[test]
    fn the_last_server_raises_the_limit_for_all() {
        let mut sizes = Sizes::default();
        assert_eq!(tell(&mut sizes, 1, 1, 10, 10), (10, 1));
        assert_eq!(tell(&mut sizes, 2, 2, 10, 10), (10, 1));
        assert_eq!(tell(&mut sizes, 3, 3, 10, 10), (10, 1));
        assert_eq!(tell(&mut sizes, 1, 4, 80, 10), (10, 1));
        // The metaserver is restarted: it does not know yet what servers 2 and 3 take.
        let mut sizes = Sizes::default();
        assert_eq!(tell(&mut sizes, 1, 1, 80, 10), (10, 1));
        assert_eq!(tell(&mut sizes, 2, 2, 80, 10), (10, 1));
        sizes.on_link_end(LinkId(1));
        assert_eq!(tell(&mut sizes, 3, 3, 80, 10), (80, 2), "whoever has a link is told");
        assert_eq!(tell(&mut sizes, 3, 5, 20, 80), (20, 3), "a lower limit counts at once");
    }
}
