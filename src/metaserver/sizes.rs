//! The sizes of key sets, as their members report them, and the space that a replica needs (rule
//! 36).
//!
//! Sizes are not durable: servers repeat them on every new link. A key set has no size while its
//! members run an older version or are still counting. Placement then uses a guess.

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::space::{DataSize, Level};
use tandem_protocol::types::{KeySet, LossEpoch, Member, ServerId};

use super::MetaServer;

/// The last accepted report on a key set.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) struct ReportedSize {
    size: DataSize,
    from: Member,
    /// A key set that was lost and reopened has other data.
    loss_epoch: LossEpoch,
}

/// The space that one replica of each key set needs.
#[derive(Clone, Debug)]
pub(super) struct Footprints {
    /// By key set; none if its size is not known.
    known: Vec<Option<u64>>,
    guess: u64,
    pub(super) largest: u64,
}

impl Footprints {
    pub(super) fn known(&self, set: KeySet) -> Option<u64> {
        self.known.get(usize::from(set.0)).copied().flatten()
    }

    pub(super) fn of(&self, set: KeySet) -> u64 {
        self.known(set).unwrap_or(self.guess)
    }
}

impl MetaServer {
    /// Takes a member's report. The primary's figures take precedence over those of secondaries.
    pub(super) fn on_set_sizes(&mut self, from: Member, sizes: &[(KeySet, DataSize)]) -> bool {
        for &(set, size) in sizes {
            let Some(configuration) = self.ledger.configuration(set) else { continue };
            let (primary, loss_epoch) = (configuration.primary, configuration.loss_epoch);
            let has_primarys = self.sizes.get(&set).is_some_and(|it| it.from == primary);
            if from == primary || (configuration.contains(from) && !has_primarys) {
                self.sizes.insert(set, ReportedSize { size, from, loss_epoch });
            }
        }
        // The next sweep retries placements that found no room.
        false
    }

    /// The size of `set`; none if the key set is lost, or no member has reported it.
    #[must_use]
    pub fn size_of(&self, set: KeySet) -> Option<DataSize> {
        let loss_epoch = self.ledger.configuration(set)?.loss_epoch;
        self.sizes.get(&set).filter(|it| it.loss_epoch == loss_epoch).map(|it| it.size)
    }

    pub(super) fn known_sizes(&self) -> Vec<(KeySet, DataSize)> {
        self.sizes.keys().filter_map(|&set| Some((set, self.size_of(set)?))).collect()
    }

    pub(super) fn footprints(&self) -> Footprints {
        let footprint = |set| self.size_of(set).map(DataSize::footprint);
        let mut known: Vec<_> = self.ledger.sets().map(|row| footprint(row.set)).collect();
        let (count, sum) = (known.iter().flatten().count(), total(known.iter().flatten().copied()));
        // Keys are spread by their hash, so most key sets are about as large as the others.
        let guess = sum.checked_div(count as u64).unwrap_or_else(|| self.usage_per_replica());
        if planted(Mutant::SizeFromDiskUsage) {
            known.fill(Some(self.usage_per_replica()));
        }
        if planted(Mutant::SizesAveraged) {
            known.fill(Some(guess));
        }
        let largest = known.iter().map(|it| it.unwrap_or(guess)).max().unwrap_or(0);
        Footprints { known, guess, largest }
    }

    /// The used space of the servers that hold replicas, divided by the number of those replicas.
    /// It includes all other files on their disks.
    fn usage_per_replica(&self) -> u64 {
        let configurations = self.ledger.sets().filter_map(|row| row.configuration.as_ref());
        let mut holders: Vec<_> =
            configurations.flat_map(|it| it.members()).map(|it| it.server).collect();
        holders.retain(|&it| self.space(it).is_some());
        let replicas = holders.len() as u64;
        holders.sort_unstable();
        holders.dedup();
        total(holders.into_iter().filter_map(|it| Some(self.space(it)?.used))) / replicas.max(1)
    }

    /// Whether `set` alone is known to make `server` nearly full.
    pub(super) fn is_too_large(&self, set: KeySet, server: ServerId) -> bool {
        self.size_of(set).zip(self.space(server)).is_some_and(|(size, space)| {
            let used = space.used.saturating_add(size.footprint());
            self.settings.thresholds.level(used, space.capacity, Level::High) >= Level::High
        })
    }
}

/// A sum of figures from the network, which must not overflow.
pub(super) fn total(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}
