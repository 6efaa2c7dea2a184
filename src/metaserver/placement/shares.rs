//! Shares: a projection of each server's replicas, primaries and space once all targets are
//! reached.
//!
//! Replicas in transit count as if they had arrived, and a pass updates the projection with each of
//! its decisions. So many simultaneous decisions cannot overfill one disk.

use std::collections::BTreeMap;

use tandem_protocol::space::{SpaceLevel, SpaceThresholds, SpaceUsage};
use tandem_protocol::types::{KeySet, ServerId};

use super::usage::{ClusterSpaceUsage, ReplicaSizeEstimates, saturating_sum};
use super::zones::Zones;
use crate::context::ClusterStateRef;
use crate::state::{Ledger, ServerMap};

/// The projected share of one server.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServerAllocation {
    pub(super) server: ServerId,
    /// The number of targets that include the server.
    pub(super) replicas: usize,
    /// The number of targets in which the server is the preferred primary.
    pub(super) primaries: usize,
    /// The sum of the weights of its target replicas.
    pub(super) bytes: u64,
    /// The replicas that the server gave up would only fill it again.
    was_recently_full: bool,
    /// A replica is in transit to the server, or is too new to be in its reported space.
    is_receiving: bool,
    space: Option<SpaceUsage>,
}

/// The shares of the servers that can receive replicas.
#[derive(Clone, Debug)]
pub(super) struct ServerAllocations {
    /// Sorted by server.
    servers: Vec<ServerAllocation>,
    footprints: ReplicaSizeEstimates,
    thresholds: SpaceThresholds,
}

/// One server's totals over all targets.
#[derive(Clone, Copy, Default)]
struct ServerReplicaTotals {
    replicas: usize,
    primaries: usize,
    bytes: u64,
    /// The footprint of the target replicas that the server does not hold yet, if there are any.
    in_transit: Option<u64>,
}

impl ServerAllocations {
    /// Projects the shares of `servers`, which must be in ascending order.
    pub(super) fn new(
        state: ClusterStateRef,
        usage: &ClusterSpaceUsage,
        servers: impl Iterator<Item = ServerId>,
    ) -> ServerAllocations {
        let footprints = usage.footprints(state.ledger);
        let totals = totals(state.ledger, &footprints);
        let share = |server: ServerId| {
            let ServerReplicaTotals { replicas, primaries, bytes, in_transit } =
                totals.get(&server).copied().unwrap_or_default();
            let arrivals =
                usage.unmeasured_arrivals(state.now, server).map(|set| footprints.of(set));
            let incoming: Vec<_> = arrivals.chain(in_transit).collect();
            ServerAllocation {
                server,
                replicas,
                primaries,
                bytes,
                was_recently_full: usage.was_recently_full(state.now, server),
                is_receiving: !incoming.is_empty(),
                space: usage.space(server).map(|space| SpaceUsage {
                    used: space.used.saturating_add(saturating_sum(incoming.into_iter())),
                    ..space
                }),
            }
        };
        let servers = servers.map(share).collect();
        ServerAllocations { servers, footprints, thresholds: state.options.thresholds }
    }

    pub(super) fn all(&self) -> &[ServerAllocation] {
        &self.servers
    }

    pub(super) fn of(&self, server: ServerId) -> Option<&ServerAllocation> {
        self.servers.get(self.servers.binary_search_by_key(&server, |it| it.server).ok()?)
    }

    pub(super) fn footprints(&self) -> &ReplicaSizeEstimates {
        &self.footprints
    }

    /// Whether a server stays below a level with a replica of `set`.
    pub(super) fn fits(&self, share: &ServerAllocation, set: KeySet, below: SpaceLevel) -> bool {
        self.has_space(share, self.footprints.of(set), below)
    }

    /// Whether a server has space for an optional move of `set`.
    pub(super) fn accepts(&self, share: &ServerAllocation, set: KeySet) -> bool {
        !share.was_recently_full && self.fits(share, set, SpaceLevel::Soft)
    }

    /// Whether `accepts` holds for every key set.
    pub(super) fn accepts_any(&self, share: &ServerAllocation) -> bool {
        !share.was_recently_full
            && self.has_space(share, self.footprints.largest(), SpaceLevel::Soft)
    }

    fn has_space(&self, share: &ServerAllocation, bytes: u64, below: SpaceLevel) -> bool {
        share.space.is_none_or(|space| {
            let used = space.used.saturating_add(bytes);
            self.thresholds.level(used, space.capacity, below) < below
        })
    }

    /// Orders the receivers of `set`: by their data if the key set is large, and then by their
    /// number of replicas.
    pub(super) fn burden(&self, share: &ServerAllocation, set: KeySet) -> (u64, usize) {
        (if self.footprints.is_large(set) { share.bytes } else { 0 }, share.replicas)
    }

    pub(super) fn mean_bytes(&self) -> u64 {
        saturating_sum(self.servers.iter().map(|it| it.bytes)) / self.servers.len().max(1) as u64
    }

