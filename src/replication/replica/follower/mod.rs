//! Followers: secondaries and learners append their primary's entries and acknowledge them.
//!
//! Both roles contain an `StreamFromPrimary`, which implements their side of log replication. A
//! `Secondary` is a member, and also serves follower reads. A `Learner` also receives the chunks of
//! a resync.

mod learner;
mod reads;
mod secondary;
mod upstream;

pub use learner::{DeltaChunk, Learner, RangeChunk, ResyncStart, reject_resync};
pub use reads::ReadIndex;
pub use secondary::{EpochStart, Secondary};
pub use upstream::Prepare;
