//! Replays the change log of an archive on its base backup, up to a point in time.
//!
//! `plan` reads the log to decide which changes are restored, `cut` makes that choice consistent
//! across key sets, and `stream` then yields the content of one key set at a time.

mod cut;
mod ordered;
mod plan;
mod stream;
#[cfg(test)]
mod tests;

pub use plan::{ReplayPlan, RestoreTime};
pub use stream::BlockStream;
