//! Reads, writes, TTLs and watches.

mod encodings;
mod follower_reads;
mod large_values;
mod primary_only_writes;
mod raised_limits;
mod ttl;
mod wall_clock;
mod watches;
