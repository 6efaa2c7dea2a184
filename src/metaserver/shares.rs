//! Shares: how much each server has in the targets, and which server gets the next place.
//!
//! A place is a copy that a server should hold; the first place of a key set is its primary's.
//! Bytes count as if everything that is on its way to a server had arrived, so that many places
//! that are given at once do not fill its disk.

use std::collections::BTreeMap;

use tandem_protocol::placement;
use tandem_protocol::space::{Level, Space, Thresholds};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, ServerId};

use super::MetaServer;
use super::by_server::ByServer;
use super::sizes::{Footprints, total};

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
    /// A replica is on its way to it, or is too new for its reported space.
    is_receiving: bool,
    space: Option<Space>,
}

/// The shares of all servers with room.
#[derive(Clone, Debug)]
pub(super) struct Shares {
    /// By their ids.
    servers: Vec<Share>,
    footprints: Footprints,
    thresholds: Thresholds,
}

impl Shares {
    pub(super) fn all(&self) -> &[Share] {
        &self.servers
    }

    pub(super) fn of(&self, server: ServerId) -> Option<&Share> {
        self.servers.get(self.servers.binary_search_by_key(&server, |it| it.server).ok()?)
    }

    pub(super) fn footprints(&self) -> &Footprints {
        &self.footprints
    }

    /// Whether a server stays below a level with a replica of `set`.
    pub(super) fn fits(&self, share: &Share, set: KeySet, below: Level) -> bool {
        self.has_room(share, self.footprints.of(set), below)
    }

    /// Whether `takes_more` holds for every key set.
    pub(super) fn takes_any(&self, share: &Share) -> bool {
        !share.was_full && self.has_room(share, self.footprints.largest, Level::Soft)
    }

    fn has_room(&self, share: &Share, bytes: u64, below: Level) -> bool {
        share.space.is_none_or(|space| {
            let used = space.used.saturating_add(bytes);
            self.thresholds.level(used, space.capacity, below) < below
        })
    }

    /// Whether a server has room for a key set that does not have to move.
    pub(super) fn takes_more(&self, share: &Share, set: KeySet) -> bool {
        !share.was_full && self.fits(share, set, Level::Soft)
    }

    /// The server with the fewest places among the `wanted` ones that stay below a level with a
    /// replica of `set`. A server that `holds` one already comes first, and needs no room.
    pub(super) fn receiver(
        &self,
        set: KeySet,
        below: Level,
        wanted: impl Fn(&Share) -> bool,
        holds: impl Fn(&Share) -> bool,
    ) -> Option<ServerId> {
        let fits = |it: &&Share| holds(it) || self.fits(it, set, below);
        let wanted = self.servers.iter().filter(|it| wanted(it)).filter(fits);
        wanted.min_by_key(|it| (!holds(it), it.held, it.led, it.server)).map(|it| it.server)
    }

    /// Whether a server may take a missing replica of `set`. A guessed size may be far too high,
    /// and must not prevent a repair. So a server below all thresholds takes one such replica at a
    /// time, and its measured space decides about the next.
    pub(super) fn may_repair(&self, share: &Share, set: KeySet) -> bool {
        let is_guess = self.footprints.known(set).is_none();
        let is_free = !share.is_receiving && share.space.is_none_or(|it| it.level == Level::Ok);
        self.fits(share, set, Level::High) || (is_guess && is_free)
    }

    /// The `wanted` server with the most free space that `may_repair` allows.
    pub(super) fn last_resort(
        &self,
        set: KeySet,
        wanted: impl Fn(&Share) -> bool,
    ) -> Option<ServerId> {
        let free =
            |it: &&Share| it.space.map_or(u64::MAX, |it| it.capacity.saturating_sub(it.used));
        let allowed = self.servers.iter().filter(|it| wanted(it) && self.may_repair(it, set));
        allowed.max_by_key(free).map(|it| it.server)
    }

    /// `to` gets a place of `set`, and `from` loses one if it has a share here. `copied`: the set
    /// has to be copied.
    pub(super) fn give(&mut self, set: KeySet, from: ServerId, to: ServerId, copied: bool) {
        if let Some(share) = self.servers.iter_mut().find(|it| it.server == from) {
            share.held = share.held.saturating_sub(1);
        }
        self.add(set, to, copied);
    }

    /// `to` gets a new place of `set`.
    pub(super) fn add(&mut self, set: KeySet, to: ServerId, copied: bool) {
        let Some(share) = self.servers.iter_mut().find(|it| it.server == to) else { return };
        share.held += 1;
        share.is_receiving |= copied;
        if let Some(space) = share.space.as_mut().filter(|_| copied) {
            space.used = space.used.saturating_add(self.footprints.of(set));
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
    /// The footprint of the sets that it should hold and is not a member of yet; none if there are
    /// no such sets.
    coming: Option<u64>,
}

impl MetaServer {
    /// The shares of the servers that are up, not leaving and not nearly full.
    pub(super) fn shares(&self, now: Time) -> Shares {
        let footprints = self.footprints();
        let counts = self.counts(&footprints);
        let share = |server: ServerId| {
            let Count { placed, led, coming } = counts.get(&server).copied().unwrap_or_default();
            let taken = self.taken(now, server).map(|set| footprints.of(set));
            let incoming: Vec<_> = taken.chain(coming).collect();
            Share {
                server,
                held: placed,
                led,
                was_full: self.was_full(now, server),
                is_receiving: !incoming.is_empty(),
                space: self.space(server).map(|space| Space {
                    used: space.used.saturating_add(total(incoming.into_iter())),
                    ..space
                }),
            }
        };
        let ids = self.ledger.servers().map(|row| row.entry.id);
        let servers = ids.filter(|&id| self.roomy(id).is_some()).map(share).collect();
        Shares { servers, footprints, thresholds: self.settings.thresholds }
    }

    fn counts(&self, footprints: &Footprints) -> ByServer<Count> {
        let mut counts = ByServer::default();
        for row in self.ledger.sets() {
            let members = || row.configuration.iter().flat_map(|it| it.members());
            for (place, &server) in row.target.iter().enumerate() {
                let count = counts.entry_or(server, Count::default);
                count.placed += 1;
                count.led += usize::from(place == 0);
                if members().all(|it| it.server != server) {
                    let before = count.coming.unwrap_or(0);
                    count.coming = Some(before.saturating_add(footprints.of(row.set)));
                }
            }
        }
        counts
    }
}
