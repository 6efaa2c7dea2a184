//! Simulated storage: the disks of the metaserver and of servers, and their measured usage.

pub(crate) mod backpressure;
pub(crate) mod caches;
pub mod intent_space;
pub mod meta_disk;
pub mod server_disk;
pub(crate) mod space;
