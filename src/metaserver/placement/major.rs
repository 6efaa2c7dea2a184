//! Spreads the primaries of the **major** key sets, those that are much larger or busier than the
//! mean, over the servers and their workers (rule 26).
//!
//! A few databases among many empty key sets hardly affect the counts of primaries, so they are
//! counted separately. This takes only handovers, and copies nothing.
//!
//! Invariant: each step reduces the sum of the squares of the servers' counts, or keeps it and
//! reduces that of the workers' counts. No move for the counts of all primaries increases either.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use tandem_protocol::types::{KeySet, ServerId};

use super::Placement;
use super::shares::ServerAllocations;
use super::workers::WorkerShares;
use crate::state::Ledger;

/// The major key sets, and their number on each worker.
pub(super) struct MajorKeySets {
    sets: BTreeSet<KeySet>,
    workers: WorkerShares,
}

impl MajorKeySets {
    pub(super) fn contains(&self, set: KeySet) -> bool {
        self.sets.contains(&set)
    }

    /// By how much `from` leads `to`, in major primaries of the server and of the worker of `set`.
    fn lead(&self, set: KeySet, from: ServerId, to: ServerId) -> (i32, i32) {
        let of_server = self.workers.primaries(from) - self.workers.primaries(to);
        (of_server, self.workers.excess_primaries(set, from, to))
    }

    /// Whether a handover of `set` leaves the major primaries at least as even as they are.
    pub(super) fn tolerates_handover(&self, set: KeySet, from: ServerId, to: ServerId) -> bool {
        !self.contains(set) || self.lead(set, from, to) >= (1, 1)
    }
}

impl Placement {
    pub(super) fn major_key_sets(
        &self,
        ledger: &Ledger,
        shares: &ServerAllocations,
    ) -> MajorKeySets {
        let large = ledger.key_sets().filter(|&set| shares.footprints().is_large(set));
        let sets: BTreeSet<_> = large.chain(self.loads.busy_sets(ledger.cluster().sets)).collect();
        let servers: Vec<_> = shares.all().iter().map(|it| it.server).collect();
        let workers = WorkerShares::of_sets(ledger, &servers, sets.iter().copied());
        MajorKeySets { sets, workers }
    }

    /// The next handover or exchange among `sets`, as key sets with their new primaries.
    pub(super) fn best_major_handovers(
        &self,
        ledger: &Ledger,
        sets: &[KeySet],
        shares: &ServerAllocations,
        major: &MajorKeySets,
    ) -> Vec<(KeySet, ServerId)> {
        let loads = self.loads.by_server(ledger);
        let servers = shares.all().len();
        // The load of a hot server is relieved first, and by its own rules.
        let hot = loads.hot_server(servers);
        let is_hot = |set| self.loads.of(set) > 0 && ledger.target(set).first().copied() == hot;
        let sets = sets.iter().copied().filter(|&set| major.contains(set) && !is_hot(set));
        let sets: Vec<_> = sets.collect();
        let handovers =
            self.possible_handovers(ledger, &sets, shares).filter(|&(set, from, to)| {
                let load = self.loads.of(set);
                major.lead(set, from, to) > (1, 1)
                    && (loads.tolerates_move(load, from, to)
                        || loads.has_headroom(to, load, servers))
            });
        match handovers.min_by_key(|&(set, from, to)| Reverse(major.lead(set, from, to))) {
            Some((set, _, to)) => vec![(set, to)],
            None => self.best_exchange(ledger, &sets, shares, &major.workers),
        }
    }
}
