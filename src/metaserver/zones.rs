//! Zones: copies of a key set are in different zones where that is possible (rule 19).
//!
//! The servers of a zone fail together, such as those of a rack or a building. `cluster.toml` names
//! each server's zone. A server without one shares its zone with no other.

use tandem_protocol::space::Level;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, ServerId};

use super::MetaServer;
use super::shares::Share;

impl MetaServer {
    /// Whether `server` is in the zone of another one of `others`.
    pub(super) fn shares_zone(&self, server: ServerId, others: &[ServerId]) -> bool {
        let zone_of = |it: ServerId| self.settings.zones.get(&it);
        let zone = zone_of(server);
        zone.is_some() && others.iter().any(|&it| it != server && zone_of(it) == zone)
    }

    /// The other servers of the target of `set`.
    pub(super) fn others_in(&self, set: KeySet, server: ServerId) -> Vec<ServerId> {
        let target = self.ledger.set(set).map(|row| row.target.as_slice()).unwrap_or_default();
        target.iter().copied().filter(|&it| it != server).collect()
    }

    /// Moves places where two copies of a key set share a zone and a server of a free zone has
    /// room, a few at a time.
    pub(super) fn part_zones(&mut self, now: Time) {
        if self.settings.zones.is_empty() || !self.may_begin_moves(now) {
            return;
        }
        let clashes = |target: &[ServerId]| target.iter().any(|&it| self.shares_zone(it, target));
        let crowded: Vec<KeySet> =
            self.ledger.sets().filter(|row| clashes(&row.target)).map(|row| row.set).collect();
        if crowded.is_empty() {
            return;
        }
        let under_way = self.unsettled(now).count();
        let settled = crowded.into_iter().filter(|&set| self.is_settled(now, set));
        let settled: Vec<KeySet> =
            settled.take(self.moves_max().saturating_sub(under_way)).collect();
        let mut shares = self.shares(now);
        for set in settled {
            let Some(target) = self.ledger.set(set).map(|row| row.target.clone()) else { continue };
            // A secondary moves without a handover.
            let from = target.iter().rev().copied().find(|&it| self.shares_zone(it, &target));
            let Some(from) = from else { continue };
            let others = self.others_in(set, from);
            let is_apart =
                |it: &Share| !target.contains(&it.server) && !self.shares_zone(it.server, &others);
            let Some(to) = shares.receiver(set, Level::Soft, is_apart, |_| false) else { continue };
            shares.give(set, from, to, true);
            if target.first() == Some(&from) {
                shares.lead(from, to);
            }
            self.place(set, from, to);
        }
    }
}
