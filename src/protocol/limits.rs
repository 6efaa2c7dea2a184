//! Every limit of a server's machines in one place: queues, windows, tables and messages.
//!
//! A cluster may allow values that are larger than any of these queues. So a queue takes one such
//! write beyond its limit. Large writes have a separate share of a worker's pending writes, and
//! small writes may overtake them. Time limits are extended by the time that a large value takes.
//! `src/cli/size_limits.rs` checks these limits against all other limits on sizes.

use super::message::SizeLimits;
use super::time::Span;

/// The longest key that a cluster may allow, in bytes: the durable store writes the length of a
/// row's key as 16 bits, and two bytes of that key name the key set.
pub const KEY_BYTES_MAX: u32 = u16::MAX as u32 - 2;

/// The most key sets that a cluster can have.
pub const KEY_SETS_MAX: u16 = 4_096;

/// Up to this many key sets, work on all of them follows each change at once. With more, the
/// changes of some milliseconds share it.
pub const SETS_FEW: u64 = 256;

/// Writes beyond this many bytes of key and value are large.
pub const LARGE_BYTES: usize = 4 << 20;

/// The bytes that the slowest disks and networks take in a second beside all other work: each write
/// goes to the log, to the store, and through the store's merges.
const BYTES_PER_SECOND_MIN: u64 = 4 << 20;

/// The bytes that a worker reads in a second from a disk, or touches of memory that was not in use.
/// It does nothing else during that time, and sends no heartbeats.
const BYTES_READ_PER_SECOND_MIN: u64 = 16 << 20;

/// Key sets that are copied to one learner at a time.
pub const COPIES_MAX: usize = 32;

/// Bytes of copy chunks under way to one learner, where values are large.
const COPYING_BYTES_MAX: usize = 256 << 20;

/// Limits of one server; the same on all servers of a cluster where they concern data.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct Limits {
    /// Longest key, in bytes.
    pub key_bytes_max: u32,
    /// Longest value, in bytes.
    pub value_bytes_max: u32,
    /// Most writes of a key set that are prepared and not committed.
    pub window_ops_max: usize,
    /// Most bytes of keys and values in a key set's window.
    pub window_bytes_max: usize,
    /// Most requests that wait at one key set to be admitted.
    pub queue_requests_max: usize,
    /// Most bytes of requests that wait at one key set to be admitted.
    pub queue_bytes_max: usize,
    /// Most duplicate records of a key set; the oldest goes first, and raises the horizon.
    pub dedup_records_max: usize,
    /// Most bytes in a key set's table of expiries. A copy run sends its table at once, and all
    /// runs that start together do so at the same time.
    pub expiries_bytes_max: u32,
    /// A learner that is this many writes behind loses its run.
    pub learner_lag_ops_max: u64,
    /// A learner with more bytes of writes on their way loses its run, too.
    pub learner_lag_bytes_max: usize,
    /// Most bytes in the windows of all key sets of a worker. Large writes have a second share of
    /// the same size. A new link is sent all of this at once.
    pub worker_window_bytes_max: usize,
    /// Most bytes of requests that wait at all key sets of a worker, where one of them is large.
    pub worker_queue_bytes_max: usize,
    /// The longest lease that a message may ask for, in milliseconds.
    pub lease_ms_max: u64,
    /// Most bytes of records in one copy chunk (one record may be larger).
    pub chunk_bytes_max: u32,
    /// Most records in one copy chunk.
    pub chunk_items_max: u32,
    /// Most keys in one answer of what changed: each key is a separate read.
    pub changes_items_max: u32,
    /// Copy chunks of one run that are sent and not stored yet.
    pub chunks_in_flight_max: u32,
    /// Most bytes of entries in one prepare message (one entry may be larger).
    pub prepare_bytes_max: usize,
    /// Most records, and bytes of records, in one page of a scan.
    pub page_items_max: u32,
    pub page_bytes_max: u32,
    /// Most uncommitted writes of a key set that are acknowledged by the primary alone. A new
    /// primary skips as many ops, so this must be the same on all servers (rule 20).
    pub early_ops_max: usize,
    /// Most bytes in the watch histories of all key sets of a worker.
    pub watch_history_bytes_max: usize,
    /// Most recent deletes that replicas remember, in equal shares of all key sets (rule 33).
    pub recent_deletes_max: usize,
    /// Sets in one heartbeat or beacon datagram, so that it fits in a packet.
    pub datagram_sets_max: usize,
    /// Members that a write needs; below it a set serves reads and refuses writes.
    pub min_write_copies: u16,
}

