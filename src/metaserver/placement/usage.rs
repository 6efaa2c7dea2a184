//! Space usage: how full each server is, and how large each key set is (rules 16 and 51).
//!
//! Nothing here is durable, because servers repeat their reports on every new link. A key set has
//! no size while its members are still counting. Placement then uses an estimate.

use std::collections::BTreeMap;

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::SetRow;
use tandem_protocol::space::{DataSize, SpaceLevel, SpaceUsage};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Configuration, KeySet, LossEpoch, Member, ServerId};

use crate::context::ClusterStateRef;
use crate::replication;
use crate::state::Ledger;

/// After this time, the space of a released replica has been freed, or never will be.
const RELEASE_DELAY: Span = Span::from_millis(10_000);

/// After this time, a server's reported usage includes a new replica.
const ARRIVAL_DELAY: Span = Span::from_millis(5_000);

/// For this long after it was nearly full, a server receives no replicas just for balance.
const FULL_COOLDOWN: Span = Span::from_millis(600_000);

/// A server that measures its space reports it within this time after its registration.
const FIRST_REPORT_DELAY: Span = Span::from_millis(10_000);

/// A smaller replica counts as empty when sizes are balanced.
const WEIGHT_MIN: u64 = 256 << 10;

/// Keeps the sums over all replicas from overflowing.
const WEIGHT_MAX: u64 = 1 << 44;

#[derive(Clone, Debug, Default, Hash)]
pub(crate) struct ClusterSpaceUsage {
    /// The servers whose latest incarnation has reported its space.
    servers: BTreeMap<ServerId, ServerSpaceUsage>,
    /// Until when placement waits for the first report of each server.
    awaited: BTreeMap<ServerId, Time>,
    sizes: BTreeMap<KeySet, ReportedSize>,
    /// The last footprint of each current or former member.
    held: BTreeMap<(KeySet, ServerId), u64>,
}

#[derive(Clone, Debug, Hash)]
struct ServerSpaceUsage {
    space: SpaceUsage,
    /// When the server last reported that it is nearly full.
    last_full: Option<Time>,
    /// When the server last became nearly full.
    last_filled: Option<Time>,
    /// The surplus replicas that were recently removed.
    releases: Vec<PendingSpaceRelease>,
    /// The key sets that the server recently became a member of.
    arrivals: Vec<(Time, KeySet)>,
}

#[derive(Clone, Copy, Debug, Hash)]
struct PendingSpaceRelease {
    at: Time,
    set: KeySet,
    /// The server's used bytes at the time.
    used: u64,
}

/// The last accepted report on a key set's size.
#[derive(Clone, Copy, Debug, Hash)]
struct ReportedSize {
    size: DataSize,
    from: Member,
    /// A key set that was lost and reopened has different data.
    loss_epoch: LossEpoch,
}

/// The space that one replica of each key set needs.
#[derive(Clone, Debug)]
pub(super) struct ReplicaSizeEstimates {
    /// Indexed by key set.
    known: Vec<Option<u64>>,
    estimate: u64,
    largest: u64,
}

impl ReplicaSizeEstimates {
    pub(super) fn known(&self, set: KeySet) -> Option<u64> {
        self.known.get(usize::from(set.0)).copied().flatten()
    }

    /// The known or estimated footprint.
    pub(super) fn of(&self, set: KeySet) -> u64 {
        self.known(set).unwrap_or(self.estimate)
    }

    pub(super) fn largest(&self) -> u64 {
        self.largest
    }

    /// The footprint, as far as it matters for balance.
    pub(super) fn weight(&self, set: KeySet) -> u64 {
        Some(self.of(set).min(WEIGHT_MAX)).filter(|&bytes| bytes >= WEIGHT_MIN).unwrap_or(0)
    }

    /// Whether `set` has at least twice the mean size, so that counting replicas misjudges it.
    pub(super) fn is_large(&self, set: KeySet) -> bool {
        self.weight(set) > 0 && self.of(set) / 2 >= self.estimate
    }

    pub(super) fn are_all_known(&self) -> bool {
        self.known.iter().all(Option::is_some)
    }
}

