//! The entries of a sorted set's two trees. The encoding is part of storage format 2.
//!
//! ```text
//!   order tree: score (8 bytes that sort like the number) | member -> nothing
//!   index tree: hashed member -> score (big-endian, without trailing zero bytes)
//! ```

use bytes::Bytes;

use super::ScoredMember;
use crate::collection::Stop;
use crate::tree::node::TreeEntry;

pub(super) const ORDER_TREE: usize = 0;
pub(super) const INDEX_TREE: usize = 1;

const SCORE_BYTES: usize = 8;
const SIGN_BIT: u64 = 1 << 63;

/// Turns -0 into 0.
pub(super) fn normalized(score: f64) -> f64 {
    score + 0.0
}

/// A number that sorts like the score.
pub(super) fn score_order(score: f64) -> u64 {
    let bits = normalized(score).to_bits();
    if bits & SIGN_BIT == 0 { bits | SIGN_BIT } else { !bits }
}

pub(super) fn order_key(score: f64, member: &[u8]) -> Bytes {
    [&score_order(score).to_be_bytes()[..], member].concat().into()
}

/// Decodes an entry of the order tree.
pub(super) fn scored_member(entry: &TreeEntry) -> Result<ScoredMember, Stop> {
    let order = u64::from_be_bytes(*entry.key.first_chunk().ok_or(Stop::Corrupt)?);
    let score = checked_score(if order & SIGN_BIT == 0 { !order } else { order ^ SIGN_BIT })?;
    Ok(ScoredMember { member: entry.key.slice(SCORE_BYTES..), score })
}

pub(super) fn scored_members(entries: &[TreeEntry]) -> Result<Vec<ScoredMember>, Stop> {
    entries.iter().map(scored_member).collect()
}

pub(super) fn index_value(score: f64) -> Bytes {
    let bits = normalized(score).to_bits();
    Bytes::copy_from_slice(&bits.to_be_bytes()[..SCORE_BYTES - bits.trailing_zeros() as usize / 8])
}

/// Decodes a value of the index tree.
pub(super) fn indexed_score(value: &[u8]) -> Result<f64, Stop> {
    let mut bits = [0; SCORE_BYTES];
    bits.get_mut(..value.len()).ok_or(Stop::Corrupt)?.copy_from_slice(value);
    checked_score(u64::from_be_bytes(bits))
}

fn checked_score(bits: u64) -> Result<f64, Stop> {
    Some(f64::from_bits(bits)).filter(|it| !it.is_nan()).ok_or(Stop::Corrupt)
}
