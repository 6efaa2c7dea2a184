//! Shares: how much each server has in the targets, and which server gets the next place.
//!
//! A place is a copy that a server should hold; the first place of a key set is its primary's.
//! Bytes count as if everything that is on its way to a server had arrived, so that many places
//! that are given at once do not fill its disk.

use std::collections::BTreeMap;

use super::MetaServer;
use super::by_server::ByServer;
use crate::protocol::placement;
use crate::protocol::space::{Level, Space, Thresholds};
use crate::protocol::time::Time;
use crate::protocol::types::{KeySet, ServerId};

/// The share of a server with room.
#[derive(Clone, Copy, Debug)]
pub(super) struct Share {
    pub(super) server: ServerId,
    /// Places in the targets.
    pub(super) held: usize,
    /// First places.
    pub(super) led: usize,
    /// It was nearly full lately: the key sets that it gave away would only fill it again.
    pub(super) was_full: bool,
    space: Option<Space>,
}

/// The shares of all servers with room.
#[derive(Clone, Debug)]
pub(super) struct Shares {
    /// By their ids.
    servers: Vec<Share>,
    /// The size of one key set, about.
    set_bytes: u64,
    thresholds: Thresholds,
}

impl Share {
    fn fits(&self, set_bytes: u64, thresholds: Thresholds, below: Level) -> bool {
        self.space.is_none_or(|space| {
            let used = space.used.saturating_add(set_bytes);
            thresholds.level(used, space.capacity, below) < below
        })
    }
}

impl Shares {
    pub(super) fn all(&self) -> &[Share] {
        &self.servers
    }

    pub(super) fn of(&self, server: ServerId) -> Option<&Share> {
        self.servers.get(self.servers.binary_search_by_key(&server, |it| it.server).ok()?)
    }

    /// Whether a server has room for a key set that does not have to move.
    pub(super) fn takes_more(&self, share: &Share) -> bool {
        !share.was_full && share.fits(self.set_bytes, self.thresholds, Level::Soft)
    }

    /// The server with the fewest places among the `wanted` ones that stay below a level with one
    /// more key set. Servers that are `preferred` come first.
    pub(super) fn receiver(
        &self,
        below: Level,
        wanted: impl Fn(&Share) -> bool,
        preferred: impl Fn(&Share) -> bool,
    ) -> Option<ServerId> {
        let fits = |it: &&Share| it.fits(self.set_bytes, self.thresholds, below);
        let wanted = self.servers.iter().filter(|it| wanted(it)).filter(fits);
        wanted.min_by_key(|it| (!preferred(it), it.held, it.led, it.server)).map(|it| it.server)
    }

    /// `to` gets a place, and `from` loses one if it has a share here. `copied`: the set has to be
    /// copied.
    pub(super) fn give(&mut self, from: ServerId, to: ServerId, copied: bool) {
        let set_bytes = self.set_bytes;
        for share in &mut self.servers {
            if share.server == from {
                share.held = share.held.saturating_sub(1);
            }
            if share.server == to {
                share.held += 1;
                if let Some(space) = share.space.as_mut().filter(|_| copied) {
                    space.used = space.used.saturating_add(set_bytes);
                }
            }
        }
    }

    /// A first place goes from one server to another.
    pub(super) fn lead(&mut self, from: ServerId, to: ServerId) {
        for share in &mut self.servers {
            if share.server == from {
                share.led = share.led.saturating_sub(1);
            }
            share.led += usize::from(share.server == to);
        }
    }

    /// By how much the servers differ in their numbers of places, and of first places.
    pub(super) fn spread(&self) -> (usize, usize) {
        let spread = |of: fn(&Share) -> usize| {
            let (least, most) =
                (self.servers.iter().map(of).min(), self.servers.iter().map(of).max());
            most.unwrap_or(0) - least.unwrap_or(0)
        };
        (spread(|it| it.held), spread(|it| it.led))
    }

    /// By how much the same servers would differ in a new cluster.
    pub(super) fn spread_at_birth(
        &self,
        sets: u16,
        copies: usize,
        zones: &BTreeMap<ServerId, u16>,
    ) -> usize {
        let servers: Vec<_> = self.servers.iter().map(|it| it.server).collect();
        let mut held: BTreeMap<ServerId, usize> = servers.iter().map(|&it| (it, 0)).collect();
        for set in (0..sets).map(KeySet) {
            for server in placement::target_apart(set, &servers, copies, zones) {
                *held.entry(server).or_default() += 1;
            }
        }
        held.values().max().unwrap_or(&0) - held.values().min().unwrap_or(&0)
    }
}

/// What is counted of one server in a single pass over the key sets.
#[derive(Clone, Copy, Default)]
struct Count {
    placed: usize,
    led: usize,
    /// Sets that it should hold and is not a member of yet.
    coming: usize,
    /// Sets that it is a member of.
    members: u64,
}

impl MetaServer {
    /// The shares of the servers that are up, not leaving and not nearly full.
    pub(super) fn shares(&self, now: Time) -> Shares {
        let counts = self.counts();
        let count = |server| counts.get(&server).copied().unwrap_or_default();
        let ids = self.ledger.servers().map(|row| row.entry.id);
        let roomy: Vec<_> = ids.filter(|&id| self.roomy(id).is_some()).collect();
        // What else is on the disks counts as well. So a server that has few key sets yet tells
        // nothing of their size by itself.
        let measured =
            roomy.iter().filter_map(|&id| Some((self.space(id)?.used, count(id).members)));
        let (used, members) = measured.fold((0_u64, 0_u64), |sum, it| {
            (sum.0.saturating_add(it.0), sum.1.saturating_add(it.1))
        });
        let set_bytes = used / members.max(1);
        let share = |&server: &ServerId| {
            let Count { placed, led, coming, .. } = count(server);
            let coming = (coming + self.taken(now, server)) as u64;
            Share {
                server,
                held: placed,
                led,
                was_full: self.was_full(now, server),
                space: self.space(server).map(|space| Space {
                    used: space.used.saturating_add(set_bytes.saturating_mul(coming)),
                    ..space
                }),
            }
        };
        let servers = roomy.iter().map(share).collect();
        Shares { servers, set_bytes, thresholds: self.settings.thresholds }
    }

    fn counts(&self) -> ByServer<Count> {
        let mut counts = ByServer::default();
        for row in self.ledger.sets() {
            let members = || row.configuration.iter().flat_map(|it| it.members());
            for (place, &server) in row.target.iter().enumerate() {
                let count = counts.entry_or(server, Count::default);
                count.placed += 1;
                count.led += usize::from(place == 0);
                count.coming += usize::from(members().all(|it| it.server != server));
            }
            for member in members() {
                counts.entry_or(member.server, Count::default).members += 1;
            }
        }
        counts
    }
}
