//! Zone awareness: the replicas of a key set are in different zones wherever possible (rule 19).
//!
//! A zone is a failure domain, such as a rack or a building. A server without a zone shares it with
//! no other server. The cluster settings take precedence over the zone that a server reports.

use std::collections::BTreeMap;

use tandem_protocol::message::ProcessLocation;
use tandem_protocol::placement::target_across_zones;
use tandem_protocol::records::SetRow;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::types::{KeySet, ServerId};

use super::shares::ServerAllocation;
use super::targets::without;
use super::{Placement, PlacementPass};
use crate::state::Ledger;

/// The zone of each server that has one.
#[derive(Clone, Debug, Hash)]
pub(super) struct Zones(BTreeMap<ServerId, u16>);

impl Zones {
    pub(super) fn new(zones: BTreeMap<ServerId, u16>) -> Zones {
        Zones(zones)
    }

    /// Whether another one of `servers` is in the zone of `server`.
    pub(super) fn conflicts(&self, server: ServerId, servers: &[ServerId]) -> bool {
        let zone = self.0.get(&server);
        zone.is_some() && servers.iter().any(|it| *it != server && self.0.get(it) == zone)
    }

    /// Whether `server` has a zone, and no other one of `servers` is in it.
    pub(super) fn is_only_in_zone(&self, server: ServerId, servers: &[ServerId]) -> bool {
        self.0.contains_key(&server) && !self.conflicts(server, servers)
    }

    /// The target of the key set at `position` (see `workers::positions`) in a new cluster of
    /// `servers`.
    pub(super) fn initial_target(
        &self,
        position: KeySet,
        servers: &[ServerId],
        replicas: usize,
    ) -> Vec<ServerId> {
        target_across_zones(position, servers, replicas, &self.0)
    }
}

impl Placement {
    /// The location that each server has last reported to this metaserver.
    pub(crate) fn locations(&self) -> &BTreeMap<ServerId, ProcessLocation> {
        &self.locations
    }

    pub(crate) fn on_location(
        &mut self,
        ledger: &Ledger,
        server: ServerId,
        location: &ProcessLocation,
    ) {
        self.locations.insert(server, location.normalized());
        self.update_zones(ledger);
    }

    /// Adds the reported zones to the listed ones. Equal names get equal numbers.
    pub(super) fn update_zones(&mut self, ledger: &Ledger) {
        let mut zones = self.listed_zones.clone();
        let name = |id| ledger.current_settings()?.settings.servers.get(&id)?.as_deref();
        let mut numbers: BTreeMap<&str, u16> =
            zones.iter().filter_map(|(&id, &number)| Some((name(id)?, number))).collect();
        let mut highest = zones.values().copied().max().unwrap_or(0);
        for (&server, location) in &self.locations {
            if let Some(zone) = location.zone.as_deref().filter(|_| !zones.contains_key(&server)) {
                let number = numbers.entry(zone).or_insert_with(|| {
                    highest = highest.saturating_add(1);
                    highest
                });
                zones.insert(server, *number);
            }
        }
        self.zones = Zones::new(zones);
    }

    /// Where two replicas share a zone, moves one to an unused zone with space, a few at a time.
    pub(super) fn separate_zones(&self, pass: &mut PlacementPass) {
        let zones = &self.zones;
        if zones.0.is_empty() || !pass.may_start_moves() {
            return;
        }
        // The search starts at the end, because a secondary moves without a handover.
        let conflict = |row: &SetRow| {
            let from = row.target.iter().rfind(|&&it| zones.conflicts(it, &row.target))?;
            Some((row.set, *from))
        };
        let mut conflicts: Vec<_> = pass.cx.ledger.sets().filter_map(conflict).collect();
        if conflicts.is_empty() {
            return;
        }
        conflicts.retain(|&(set, _)| pass.is_settled(set));
        conflicts.truncate(pass.moves_max().saturating_sub(pass.unsettled().count()));
        let mut shares = self.shares(pass.state());
        for (set, from) in conflicts {
            let target = pass.cx.ledger.target(set);
            let others = without(target, from);
            let is_apart = |it: &ServerAllocation| {
                !target.contains(&it.server)
                    && !zones.conflicts(it.server, &others)
                    && self.stalls.allows(pass.cx.ledger, set, it.server)
            };
            let Some(to) = shares.receiver(set, SpaceLevel::Soft, is_apart, |_| false) else {
                continue;
            };
            shares.move_replica(set, from, to, true);
            if target.first() == Some(&from) {
                shares.move_primary(from, to);
            }
            pass.move_replica(set, from, to);
        }
    }
}
