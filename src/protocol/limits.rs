//! All limits of a server's state machines: queues, windows, tables and messages.
//!
//! A cluster may allow values that are larger than any of these queues, so each queue accepts one
//! such write beyond its limit. Large writes have a separate budget among a worker's pending
//! writes, and small writes may overtake them. Timeouts are extended by the time that a large value
//! takes. `src/cli/size_limits.rs` checks these limits against all other size limits.

use super::message::SizeLimits;
use super::time::Span;

/// The largest configurable key length, in bytes. The durable store encodes the length of a row's
/// key in 16 bits, and two bytes of that key identify the key set.
pub const KEY_BYTES_MAX: u32 = u16::MAX as u32 - 2;

/// The lowest limit on the value of a row, if longer values are stored in pages (rule 63).
pub const INLINE_BYTES_MIN: u32 = 1 << 10;

/// The most key sets that a cluster can have.
pub const KEY_SETS_MAX: u16 = 4_096;

/// With up to this many key sets, every change triggers a pass over all key sets. With more, one
/// pass covers the changes of several milliseconds.
pub const UNBATCHED_SETS_MAX: u64 = 256;

/// A write is *large* if its key and value exceed this many bytes.
pub const LARGE_BYTES: usize = 4 << 20;

/// The range of an intent's timeout, after which recovery may abort its transaction (rule 39). The
/// minimum outlasts a failover, and the maximum bounds how long a dead client holds locks.
pub const INTENT_TIMEOUT_MIN: Span = Span::from_millis(500);
pub const INTENT_TIMEOUT_MAX: Span = Span::from_millis(4_000);

/// A reservation ends after this time without a request of its transaction (rule 62).
pub const RESERVATION_TIMEOUT: Span = Span::from_millis(1_000);

/// How much a log entry can exceed `SizeLimits::batch_bytes_max`. This is 64 KiB for the header of
/// an intent, and the rest for the two lists of revisions in the entry that commits a transaction.
pub const ENTRY_OVERHEAD_BYTES: usize = 256 << 10;

/// The assumed minimum write throughput of a loaded disk or network. It allows for write
/// amplification by the log, the store and compaction.
const BYTES_PER_SECOND_MIN: u64 = 4 << 20;

/// The assumed minimum rate at which a worker reads from disk or faults in new memory. The worker
/// is blocked during that time, and sends no heartbeats.
const BYTES_READ_PER_SECOND_MIN: u64 = 16 << 20;

/// The maximum number of key sets that are copied to one learner concurrently.
pub const CONCURRENT_COPIES_MAX: usize = 32;

/// The maximum bytes of copy chunks in flight to one learner, which matters for large values.
const COPYING_BYTES_MAX: usize = 256 << 20;