/// Inputs.
impl ClusterSpaceUsage {
    /// Forgets the reports of the previous incarnation of `server` on its space.
    pub(crate) fn on_registered(&mut self, state: ClusterStateRef, server: ServerId) {
        self.servers.remove(&server);
        if state.options.durable
            && replication::is_everywhere(state.options, state.ledger)
            && !planted(Mutant::FullServerJoinsAll)
        {
            self.awaited.insert(server, state.now + FIRST_REPORT_DELAY);
        }
    }

    /// Records a server's report on its space. Returns whether its level has changed.
    pub(crate) fn on_space(&mut self, now: Time, server: ServerId, space: SpaceUsage) -> bool {
        self.awaited.remove(&server);
        let previous = self.space(server);
        let releases = Vec::new();
        let arrivals = Vec::new();
        let new =
            ServerSpaceUsage { space, last_full: None, last_filled: None, releases, arrivals };
        let usage = self.servers.entry(server).or_insert(new);
        usage.space = space;
        if space.level >= SpaceLevel::High {
            usage.last_full = Some(now);
            if previous.is_some_and(|it| it.level < SpaceLevel::High) {
                usage.last_filled = Some(now);
            }
        }
        previous.map(|it| it.level) != Some(space.level)
    }

    /// Records a member's report on sizes. The primary's take precedence over those of secondaries.
    pub(crate) fn on_sizes(&mut self, ledger: &Ledger, from: Member, sizes: &[(KeySet, DataSize)]) {
        for &(set, size) in sizes {
            let Some(configuration) = ledger.configuration(set) else { continue };
            let Configuration { primary, loss_epoch, .. } = *configuration;
            let has_primary_reported = self.sizes.get(&set).is_some_and(|it| it.from == primary);
            if from == primary || (configuration.contains(from) && !has_primary_reported) {
                self.sizes.insert(set, ReportedSize { size, from, loss_epoch });
                let members = configuration.members();
                self.held.extend(members.map(|it| ((set, it.server), size.footprint())));
            }
        }
    }

    /// `server` has become a member of `set`.
    pub(crate) fn on_replica_added(&mut self, now: Time, server: ServerId, set: KeySet) {
        let Some(ServerSpaceUsage { arrivals, .. }) = self.servers.get_mut(&server) else { return };
        arrivals.retain(|&(at, _)| now.since(at) < ARRIVAL_DELAY);
        arrivals.push((now, set));
    }

    /// The surplus replica of `set` on `server` has been removed.
    pub(crate) fn on_replica_released(&mut self, now: Time, server: ServerId, set: KeySet) {
        let Some(usage) = self.servers.get_mut(&server) else { return };
        usage.releases.retain(|it| now.since(it.at) < RELEASE_DELAY);
        usage.releases.push(PendingSpaceRelease { at: now, set, used: usage.space.used });
    }
}

/// Queries.
impl ClusterSpaceUsage {
    pub(super) fn space(&self, server: ServerId) -> Option<SpaceUsage> {
        self.servers.get(&server).map(|it| it.space)
    }

    /// How full a server is. A server that has not reported counts as empty.
    pub(crate) fn level(&self, server: ServerId) -> SpaceLevel {
        self.space(server).map_or(SpaceLevel::Ok, |space| space.level)
    }

    /// Whether `server` has just registered, and is about to report its space.
    pub(super) fn is_awaited(&self, now: Time, server: ServerId) -> bool {
        self.awaited.get(&server).is_some_and(|&until| now < until)
    }

    /// The footprint of `set` when `server` was last a member, if this process has seen that.
    pub(super) fn last_held(&self, set: KeySet, server: ServerId) -> Option<u64> {
        self.held.get(&(set, server)).copied()
    }

    /// The space of every server that has reported it.
    pub(crate) fn spaces(&self) -> Vec<(ServerId, SpaceUsage)> {
        self.servers.iter().map(|(&server, usage)| (server, usage.space)).collect()
    }

    pub(super) fn was_recently_full(&self, now: Time, server: ServerId) -> bool {
        let last_full = self.servers.get(&server).and_then(|it| it.last_full);
        last_full.is_some_and(|at| now.since(at) < FULL_COOLDOWN)
    }

    pub(super) fn last_filled(&self, server: ServerId) -> Option<Time> {
        self.servers.get(&server)?.last_filled
    }