    /// The candidate with the least burden that stays below a level with a replica of `set`. A
    /// current member is preferred, and needs no space.
    pub(super) fn receiver(
        &self,
        set: KeySet,
        below: SpaceLevel,
        is_candidate: impl Fn(&ServerAllocation) -> bool,
        is_member: impl Fn(&ServerAllocation) -> bool,
    ) -> Option<ServerId> {
        let fits = |it: &&ServerAllocation| is_member(it) || self.fits(it, set, below);
        let candidates = self.servers.iter().filter(|it| is_candidate(it)).filter(fits);
        let best = candidates
            .min_by_key(|it| (!is_member(it), self.burden(it, set), it.primaries, it.server));
        best.map(|it| it.server)
    }

    /// Whether a server may receive a missing replica of `set`. An estimated size may be far too
    /// high, and must not prevent a repair. So a server below all thresholds receives one such
    /// replica at a time, and its measured space decides about the next.
    pub(super) fn may_repair(&self, share: &ServerAllocation, set: KeySet) -> bool {
        let is_estimate = self.footprints.known(set).is_none();
        let is_free =
            !share.is_receiving && share.space.is_none_or(|it| it.level == SpaceLevel::Ok);
        self.fits(share, set, SpaceLevel::High) || (is_estimate && is_free)
    }

    /// The candidate with the most free space that `may_repair` allows.
    pub(super) fn last_resort(
        &self,
        set: KeySet,
        is_candidate: impl Fn(&ServerAllocation) -> bool,
    ) -> Option<ServerId> {
        let free = |it: &&ServerAllocation| {
            it.space.map_or(u64::MAX, |it| it.capacity.saturating_sub(it.used))
        };
        let allowed = self.servers.iter().filter(|it| is_candidate(it) && self.may_repair(it, set));
        allowed.max_by_key(free).map(|it| it.server)
    }

    /// Accounts for the move of a replica of `set`.
    pub(super) fn move_replica(
        &mut self,
        set: KeySet,
        from: ServerId,
        to: ServerId,
        needs_copy: bool,
    ) {
        if let Some(share) = self.servers.iter_mut().find(|it| it.server == from) {
            share.replicas = share.replicas.saturating_sub(1);
            share.bytes = share.bytes.saturating_sub(self.footprints.weight(set));
        }
        self.add_replica(set, to, needs_copy);
    }

    /// Accounts for an additional replica of `set`.
    pub(super) fn add_replica(&mut self, set: KeySet, to: ServerId, needs_copy: bool) {
        let Some(share) = self.servers.iter_mut().find(|it| it.server == to) else { return };
        share.replicas += 1;
        share.bytes += self.footprints.weight(set);
        share.is_receiving |= needs_copy;
        if let Some(space) = share.space.as_mut().filter(|_| needs_copy) {
            space.used = space.used.saturating_add(self.footprints.of(set));
        }
    }

    /// Accounts for a change of a preferred primary.
    pub(super) fn move_primary(&mut self, from: ServerId, to: ServerId) {
        for share in &mut self.servers {
            if share.server == from {
                share.primaries = share.primaries.saturating_sub(1);
            }
            share.primaries += usize::from(share.server == to);
        }
    }

    /// The difference between the highest and the lowest `count` of a server.
    pub(super) fn spread(&self, count: fn(&ServerAllocation) -> usize) -> usize {
        let counts = || self.servers.iter().map(count);
        counts().max().unwrap_or(0) - counts().min().unwrap_or(0)
    }

    /// The spread of the replica counts that the same servers would have in a new cluster.
    pub(super) fn initial_spread(&self, ledger: &Ledger, zones: &Zones) -> usize {
        let servers: Vec<_> = self.servers.iter().map(|it| it.server).collect();
        let mut counts: BTreeMap<ServerId, usize> = servers.iter().map(|&it| (it, 0)).collect();
        for set in ledger.key_sets() {
            for server in zones.initial_target(set, &servers, ledger.cluster().replicas.into()) {
                *counts.entry(server).or_default() += 1;
            }
        }
        counts.values().max().unwrap_or(&0) - counts.values().min().unwrap_or(&0)
    }
}

fn totals(ledger: &Ledger, footprints: &ReplicaSizeEstimates) -> ServerMap<ServerReplicaTotals> {
    let mut all = ServerMap::default();
    for row in ledger.sets() {
        let members = || row.configuration.iter().flat_map(|it| it.members());
        for (index, &server) in row.target.iter().enumerate() {
            let totals = all.entry_or(server, ServerReplicaTotals::default);
            totals.replicas += 1;
            totals.bytes += footprints.weight(row.set);
            totals.primaries += usize::from(index == 0);
            if members().all(|it| it.server != server) {
                let before = totals.in_transit.unwrap_or(0);
                totals.in_transit = Some(before.saturating_add(footprints.of(row.set)));
            }
        }
    }
    all
}