/// The limits of one server. Limits on data must be the same on all servers of a cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct ServerLimits {
    /// Maximum key length, in bytes.
    pub key_bytes_max: u32,
    /// Maximum length of a value that is stored in one row, in bytes.
    pub value_bytes_max: u32,
    /// Maximum length of a value that is stored in pages (rule 63). 0 if none is.
    pub paged_bytes_max: u32,
    /// Maximum number of prepared but uncommitted writes per key set.
    pub window_ops_max: usize,
    /// Maximum bytes of keys and values in a key set's window.
    pub window_bytes_max: usize,
    /// Maximum number of requests in a key set's admission queue.
    pub queue_requests_max: usize,
    /// Maximum bytes of requests in a key set's admission queue.
    pub queue_bytes_max: usize,
    /// Maximum number of deduplication records per key set. Evicting the oldest record raises the
    /// horizon.
    pub dedup_records_max: usize,
    /// The same while all records are recent, because that many sessions write to one key set.
    pub recent_dedup_records_max: usize,
    /// Maximum size of a key set's expiry index, in bytes. A copy run sends the index in one burst,
    /// as do all runs that start with it.
    pub expiries_bytes_max: u32,
    /// A copy run is aborted if its learner falls this many writes behind.
    pub learner_lag_ops_max: u64,
    /// A copy run is also aborted if more than this many bytes of writes are in flight to its
    /// learner.
    pub learner_lag_bytes_max: usize,
    /// Maximum bytes in the windows of all key sets of a worker. Large writes have a second budget
    /// of the same size. All of this data is resent in one burst on a new link.
    pub worker_window_bytes_max: usize,
    /// Maximum bytes in all admission queues of a worker, applied if a request is large.
    pub worker_queue_bytes_max: usize,
    /// The longest lease that a message may request, in milliseconds.
    pub lease_ms_max: u64,
    /// Maximum bytes of records per copy chunk. A single record may be larger.
    pub chunk_bytes_max: u32,
    /// Maximum number of records per copy chunk.
    pub chunk_items_max: u32,
    /// Maximum number of keys per reply to `Command::Changes`. Each key needs a separate read.
    pub changes_items_max: u32,
    /// Maximum number of unacknowledged chunks per copy run.
    pub chunks_in_flight_max: u32,
    /// Maximum bytes of entries per `Prepare`. A single entry may be larger.
    pub prepare_bytes_max: usize,
    /// Maximum number and bytes of records per page of a scan.
    pub page_items_max: u32,
    pub page_bytes_max: u32,
    /// Maximum number of uncommitted primary-only writes per key set. A new primary skips this many
    /// ops, so the limit must be the same on all servers (rule 20).
    pub primary_only_ops_max: usize,
    /// Maximum bytes in the watch histories of all key sets of a worker.
    pub watch_history_bytes_max: usize,
    /// Maximum number of recent deletes that replicas remember, divided equally among the key sets
    /// (rule 33).
    pub recent_deletes_max: usize,
    /// Maximum number and bytes of write intents per key set (rule 36).
    pub intents_max: usize,
    pub intents_bytes_max: usize,
    /// A part of a large transaction's intent ends at this many rows or bytes (rule 61). Each part
    /// delays the other writes of its worker by the time of its sync.
    pub intent_part_rows_max: usize,
    pub intent_part_bytes_max: usize,
    /// Maximum bytes of the large transactions and reservations at the primaries of a worker.
    pub large_transactions_bytes_max: u32,
    /// New batches wait while a key set has this many bytes of recorded outcomes (rule 49).
    pub outcomes_bytes_max: usize,
    /// A full table drops the outcomes that their sessions have not claimed for this long.
    pub outcome_timeout: Span,
    /// Maximum memory of the leases of one key set, in bytes (rule 45).
    pub leases_bytes_max: u32,
    /// Maximum number of index rows that the primary reads, and of keys that it deletes, at once.
    pub index_page_rows_max: u32,
    /// Maximum number of keys of caches whose last read a worker remembers (rule 71).
    pub recent_uses_max: usize,
    /// Maximum number of entries in a page of a collection (rule 53).
    pub collection_page_entries_max: usize,
    /// Maximum number of entries of collections that one batch reads by rank.
    pub collection_read_entries_max: u64,
    /// The work that batches do for one input of a worker, before other inputs go first (rule 48).
    /// See `WorkSlice` for the unit.
    pub slice_work_max: u64,
    /// Maximum number of key sets per heartbeat or beacon, so that the datagram fits in a packet.
    pub datagram_sets_max: usize,
    /// The write floor: a key set with fewer members serves reads and refuses writes.
    pub min_write_copies: u16,
}

impl ServerLimits {
    /// The memory for the latest notifications of a worker's namespaces, which is in addition to
    /// the watch history (rule 85).
    #[must_use]
    pub fn namespace_history_bytes_max(&self) -> usize {
        self.watch_history_bytes_max / 8
    }

    /// Maximum size of a learner's expiry index, in bytes. A primary checks only committed keys
    /// against `expiries_bytes_max`, so a full window can exceed it, and a short key counts for up
    /// to eight times its length. A learner has one such index from the copy and one from the log.
    #[must_use]
    pub fn copied_expiries_bytes_max(&self) -> usize {
        let window = self.window_bytes_max + self.value_bytes_max as usize;
        2 * (self.expiries_bytes_max as usize + 8 * window)
    }
}

impl SizeLimits {
    /// The size of the largest log entry, and so of the largest row, in bytes.
    #[must_use]
    pub fn entry_bytes_max(self) -> usize {
        self.batch_bytes_max() as usize + ENTRY_OVERHEAD_BYTES
    }
}

