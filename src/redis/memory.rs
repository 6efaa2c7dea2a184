//! The memory for commands, replies and messages that all connections of a sidecar share.
//!
//! `BufferBudget` counts what waits in buffers, and `working_memory` what running commands hold.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use tandem_client::engine::MemoryPool;

use crate::options::SidecarOptions;

/// Bytes of commands and replies that all connections may buffer, beyond one full reply buffer,
/// unless one command may be larger. A command with the two largest values fits.
const BUFFERED_BYTES_MAX: usize = 192 << 20;

/// However low the options are, one command and all commands together may use this much.
const COMMAND_BYTES_MIN: usize = 16 << 20;
const WORKING_BYTES_MIN: usize = 64 << 20;

/// A connection that buffers at most this much is exempt from the shared limit.
pub const EXEMPT_BYTES: usize = 64 << 10;

/// Reservations are rounded down to a multiple of this size, so that small commands and messages
/// do not change the sum that all threads share.
const RESERVATION_UNIT: usize = 4 << 10;

/// The pool for the data of running commands.
pub fn working_memory(options: &SidecarOptions) -> Arc<MemoryPool> {
    let bytes_max = options.transaction_bytes_max.max(options.reply_bytes_max);
    MemoryPool::new(bytes_max.max(WORKING_BYTES_MIN), bytes_max.max(COMMAND_BYTES_MIN))
}

pub struct BufferBudget {
    bytes_max: usize,
    /// The sum of all reservations.
    reserved_bytes: AtomicUsize,
}

impl BufferBudget {
    pub fn new(command_bytes_max: usize, reply_bytes_max: usize) -> Arc<BufferBudget> {
        let bytes_max = BUFFERED_BYTES_MAX.max(command_bytes_max).saturating_add(reply_bytes_max);
        Arc::new(BufferBudget { bytes_max, reserved_bytes: AtomicUsize::new(0) })
    }

    pub fn free_bytes(&self) -> usize {
        self.bytes_max.saturating_sub(self.reserved_bytes.load(Relaxed))
    }

    /// Above the limit, each connection waits for its client after one more reply. This is true if
    /// those replies have added half of the limit, so that no further large reply may be produced.
    pub fn is_overdrawn(&self) -> bool {
        self.reserved_bytes.load(Relaxed) > self.bytes_max.saturating_add(self.bytes_max / 2)
    }

    /// An empty reservation.
    pub fn reserve(self: &Arc<BufferBudget>) -> BufferReservation {
        BufferReservation { budget: self.clone(), bytes: 0 }
    }
}

/// A connection's share of the budget, released on drop.
pub struct BufferReservation {
    budget: Arc<BufferBudget>,
    bytes: usize,
}

impl BufferReservation {
    /// Sets the size of the reservation. Returns false if the shared limit is exceeded.
    pub fn resize(&mut self, bytes: usize) -> bool {
        let reserved = bytes - bytes % RESERVATION_UNIT;
        if reserved != self.bytes {
            // The addition wraps around, so it also subtracts.
            self.budget.reserved_bytes.fetch_add(reserved.wrapping_sub(self.bytes), Relaxed);
            self.bytes = reserved;
        }
        bytes <= EXEMPT_BYTES || self.budget.free_bytes() > 0
    }
}

impl Drop for BufferReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}
