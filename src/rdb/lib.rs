//! Whole values outside a cluster, and their encoding in Redis's RDB format. Backups, imports and
//! exports share this code with the sidecar's `DUMP` and `RESTORE`.
//!
//! ```text
//!   RDB bytes --reader--> elements -builder-> LocalCollection --list--> elements --writer--> RDB
//! ```
//!
//! The pages of a `LocalCollection` are in a `spool`, so it can be larger than RAM.

pub mod builder;
pub mod element;
pub mod functions;
pub mod list;
pub mod local;
pub mod payload;
pub mod reader;
pub mod spool;
#[cfg(test)]
mod tests;
pub mod writer;

use crc::{CRC_64_REDIS, Crc, Table};

/// The checksum of a file or a payload.
static CHECKSUM: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);