impl Default for ServerLimits {
    fn default() -> ServerLimits {
        ServerLimits {
            key_bytes_max: 1 << 10,
            value_bytes_max: 1 << 20,
            paged_bytes_max: 0,
            window_ops_max: 4_096,
            window_bytes_max: 16 << 20,
            queue_requests_max: 4_096,
            queue_bytes_max: 16 << 20,
            dedup_records_max: 4_096,
            recent_dedup_records_max: 16_384,
            expiries_bytes_max: 512 << 10,
            learner_lag_ops_max: 65_536,
            learner_lag_bytes_max: 10 << 20,
            worker_window_bytes_max: 16 << 20,
            worker_queue_bytes_max: 256 << 20,
            lease_ms_max: 60_000,
            chunk_bytes_max: 256 << 10,
            chunk_items_max: 4_096,
            changes_items_max: 64,
            chunks_in_flight_max: 2,
            prepare_bytes_max: 256 << 10,
            page_items_max: 4_096,
            page_bytes_max: 256 << 10,
            primary_only_ops_max: 128,
            watch_history_bytes_max: 64 << 20,
            recent_deletes_max: 1 << 20,
            intents_max: 1_024,
            intents_bytes_max: 16 << 20,
            intent_part_rows_max: 4_096,
            intent_part_bytes_max: 512 << 10,
            large_transactions_bytes_max: 2_000_000_000,
            outcomes_bytes_max: 64 << 20,
            outcome_timeout: Span::from_millis(30_000),
            leases_bytes_max: 64 << 20,
            index_page_rows_max: 256,
            recent_uses_max: 1 << 21,
            collection_page_entries_max: crate::collections::CollectionLimits::UNLIMITED
                .page_entries_max,
            collection_read_entries_max: 65_536,
            slice_work_max: 2_048,
            datagram_sets_max: 64,
            min_write_copies: 1,
        }
    }
}

impl ServerLimits {
    /// The size of the largest write's key and value, in bytes.
    #[must_use]
    pub fn write_bytes_max(&self) -> usize {
        self.key_bytes_max as usize + self.value_bytes_max as usize
    }

    /// The length of the longest value that users can store at the latest format.
    #[must_use]
    pub fn longest_value(&self) -> u32 {
        self.value_bytes_max.max(self.paged_bytes_max)
    }

    /// The maximum lengths of the key and the value of a row.
    #[must_use]
    pub fn sizes(&self) -> SizeLimits {
        let ServerLimits { key_bytes_max, value_bytes_max, .. } = *self;
        SizeLimits { key_bytes_max, value_bytes_max }
    }

    /// Whether the limits allow writes above `LARGE_BYTES`.
    #[must_use]
    pub fn allow_large(&self) -> bool {
        self.write_bytes_max() > LARGE_BYTES
    }

    /// The extra time that a follower may spend on one write before it counts as stalled. The
    /// largest write, of any key set, blocks all later writes until it is received and synced.
    #[must_use]
    pub fn large_write_allowance(&self) -> Span {
        self.largest_write_time(BYTES_PER_SECOND_MIN)
    }

    /// The extra time that a server may be silent before it is suspected. Reading the largest value
    /// blocks a worker.
    #[must_use]
    pub fn large_read_allowance(&self) -> Span {
        self.largest_write_time(BYTES_READ_PER_SECOND_MIN)
    }

    fn largest_write_time(&self, bytes_per_second: u64) -> Span {
        let bytes = if self.allow_large() { self.write_bytes_max() as u64 } else { 0 };
        Span::from_millis(bytes * 1_000 / bytes_per_second)
    }

    /// The bytes of writes that may be in flight to a learner before its copy run is aborted.
    #[must_use]
    pub fn learner_lag_bytes(&self) -> usize {
        let large_entry = if self.allow_large() { self.sizes().entry_bytes_max() } else { 0 };
        self.learner_lag_bytes_max.max(2 * self.write_bytes_max().max(large_entry))
    }

    /// The maximum backlog of a healthy replication link: both window budgets, each with one entry
    /// beyond its limit, plus a learner's lag.
    #[must_use]
    pub fn link_bytes_max(&self) -> usize {
        let window = self.worker_window_bytes_max + self.sizes().entry_bytes_max();
        2 * window + self.learner_lag_bytes()
    }

    /// The number of key sets that are copied to one learner concurrently. Larger chunks reduce it.
    #[must_use]
    pub fn concurrent_copies_max(&self) -> usize {
        let chunks = self.chunks_in_flight_max as usize;
        let chunk = self.chunk_bytes_max as usize + self.write_bytes_max();
        (COPYING_BYTES_MAX / (chunks * chunk)).clamp(1, CONCURRENT_COPIES_MAX)
    }
}
