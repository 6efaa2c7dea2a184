//! Commands that consist of steps, which the primaries evaluate without retries.

mod batches;
pub mod coalescing;
pub mod lease_ttls;
pub mod reads;
pub mod reserve;
