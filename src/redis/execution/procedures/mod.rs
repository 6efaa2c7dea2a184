//! Scripts, and procedures such as `LMOVE`: commands that compute their writes from their reads.

pub mod at_primary;
mod buffered_keys;
mod dry_run;
pub mod evaluation;
pub mod groups;
mod listing;
pub mod optimistic;
