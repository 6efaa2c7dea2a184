//! The transaction worlds that are explored. `tools/model --list` prints their bounds.

use super::keys::{Keys, SetId};
use super::spec::ReadKind::{Atomic, Follower, Scan};
use super::spec::{FaultBudget, Program, ReadKind, TransactionSpec};

const NO_FAULTS: FaultBudget = FaultBudget { failovers: 0, raises: 0, losses: 0, fills: 0 };
const FAILOVER: FaultBudget = failovers(1);
const LOSS: FaultBudget = FaultBudget { losses: 1, ..NO_FAULTS };

const fn failovers(count: u8) -> FaultBudget {
    FaultBudget { failovers: count, ..NO_FAULTS }
}

fn writes(keys: &str) -> Program {
    Program {
        writes: Keys::named(keys),
        reads: Keys::NONE,
        requires: Keys::NONE,
        is_retry: false,
        is_staged: false,
    }
}

impl Program {
    fn reading(self, keys: &str) -> Program {
        Program { reads: Keys::named(keys), ..self }
    }

    fn requiring(self, keys: &str) -> Program {
        Program { requires: Keys::named(keys), ..self }
    }

    fn staged(self) -> Program {
        assert_eq!(self.keys().within(SetId::A), SetId::A.keys(), "each part needs a key");
        Program { is_staged: true, ..self }
    }

    fn retry(self) -> Program {
        Program { is_retry: true, ..self }
    }
}

/// A world with timeouts and one failover.
fn world(name: &'static str, programs: &[Program]) -> TransactionSpec {
    TransactionSpec {
        name,
        programs: programs.to_vec(),
        read: Keys::NONE,
        read_kind: Atomic,
        faults: FAILOVER,
        timeouts: true,
        slow_loads: false,
        deep: false,
        mutant: None,
    }
}

impl TransactionSpec {
    fn with_read(self, read_kind: ReadKind, keys: &str) -> TransactionSpec {
        TransactionSpec { read: Keys::named(keys), read_kind, ..self }
    }

    fn with_faults(self, faults: FaultBudget) -> TransactionSpec {
        TransactionSpec { faults, ..self }
    }

    fn with_slow_loads(self) -> TransactionSpec {
        TransactionSpec { slow_loads: true, ..self }
    }

    fn without_timeouts(self) -> TransactionSpec {
        TransactionSpec { timeouts: false, ..self }
    }
}

/// All transaction worlds, the small ones first.
#[must_use]
pub fn all() -> Vec<TransactionSpec> {
    let deep = large().into_iter().map(|it| TransactionSpec { deep: true, ..it });
    small().into_iter().chain(two_transactions()).chain(deep).collect()
}

/// Worlds for one rule each.
fn small() -> Vec<TransactionSpec> {
    let (abc, ac, xc) = (writes("abc"), writes("ac"), writes("xc"));
    let staged = writes("axc").staged();
    vec![
        world("txn-one", &[abc]).with_faults(failovers(3)).with_slow_loads(),
        world("txn-full", &[abc]).with_faults(FaultBudget { fills: 1, ..FAILOVER }),
        world("txn-write", &[writes("bc").reading("a"), writes("a")]).with_slow_loads(),
        world("txn-condition", &[writes("b").requiring("ac"), writes("a"), writes("c")]),
        world("txn-get", &[ac, writes("a")]).with_read(Atomic, "a"),
        world("txn-follower", &[ac, writes("a")]).with_read(Follower, "a"),
        world("txn-scan", &[ac, xc]).with_read(Scan, "ax"),
        world("txn-read-batch", &[ac, xc]).with_read(Atomic, "ax"),
        world("txn-read-only", &[abc]).with_read(Atomic, "abc"),
        world("txn-retry", &[abc, abc.retry(), abc]).with_faults(NO_FAULTS).without_timeouts(),
        world("txn-retry-faults", &[abc, abc.retry()]),
        world("txn-loss", &[abc, writes("b")]).with_faults(FaultBudget { failovers: 1, ..LOSS }),
        world("txn-parts", &[staged]).with_faults(failovers(2)).with_read(Atomic, "axc"),
        world("txn-parts-two", &[staged, ac]),
        world("txn-parts-loss", &[staged]).with_faults(FaultBudget { failovers: 1, ..LOSS }),
    ]
}

/// Worlds in which two transactions overlap, and one of them spans all three key sets.
fn two_transactions() -> Vec<TransactionSpec> {
    let (abc, ab, bc) = (writes("abc"), writes("ab"), writes("bc"));
    vec![
        // The record key set of one is a participant of the other.
        world("txn-two", &[abc, ab]),
        // Both have the same record key set, and so the same abort watermark.
        world("txn-two-records", &[abc, bc]),
        world("txn-two-wide", &[abc, abc]),
        // Only shared locks prevent write skew.
        world("txn-two-skew", &[writes("c").reading("a"), writes("a").reading("bc")]),
        world("txn-two-read", &[abc, ab]).with_read(Atomic, "abc").with_faults(NO_FAULTS),
        world("txn-two-raise", &[abc, bc]).with_faults(FaultBudget { raises: 1, ..NO_FAULTS }),
        world("txn-two-loss", &[abc, ab]).with_faults(LOSS),
    ]
}

/// Worlds that take too long for CI.
fn large() -> Vec<TransactionSpec> {
    let (abc, ab, bc, ac) = (writes("abc"), writes("ab"), writes("bc"), writes("ac"));
    vec![
        world("txn-failovers", &[abc, ab]).with_faults(failovers(2)).with_slow_loads(),
        world("txn-two-write", &[abc, ab, writes("b")]),
        world("txn-mixed", &[abc, ab, writes("b")]).with_read(Atomic, "bc").without_timeouts(),
        world("txn-three", &[ab, bc, ac]),
    ]
}
