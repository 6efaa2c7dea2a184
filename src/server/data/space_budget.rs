//! Shares a server's free space among the writes of its workers (rules 16 and 79).
//!
//! ```text
//!   limit             = free space at the last measurement + bytes written before that
//!   a worker's budget = limit - claims of the other workers
//! ```
//!
//! A worker publishes its claims before it reads those of the others, and does both before it
//! acknowledges an intent. Of two workers that claim the same space, at least one therefore sees
//! the claim of the other.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use tandem_protocol::space::FreeSpace;
use tandem_replication::space_claims::SpaceClaims;

/// The limit and the claims of all workers.
#[derive(Debug)]
pub struct SharedSpace {
    /// Both are `u64::MAX` until the first measurement.
    limit_for_writes: AtomicU64,
    limit_with_reserve: AtomicU64,
    claimed: AtomicU64,
}

/// One worker's view of the `SharedSpace`.
#[derive(Debug, Default)]
pub struct WorkerSpaceBudget {
    published: SpaceClaims,
    budget: Option<FreeSpace>,
}

impl Default for SharedSpace {
    fn default() -> SharedSpace {
        SharedSpace {
            limit_for_writes: AtomicU64::new(u64::MAX),
            limit_with_reserve: AtomicU64::new(u64::MAX),
            claimed: AtomicU64::new(0),
        }
    }
}

impl SharedSpace {
    /// `written` was read before the measurement began, which may have missed all later writes.
    pub fn on_measured(&self, free: FreeSpace, written: u64) {
        let limit = free.map(|bytes| bytes.saturating_add(written));
        self.limit_with_reserve.store(limit.with_reserve, SeqCst);
        self.limit_for_writes.store(limit.for_writes, SeqCst);
    }
}

impl WorkerSpaceBudget {
    /// Publishes the worker's claims, and returns its budget if that has changed.
    #[inline]
    pub fn exchange(&mut self, shared: &SharedSpace, claims: SpaceClaims) -> Option<FreeSpace> {
        let before = std::mem::replace(&mut self.published, claims);
        if before != claims {
            shared.claimed.fetch_add(claims.total().wrapping_sub(before.total()), SeqCst);
        }
        let for_writes = Some(shared.limit_for_writes.load(SeqCst)).filter(|it| *it < u64::MAX)?;
        let limit = FreeSpace { for_writes, with_reserve: shared.limit_with_reserve.load(SeqCst) };
        let budget = limit.less(shared.claimed.load(SeqCst) - claims.total());
        (self.budget.replace(budget) != Some(budget)).then_some(budget)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: no two workers get the same space, and written bytes count until they are measured.
    //! Method: two workers, with claims and measurements by hand.

    use super::*;

    #[test]
    fn workers_share_the_free_space() {
        let shared = SharedSpace::default();
        let measure = |bytes, written| {
            shared.on_measured(FreeSpace { for_writes: bytes, with_reserve: bytes }, written);
        };
        let exchange = |worker: &mut WorkerSpaceBudget, written, unwritten| {
            worker.exchange(&shared, SpaceClaims { written, unwritten }).map(|it| it.for_writes)
        };
        let [one, other] = &mut <[WorkerSpaceBudget; 2]>::default();
        assert_eq!(exchange(one, 0, 0), None, "nothing is measured");
        measure(100, 0);
        assert_eq!((exchange(one, 0, 60), exchange(other, 0, 0)), (Some(100), Some(40)));

        assert_eq!(exchange(one, 30, 30), None);
        measure(100, 0);
        assert_eq!(exchange(other, 0, 0), None, "the measurement has missed the write");
        measure(70, 30);
        assert_eq!(exchange(other, 0, 0), None);

        exchange(one, 30, 0);
        assert_eq!(exchange(other, 0, 0), Some(70), "the intent was discarded");
    }
}