    /// The key sets that `server` has released, but whose space it still reports as used.
    pub(super) fn unfreed_releases(
        &self,
        now: Time,
        server: ServerId,
    ) -> impl Iterator<Item = KeySet> {
        self.servers.get(&server).into_iter().flat_map(move |usage| {
            let recent = usage.releases.iter().filter(move |it| now.since(it.at) < RELEASE_DELAY);
            recent.filter(|it| usage.space.used >= it.used).map(|it| it.set)
        })
    }

    /// The key sets that `server` has received, but may not have measured yet.
    pub(super) fn unmeasured_arrivals(
        &self,
        now: Time,
        server: ServerId,
    ) -> impl Iterator<Item = KeySet> {
        let arrivals = self.servers.get(&server).into_iter().flat_map(|it| &it.arrivals);
        arrivals.filter_map(move |&(at, set)| (now.since(at) < ARRIVAL_DELAY).then_some(set))
    }

    /// The size of `set`. `None` if the key set is lost, or no member has reported it.
    pub(crate) fn size_of(&self, ledger: &Ledger, set: KeySet) -> Option<DataSize> {
        let loss_epoch = ledger.configuration(set)?.loss_epoch;
        self.sizes.get(&set).filter(|it| it.loss_epoch == loss_epoch).map(|it| it.size)
    }

    pub(crate) fn known_sizes(&self, ledger: &Ledger) -> Vec<(KeySet, DataSize)> {
        self.sizes.keys().filter_map(|&set| Some((set, self.size_of(ledger, set)?))).collect()
    }

    pub(super) fn footprints(&self, ledger: &Ledger) -> ReplicaSizeEstimates {
        let footprint = |row: &SetRow| self.size_of(ledger, row.set).map(DataSize::footprint);
        let mut known: Vec<_> = ledger.sets().map(footprint).collect();
        let count = known.iter().flatten().count() as u64;
        // Keys are hash-partitioned, so most key sets are close to the mean size.
        let mean = saturating_sum(known.iter().flatten().copied()).checked_div(count);
        let estimate = mean.unwrap_or_else(|| self.used_per_replica(ledger));
        if planted(Mutant::SizeFromDiskUsage) {
            known.fill(Some(self.used_per_replica(ledger)));
        }
        if planted(Mutant::SizesAveraged) {
            known.fill(Some(estimate));
        }
        let largest = known.iter().map(|it| it.unwrap_or(estimate)).max().unwrap_or(0);
        ReplicaSizeEstimates { known, estimate, largest }
    }

    /// The used space of the servers that hold replicas, divided by the number of those replicas.
    /// It includes all other files on their disks.
    fn used_per_replica(&self, ledger: &Ledger) -> u64 {
        let configurations = ledger.sets().filter_map(|row| row.configuration.as_ref());
        let mut holders: Vec<_> =
            configurations.flat_map(|it| it.members()).map(|it| it.server).collect();
        holders.retain(|it| self.servers.contains_key(it));
        let replicas = holders.len() as u64;
        holders.sort_unstable();
        holders.dedup();
        saturating_sum(holders.into_iter().filter_map(|it| Some(self.space(it)?.used)))
            / replicas.max(1)
    }

    /// Whether `set` is known to fill `server` to `level`, together with `other_bytes`.
    pub(crate) fn would_reach(
        &self,
        state: ClusterStateRef,
        set: KeySet,
        server: ServerId,
        other_bytes: u64,
        level: SpaceLevel,
    ) -> bool {
        self.size_of(state.ledger, set).is_some_and(|size| {
            self.reaches_with(state, server, size.footprint().saturating_add(other_bytes), level)
        })
    }

    /// Whether `server` is known to reach `level` with `bytes` more.
    pub(super) fn reaches_with(
        &self,
        state: ClusterStateRef,
        server: ServerId,
        bytes: u64,
        level: SpaceLevel,
    ) -> bool {
        self.space(server).is_some_and(|space| {
            let used = space.used.saturating_add(bytes);
            state.options.thresholds.level(used, space.capacity, level) >= level
        })
    }
}

/// Sums byte counts from the network, which must not cause an overflow.
pub(super) fn saturating_sum(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}
