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

/// A namespace may hold this many times the buffers, and the connections, that remain free. One
/// that is alone gets nearly all, and some always remain for the others.
pub const SHARE_FACTOR: usize = 8;

/// The pool for the data of running commands.
pub fn working_memory(options: &SidecarOptions) -> Arc<MemoryPool> {
    let bytes_max = options.transaction_bytes_max.max(options.reply_bytes_max);
    MemoryPool::new(bytes_max.max(WORKING_BYTES_MIN), bytes_max.max(COMMAND_BYTES_MIN))
}

pub struct BufferBudget {
    bytes_max: usize,
    /// The sum of all reservations.
    reserved_bytes: AtomicUsize,
    /// For the share of a namespace: the sidecar's budget, which also counts its reservations.
    whole: Option<Arc<BufferBudget>>,
}

impl BufferBudget {
    pub fn new(command_bytes_max: usize, reply_bytes_max: usize) -> Arc<BufferBudget> {
        let bytes_max = BUFFERED_BYTES_MAX.max(command_bytes_max).saturating_add(reply_bytes_max);
        Arc::new(BufferBudget { bytes_max, reserved_bytes: AtomicUsize::new(0), whole: None })
    }

    /// The share of one namespace.
    pub fn share(self: &Arc<BufferBudget>) -> Arc<BufferBudget> {
        let (bytes_max, whole) = (self.bytes_max, Some(self.clone()));
        Arc::new(BufferBudget { bytes_max, reserved_bytes: AtomicUsize::new(0), whole })
    }

    pub fn free_bytes(&self) -> usize {
        let reserved = self.reserved_bytes.load(Relaxed);
        match &self.whole {
            None => self.bytes_max.saturating_sub(reserved),
            Some(whole) => {
                whole.free_bytes().saturating_mul(SHARE_FACTOR).saturating_sub(reserved)
                    / (SHARE_FACTOR + 1)
            }
        }
    }

    /// Above the limit, each connection waits for its client after one more reply. This is true if
    /// those replies have added half of the limit, so that no further large reply may be produced.
    pub fn is_overdrawn(&self) -> bool {
        let reserved = self.reserved_bytes.load(Relaxed);
        match &self.whole {
            None => reserved > self.bytes_max.saturating_add(self.bytes_max / 2),
            Some(whole) => {
                whole.is_overdrawn()
                    || reserved > self.bytes_max - self.bytes_max / (2 * SHARE_FACTOR)
            }
        }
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
            for budget in [&self.budget].into_iter().chain(&self.budget.whole) {
                budget.reserved_bytes.fetch_add(reserved.wrapping_sub(self.bytes), Relaxed);
            }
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

#[cfg(test)]
mod tests {
    //! Goal: a namespace that takes all it can leaves memory for another.
    //! Method: two shares of one budget.

    use super::*;

    #[test]
    fn a_share_leaves_room_for_others() {
        let whole = BufferBudget::new(0, 0);
        let (greedy, other) = (whole.share(), whole.share());
        let mut taken = greedy.reserve();
        assert!(taken.resize(BUFFERED_BYTES_MAX / 4 * 3));
        assert!(!taken.resize(BUFFERED_BYTES_MAX / 10 * 9));
        assert!(other.reserve().resize(8 << 20) && whole.reserve().resize(8 << 20));
        drop(taken);
        assert_eq!(whole.free_bytes(), BUFFERED_BYTES_MAX);
    }
}
