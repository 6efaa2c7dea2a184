//! Reads, writes, transactions, TTLs and watches.

mod collections;
mod counts;
mod encodings;
mod follower_reads;
mod large_values;
mod primary_only_writes;
mod raised_limits;
mod transaction_recovery;
mod transactions;
mod ttl;
mod wall_clock;
mod watches;
