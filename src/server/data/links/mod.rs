//! A server's connections.
//!
//! ```text
//!   accept   accepts clients and peers, and reads frames
//!   dial     connects and reconnects to peers and to the metaserver
//!   bulk     the second connection of a replication link, which carries resync chunks
//!   calls    carries requests from one key set to another
//! ```

pub mod accept;
pub mod bulk;
pub mod calls;
pub mod delivery_times;
pub mod dial;
mod disk_report;
mod failures;
mod process_report;
mod unreachable;
