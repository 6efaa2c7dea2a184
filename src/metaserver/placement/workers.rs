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
        let workers = count(ledger, servers.iter().copied());
        let mut shares = ServerMap::default();
        for &server in servers {
            shares.insert(server, vec![WorkerShare::default(); workers.into()]);
        }
        for row in ledger.sets() {
            for (index, server) in row.target.iter().enumerate() {
                let Some(shares) = shares.get_mut(server) else { continue };
                let share = &mut shares[usize::from(worker(row.set, workers).0)];
                share.replicas += 1;
                share.primaries += i32::from(index == 0);
            }
        }
        WorkerShares { workers, servers: shares }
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
    /// The secondary's position in the target.
    index: usize,
}

impl Placement {
    /// Lets two servers exchange the primary roles of two key sets that both hold, if that evens
    /// out their workers. Returns the key sets whose targets it changed.
    pub(super) fn even_workers(
        &self,
        ledger: &mut Ledger,
        movable: &[KeySet],
        shares: &ServerAllocations,
    ) -> Vec<KeySet> {
        let servers: Vec<_> = shares.all().iter().map(|it| it.server).collect();
        if count(ledger, servers.iter().copied()) == 1 {
            return Vec::new();
        }
        let workers = WorkerShares::new(ledger, &servers);
        let mut best: BTreeMap<(ServerId, ServerId), RoleSwap> = BTreeMap::new();
        for &set in movable.iter().filter(|&&set| !self.balancer.is_pinned(set)) {
            let target = ledger.target(set).iter().copied().enumerate();
            let mut target = target.filter(|&(_, server)| shares.of(server).is_some());
            let Some((0, from)) = target.next() else { continue };
            for (index, to) in target {
                let gain = workers.excess_primaries(set, from, to) - 1;
                let swap = RoleSwap { gain, load: Reverse(self.loads.of(set)), set, index };
                best.entry((from, to)).and_modify(|it| *it = swap.max(*it)).or_insert(swap);
            }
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
        let Some(swaps) = exchanges.max_by_key(|[there, back]| there.gain + back.gain) else {
            return Vec::new();
        };
        for RoleSwap { set, index, .. } in swaps {
            if let Some(row) = ledger.set_mut(set) {
                row.target.swap(0, index);
            }
        }
        swaps.map(|it| it.set).to_vec()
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
