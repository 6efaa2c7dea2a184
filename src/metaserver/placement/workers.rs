//! Spreads the primaries of each server over its workers (rule 26).
//!
//! The worker of a key set is its number modulo the number of workers, on every server. If key sets
//! were also dealt to the servers by their number, a common divisor of the two counts would leave
//! some workers without a primary.
//!
//! Invariant: an exchange changes no server's number of primaries or replicas, and reduces the sum
//! of the squares of all workers' primary counts. So the exchanges terminate.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use tandem_protocol::placement::worker;
use tandem_protocol::types::{KeySet, ServerId};

use super::Placement;
use super::shares::ServerAllocations;
use crate::context::saturating_u16;
use crate::state::{Ledger, ServerMap};

/// The number of targets that each worker of some servers is in.
pub(super) struct WorkerShares {
    workers: u16,
    /// Indexed by worker.
    servers: ServerMap<Vec<WorkerShare>>,
}

#[derive(Clone, Copy, Default)]
struct WorkerShare {
    replicas: i32,
    primaries: i32,
}

impl WorkerShares {
    pub(super) fn new(ledger: &Ledger, servers: &[ServerId]) -> WorkerShares {
        WorkerShares::of_sets(ledger, servers, ledger.key_sets())
    }

    /// Counts only `sets`.
    pub(super) fn of_sets(
        ledger: &Ledger,
        servers: &[ServerId],
        sets: impl Iterator<Item = KeySet>,
    ) -> WorkerShares {
        let workers = count(ledger, servers.iter().copied());
        let mut shares = ServerMap::default();
        for &server in servers {
            shares.insert(server, vec![WorkerShare::default(); workers.into()]);
        }
        for set in sets {
            for (index, server) in ledger.target(set).iter().enumerate() {
                let Some(shares) = shares.get_mut(server) else { continue };
                let share = &mut shares[usize::from(worker(set, workers).0)];
                share.replicas += 1;
                share.primaries += i32::from(index == 0);
            }
        }
        WorkerShares { workers, servers: shares }
    }

    /// The primaries of all workers of `server`.
    pub(super) fn primaries(&self, server: ServerId) -> i32 {
        self.servers.get(&server).into_iter().flatten().map(|it| it.primaries).sum()
    }

    /// How many more primaries the worker of `set` has on `from` than on `to`.
    pub(super) fn excess_primaries(&self, set: KeySet, from: ServerId, to: ServerId) -> i32 {
        self.of(from, set).primaries - self.of(to, set).primaries
    }

    /// How many more replicas the worker of `set` has on `from` than on `to`.
    pub(super) fn excess_replicas(&self, set: KeySet, from: ServerId, to: ServerId) -> i32 {
        self.of(from, set).replicas - self.of(to, set).replicas
    }

    fn of(&self, server: ServerId, set: KeySet) -> WorkerShare {
        let index = usize::from(worker(set, self.workers).0);
        self.servers.get(&server).map_or_else(WorkerShare::default, |it| it[index])
    }
}

/// A handover to a secondary, as one half of an exchange. The best one is the greatest.
#[derive(Clone, Copy, Eq, PartialEq, Ord, PartialOrd)]
struct RoleSwap {
    /// Half of the amount by which it reduces the sum of squares.
    gain: i32,
    load: Reverse<u64>,
    set: KeySet,
    to: ServerId,
}

impl Placement {
    /// The handovers that balancing may choose among `sets`: a key set, its preferred primary, and
    /// the successor.
    pub(super) fn possible_handovers<'a>(
        &'a self,
        ledger: &'a Ledger,
        sets: &'a [KeySet],
        shares: &'a ServerAllocations,
    ) -> impl Iterator<Item = (KeySet, ServerId, ServerId)> + 'a {
        let unpinned = sets.iter().copied().filter(|&set| !self.balancer.is_pinned(set));
        let targets = unpinned.filter_map(|set| Some((set, ledger.target(set).split_first()?)));
        let all =
            targets.flat_map(|(set, (&from, rest))| rest.iter().map(move |&to| (set, from, to)));
        all.filter(|&(set, from, to)| {
            shares.of(from).and(shares.of(to)).is_some() && self.stalls.allows(ledger, set, to)
        })
    }

    /// Two of `sets` whose primary roles two servers can exchange to even out `workers`, each with
    /// its new primary.
    pub(super) fn best_exchange(
        &self,
        ledger: &Ledger,
        sets: &[KeySet],
        shares: &ServerAllocations,
        workers: &WorkerShares,
    ) -> Vec<(KeySet, ServerId)> {
        if workers.workers == 1 {
            return Vec::new();
        }
        let servers = shares.all();
        let mut best: BTreeMap<(ServerId, ServerId), RoleSwap> = BTreeMap::new();
        for (set, from, to) in self.possible_handovers(ledger, sets, shares) {
            let gain = workers.excess_primaries(set, from, to) - 1;
            let swap = RoleSwap { gain, load: Reverse(self.loads.of(set)), set, to };
            best.entry((from, to)).and_modify(|it| *it = swap.max(*it)).or_insert(swap);
        }
        let loads = self.loads.by_server(ledger);
        let exchanges = best.iter().filter_map(|(&(from, to), &there)| {
            let back = *best.get(&(to, from))?;
            // Each exchange appears in both directions. Only that of the heavier key set counts.
            let load = there.load.0.checked_sub(back.load.0)?;
            let is_tolerated =
                loads.tolerates_move(load, from, to) || loads.has_headroom(to, load, servers.len());
            (is_tolerated && there.gain + back.gain > 0).then_some([there, back])
        });
        let best = exchanges.max_by_key(|[there, back]| there.gain + back.gain);
        best.into_iter().flatten().map(|swap| (swap.set, swap.to)).collect()
    }
}

/// The number of workers of `servers`. It differs among them only if they do not replicate.
pub(super) fn count(ledger: &Ledger, servers: impl Iterator<Item = ServerId>) -> u16 {
    let counts = servers.filter_map(|id| Some(ledger.server(id)?.entry.workers.len()));
    saturating_u16(counts.fold(1, usize::max))
}

/// The position of each of `sets` key sets in the order in which a new cluster deals them to its
/// servers: first those of worker 0, then those of worker 1, and so on.
pub(super) fn positions(sets: u16, workers: u16) -> impl Iterator<Item = KeySet> {
    (0..sets).map(move |set| {
        let worker = worker(KeySet(set), workers).0;
        let of_earlier_workers = worker * (sets / workers) + worker.min(sets % workers);
        KeySet(of_earlier_workers + set / workers)
    })
}
