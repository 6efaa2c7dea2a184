//! Moves whole collections between files and a cluster, for backups, `import` and `export`.
//!
//! ```text
//!   elements --build--> LocalCollection --upload--> cluster --download--> LocalCollection
//!                       backup's pages --upload--^                             |--list--> elements
//! ```
//!
//! A collection is complete on this machine before its first part is written or printed. Its pages
//! are in a `spool`, so it can be larger than RAM.

pub mod download;
pub mod field_ttls;
pub mod json;
pub mod upload;

pub use tandem_rdb::{builder, element, list, local, spool};
