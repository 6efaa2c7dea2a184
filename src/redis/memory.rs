//! The memory for commands, replies and messages that all connections of a sidecar share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Bytes of commands and replies that all connections may buffer, beyond one full reply buffer,
/// unless one command may be larger.
const BUFFERED_BYTES_MAX: usize = 1 << 30;

/// A connection that buffers at most this much is exempt from the shared limit.
const EXEMPT_BYTES: usize = 64 << 10;

/// Reservations are rounded down to a multiple of this size, so that small commands and messages
/// do not change the sum that all threads share.
const RESERVATION_UNIT: usize = 4 << 10;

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
