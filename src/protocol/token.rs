//! Fencing tokens: an order-preserving mapping from revisions to 64-bit numbers (rule 32).
//!
//! ```text
//!   rank < 61,440:   | rank: 16 bits                    | op: 48 bits |
//!   higher ranks:    | 1111 | rank - 61,440: 18 bits    | op: 42 bits |
//! ```
//!
//! Released clients compute `loss_epoch << 48 | op` and drop the overflowing bits. Clients of
//! several versions may share a lock, so the first form equals theirs until theirs wraps around.

use super::mutants::{Mutant, planted};
use super::types::{LossEpoch, Revision};

/// The number of loss epochs that a rebuild skips for a lost key set, because the lost state may
/// have used them. Each loss epoch takes an administrator's command, and fencing tokens have few
/// bits for them (rule 32).
pub const LOSS_EPOCH_JUMP: u32 = 10;

/// The number of loss epochs that `rebuild` of released versions skips.
const LEGACY_JUMP: u64 = 1_000_000;

const OP_BITS: u32 = 48;

/// The first rank of the second form. Within the ranks that this form covers, released clients
/// stay below it: after 19 jumps they reach 60,115.
const EXTENDED_FROM: u64 = 0xF000;
const EXTENDED_RANK_BITS: u32 = 18;
const EXTENDED_OP_BITS: u32 = 42;

/// Equals the loss epoch modulo 2^16, but does not wrap around.
fn rank(loss_epoch: LossEpoch) -> u64 {
    let number = u64::from(loss_epoch.0);
    number / LEGACY_JUMP * (LEGACY_JUMP % (1 << 16)) + number % LEGACY_JUMP
}

/// The fencing token of a lock that was acquired at `revision`; none if it does not fit.
#[must_use]
pub fn fencing_token(revision: Revision) -> Option<u64> {
    let (rank, op) = (rank(revision.loss_epoch), revision.op.0);
    if rank < EXTENDED_FROM || planted(Mutant::TokenWraps) {
        return (op >> OP_BITS == 0).then_some(rank << OP_BITS | op);
    }
    let excess = rank - EXTENDED_FROM;
    let fits = excess >> EXTENDED_RANK_BITS == 0 && op >> EXTENDED_OP_BITS == 0;
    fits.then_some(EXTENDED_FROM << OP_BITS | excess << EXTENDED_OP_BITS | op)
}

#[cfg(test)]
mod tests {
    //! Goal: tokens grow along every history, also one that began with a released version.
    //! Method: histories of old and new rebuilds, compared with the released formula.

    use super::*;
    use crate::types::Op;

    const BUSY: u64 = 1 << 40;

    fn token(loss_epoch: u32, op: u64) -> Option<u64> {
        fencing_token(Revision { loss_epoch: LossEpoch(loss_epoch), op: Op(op) })
    }

    fn released(loss_epoch: u32, op: u64) -> u64 {
        u64::from(loss_epoch) << 48 | op
    }

    #[test]
    fn tokens_equal_the_released_ones_until_those_wrap() {
        for loss_epoch in [0, 1, 500, 1_000_001, 2_000_002, 3_000_003, 3_005_000] {
            assert_eq!(token(loss_epoch, BUSY), Some(released(loss_epoch, BUSY)), "{loss_epoch}");
        }
    }

    #[test]
    fn tokens_grow_after_any_number_of_released_rebuilds() {
        for old_rebuilds in 0..=19 {
            let issued = (0..=old_rebuilds).map(|count| released(count * 1_000_001, BUSY));
            let mut highest = issued.max();
            let mut loss_epoch = old_rebuilds * 1_000_001;
            assert!(token(loss_epoch, BUSY + 1) > highest, "after {old_rebuilds} rebuilds");
            for _ in 0..if old_rebuilds < 18 { 1_500 } else { 100 } {
                highest = token(loss_epoch, BUSY + 1);
                loss_epoch += LOSS_EPOCH_JUMP + 1;
                assert!(token(loss_epoch, 1) > highest, "in loss epoch {loss_epoch}");
            }
        }
    }

    #[test]
    fn a_revision_that_does_not_fit_has_no_token() {
        assert_eq!(token(0, 1 << 48), None);
        assert_eq!(token(4_000_004, 1 << 42), None);
        assert_eq!(token(20_000_020, 1), None);
        assert_eq!(token(u32::MAX, u64::MAX), None);
    }
}