impl Limits {
    /// Most bytes in a learner's table of expiries. A primary checks only committed keys against
    /// `expiries_bytes_max`, so a whole window can exceed it, and a short key counts for up to
    /// eight times its length. A learner has one such table from the copy and one from the log.
    #[must_use]
    pub fn copied_expiries_bytes_max(&self) -> usize {
        let window = self.window_bytes_max + self.value_bytes_max as usize;
        2 * (self.expiries_bytes_max as usize + 8 * window)
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            key_bytes_max: 1 << 10,
            value_bytes_max: 1 << 20,
            window_ops_max: 4_096,
            window_bytes_max: 16 << 20,
            queue_requests_max: 4_096,
            queue_bytes_max: 16 << 20,
            dedup_records_max: 4_096,
            expiries_bytes_max: 512 << 10,
            learner_lag_ops_max: 65_536,
            learner_lag_bytes_max: 8 << 20,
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
            early_ops_max: 128,
            watch_history_bytes_max: 64 << 20,
            recent_deletes_max: 65_536,
            datagram_sets_max: 64,
            min_write_copies: 1,
        }
    }
}

impl Limits {
    /// Bytes of key and value of the largest write.
    #[must_use]
    pub fn write_bytes_max(&self) -> usize {
        self.key_bytes_max as usize + self.value_bytes_max as usize
    }

    /// The longest key and the longest value.
    #[must_use]
    pub fn sizes(&self) -> SizeLimits {
        let Limits { key_bytes_max, value_bytes_max, .. } = *self;
        SizeLimits { key_bytes_max, value_bytes_max }
    }

    /// Whether there may be large writes.
    #[must_use]
    pub fn allow_large(&self) -> bool {
        self.write_bytes_max() > LARGE_BYTES
    }

    /// How much longer than usual a follower may work on one write before it counts as stuck. It
    /// takes and syncs the largest write, of whichever key set, before everything that follows.
    #[must_use]
    pub fn standstill(&self) -> Span {
        self.largest_takes(BYTES_PER_SECOND_MIN)
    }

    /// How much longer than usual a server may be silent before it is suspected: a worker reads the
    /// largest value in one go.
    #[must_use]
    pub fn silence(&self) -> Span {
        self.largest_takes(BYTES_READ_PER_SECOND_MIN)
    }

    fn largest_takes(&self, bytes_per_second: u64) -> Span {
        let bytes = if self.allow_large() { self.write_bytes_max() as u64 } else { 0 };
        Span::from_millis(bytes * 1_000 / bytes_per_second)
    }

    /// How many bytes of writes may be on their way to a learner before it loses its run.
    #[must_use]
    pub fn learner_lag_bytes(&self) -> usize {
        self.learner_lag_bytes_max.max(2 * self.write_bytes_max())
    }

    /// Most bytes that may wait on a healthy replication link: the windows, each with one write
    /// beyond its limit, and the writes that a learner is behind.
    #[must_use]
    pub fn link_bytes_max(&self) -> usize {
        2 * (self.worker_window_bytes_max + self.write_bytes_max()) + self.learner_lag_bytes()
    }

    /// How many key sets are copied to one learner at a time: fewer where their chunks are large.
    #[must_use]
    pub fn copies_max(&self) -> usize {
        let chunks = self.chunks_in_flight_max as usize;
        let chunk = self.chunk_bytes_max as usize + self.write_bytes_max();
        (COPYING_BYTES_MAX / (chunks * chunk)).clamp(1, COPIES_MAX)
    }
}
