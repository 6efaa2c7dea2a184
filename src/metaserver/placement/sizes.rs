//! Evens out the servers' amounts of data (rule 26).
//!
//! A server is out of balance if its data differs from the mean by more than a tenth. A move must
//! relieve such a server, and must lower the fuller server's data, or else the receiver's lead, by
//! enough to be worth its copy.
//!
//! Invariant: each of these moves reduces the sum of the squares of the servers' distances from
//! that band, and no move for counts increases the sum. So the moves terminate.

use std::collections::BTreeMap;

use tandem_protocol::message::ReplicaMove;
use tandem_protocol::placement::worker;
use tandem_protocol::types::{KeySet, ServerId, WorkerId};

use super::shares::{ServerAllocation, ServerAllocations};
use super::{Placement, workers};
use crate::state::Ledger;

/// The band around the mean, as a divisor of the mean.
const BAND_DIVISOR: u64 = 10;

/// Moves for counts stay within a narrower band, so that they do not provoke a move for size.
const INNER_BAND_DIVISOR: u64 = 20;

/// A replica below this fraction of the difference between two servers does not matter for it.
const SIGNIFICANCE_DIVISOR: u64 = 256;

impl Placement {
    /// The move that evens out the data most, between servers that differ by at least `gap_min`.
    pub(super) fn best_move_for_size(
        &self,
        ledger: &Ledger,
        sets: &[KeySet],
        shares: &ServerAllocations,
        gap_min: u64,
    ) -> Option<ReplicaMove> {
        let footprints = shares.footprints();
        let mean = shares.mean_bytes();
        let is_outside = |it: &ServerAllocation| it.bytes.abs_diff(mean) > mean / BAND_DIVISOR;
        if !footprints.are_all_known() || !shares.all().iter().any(is_outside) {
            return None;
        }
        let loads = self.loads.by_server(ledger);
        let by_worker = WorkerBytes::new(ledger, shares);
        let mut best = None;
        for &set in sets.iter().filter(|&&set| footprints.weight(set) > 0) {
            let weight = footprints.weight(set);
            let donors = ledger.target(set).iter().filter_map(|&server| shares.of(server));
            for (from, to) in donors.flat_map(|from| shares.all().iter().map(move |to| (from, to)))
            {
                let gap = from.bytes.saturating_sub(to.bytes);
                let is_needed =
                    (from.bytes > mean && is_outside(from)) || (to.bytes < mean && is_outside(to));
                let wanted = ReplicaMove { set, from: from.server, to: to.server };
                let is_useful = is_needed
                    && gap >= gap_min
                    && is_worth_copying(weight, gap)
                    && weight >= gap / SIGNIFICANCE_DIVISOR;
                if !is_useful || !shares.accepts(to, set) || !self.may_move(ledger, &loads, wanted)
                {
                    continue;
                }
                // Gains within a factor of two count as equal. A secondary needs no handover.
                let gain = u128::from(weight) * u128::from(gap - weight);
                let is_secondary = ledger.target(set).first() != Some(&from.server);
                let rank = (gain.ilog2(), by_worker.excess(wanted), is_secondary, gain);
                if best.is_none_or(|(best, _)| rank > best) {
                    best = Some((rank, wanted));
                }
            }
        }
        best.map(|(_, wanted)| wanted)
    }
}

/// Whether a move for counts may take `set` from one server to the other.
pub(super) fn tolerates_move(
    shares: &ServerAllocations,
    set: KeySet,
    from: &ServerAllocation,
    to: &ServerAllocation,
) -> bool {
    let weight = shares.footprints().weight(set);
    let stays_in_band = || {
        let mean = shares.mean_bytes();
        let margin = mean / INNER_BAND_DIVISOR;
        to.bytes + weight <= mean + margin && from.bytes >= mean - margin + weight
    };
    is_worth_copying(weight, from.bytes.saturating_sub(to.bytes)) || stays_in_band()
}

/// Whether moving `weight` between servers that differ by `gap` lowers the greater of their two
/// amounts by at least half of the bytes that it copies.
fn is_worth_copying(weight: u64, gap: u64) -> bool {
    gap >= weight + weight / 2
}

/// The weight of the target replicas of each worker.
struct WorkerBytes {
    workers: u16,
    bytes: BTreeMap<(ServerId, WorkerId), u64>,
}

impl WorkerBytes {
    fn new(ledger: &Ledger, shares: &ServerAllocations) -> WorkerBytes {
        let workers = workers::count(ledger, shares.all().iter().map(|it| it.server));
        let mut bytes = BTreeMap::new();
        for row in ledger.sets() {
            for &server in &row.target {
                *bytes.entry((server, worker(row.set, workers))).or_default() +=
                    shares.footprints().weight(row.set);
            }
        }
        WorkerBytes { workers, bytes }
    }

    /// How much more data the key set's worker has on the donor than on the receiver.
    fn excess(&self, ReplicaMove { set, from, to }: ReplicaMove) -> i128 {
        let of = |server| self.bytes.get(&(server, worker(set, self.workers))).copied();
        i128::from(of(from).unwrap_or(0)) - i128::from(of(to).unwrap_or(0))
    }
}
