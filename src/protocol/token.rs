//! Fencing tokens: an order-preserving mapping from revisions to 64-bit numbers (rule 32).
//!
//! ```text
//!   rank < 61,440:   | rank: 16 bits                    | op: 48 bits |
//!   higher ranks:    | 1111 | rank - 61,440: 18 bits    | op: 42 bits |
//! ```
//!
//! Released clients compute `loss_epoch << 48 | op` and drop the overflowing bits. Clients of
//! several versions may share a lock, so the first form equals theirs until theirs wraps around.

use std::collections::BTreeSet;

use super::mutants::{Mutant, planted};
use super::types::{LossEpoch, Op, Revision};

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
    let rank = if planted(Mutant::TokenIgnoresLossEpoch) { 0 } else { rank(revision.loss_epoch) };
    let op = revision.op.0;
    if rank < EXTENDED_FROM || planted(Mutant::TokenWraps) {
        return (op >> OP_BITS == 0).then_some(rank << OP_BITS | op);
    }
    let excess = rank - EXTENDED_FROM;
    let fits = excess >> EXTENDED_RANK_BITS == 0 && op >> EXTENDED_OP_BITS == 0;
    fits.then_some(EXTENDED_FROM << OP_BITS | excess << EXTENDED_OP_BITS | op)
}

/// The lowest floor for `RaiseRevisions` (rule 31) after which key sets with these loss epochs
/// issue only tokens above `token`. None if such tokens do not fit.
///
/// A higher loss epoch can have a lower rank, so the floor must also outrank every loss epoch that
/// it replaces.
#[must_use]
pub fn floor_above(token: u64, current: &BTreeSet<LossEpoch>) -> Option<LossEpoch> {
    let first_token = |loss_epoch| fencing_token(Revision { loss_epoch, op: Op(1) });
    let Some(&too_low) = current.iter().rfind(|&&it| first_token(it) <= Some(token)) else {
        return Some(LossEpoch(0));
    };
    let highest = current.range(..=too_low).filter_map(|&it| first_token(it)).fold(token, u64::max);
    // The search ends with the ranks, after some 300,000 steps.
    for floor in (too_low.0.checked_add(1)?..=u32::MAX).map(LossEpoch) {
        if first_token(floor)? > highest {
            return Some(floor);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    //! Goal: tokens grow along every history, also one that began with a released version.
    //! Method: histories of old and new rebuilds, compared with the released formula.

    use super::*;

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

    fn floor(token: u64, current: &[u32]) -> Option<u32> {
        floor_above(token, &current.iter().copied().map(LossEpoch).collect()).map(|it| it.0)
    }

    #[test]
    fn the_floor_is_the_lowest_loss_epoch_with_higher_tokens() {
        assert_eq!(floor(0, &[0]), Some(0));
        assert_eq!(floor(1, &[0]), Some(1));
        assert_eq!(floor(released(7, 0), &[0, 9]), Some(7));
        assert_eq!(floor(released(7, 1), &[0, 9]), Some(8));
        assert_eq!(floor(released(7, 1), &[8, 9]), Some(0), "a repetition changes nothing");
        assert_eq!(floor(u64::MAX, &[0]), None);
    }

    #[test]
    fn the_floor_lowers_no_token_after_a_released_rebuild() {
        // Loss epoch 1,000,001 has rank 16,961.
        assert_eq!(floor(released(20_000, 5), &[0, 1_000_001]), Some(1_003_041));
        let raised = floor(released(20_000, 5), &[30_000, 1_000_001]).expect("tokens fit");
        assert!(token(raised, 1) > token(30_000, BUSY));
    }

    #[test]
    fn a_revision_that_does_not_fit_has_no_token() {
        assert_eq!(token(0, 1 << 48), None);
        assert_eq!(token(4_000_004, 1 << 42), None);
        assert_eq!(token(20_000_020, 1), None);
        assert_eq!(token(u32::MAX, u64::MAX), None);
    }
}
