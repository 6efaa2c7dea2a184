//! The memory that the commands of a sidecar share, across the clients of all its threads.
//!
//! A command reserves memory before it allocates it, and waits while the pool is empty. Commands
//! that wait keep their reservations, so one command at a time is exempt from the pool: it grows up
//! to the limits of one command, and its end lets the next one proceed.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use crate::api::handle::Session;
use crate::engine::{Engine, EngineError, Result};

/// Reservations are multiples of this size. The first unit is free, so small commands never wait.
const UNIT_BYTES: usize = 64 << 10;

pub struct MemoryPool {
    bytes_max: usize,
    command_bytes_max: usize,
    usage: Mutex<PoolUsage>,
    released: Notify,
}

/// The reservations of one namespace. Together, they leave a ninth of the pool to the others.
#[derive(Clone, Debug, Default)]
pub struct MemoryShare(Arc<AtomicUsize>);

#[derive(Default)]
struct PoolUsage {
    reserved_bytes: usize,
    has_exempt_command: bool,
}

/// The memory of one command. It only grows, and is released on drop.
pub struct MemoryReservation {
    pool: Arc<MemoryPool>,
    share: Option<MemoryShare>,
    /// The command's share of `PoolUsage::reserved_bytes`. This field and the next change only
    /// under the pool's lock.
    bytes: AtomicUsize,
    is_exempt: AtomicBool,
}

impl MemoryPool {
    /// `command_bytes_max` limits the reads of a transaction, and the result of one operation.
    #[must_use]
    pub fn new(bytes_max: usize, command_bytes_max: usize) -> Arc<MemoryPool> {
        Arc::new(MemoryPool {
            bytes_max,
            command_bytes_max,
            usage: Mutex::default(),
            released: Notify::new(),
        })
    }

    fn reserve(self: &Arc<MemoryPool>, share: Option<MemoryShare>) -> MemoryReservation {
        MemoryReservation {
            pool: self.clone(),
            share,
            bytes: AtomicUsize::new(0),
            is_exempt: AtomicBool::new(false),
        }
    }

    fn usage(&self) -> MutexGuard<'_, PoolUsage> {
        self.usage.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MemoryReservation {
    /// Grows the reservation to at least `bytes`, if that needs no wait.
    pub(crate) fn try_grow(&self, bytes: usize) -> bool {
        let wanted = bytes - bytes % UNIT_BYTES;
        if wanted <= self.bytes.load(Relaxed) || self.is_exempt.load(Relaxed) {
            return true;
        }
        let mut usage = self.pool.usage();
        // The fields change only under the lock, so the check above may be outdated.
        let held = self.bytes.load(Relaxed);
        if wanted <= held || self.is_exempt.load(Relaxed) {
            return true;
        }
        let others = usage.reserved_bytes - held;
        let bytes_max = self.pool.bytes_max;
        let fits = |share: &MemoryShare| {
            (share.0.load(Relaxed) - held).saturating_add(wanted) <= bytes_max - bytes_max / 9
        };
        if others.saturating_add(wanted) <= bytes_max && self.share.as_ref().is_none_or(fits) {
            usage.reserved_bytes = others + wanted;
            self.set_bytes(wanted);
        } else if usage.has_exempt_command {
            return false;
        } else {
            // This command becomes the exempt one. It returns its share, which may unblock others.
            *usage = PoolUsage { reserved_bytes: others, has_exempt_command: true };
            self.set_bytes(0);
            self.is_exempt.store(true, Relaxed);
            self.pool.released.notify_waiters();
        }
        true
    }

    /// The caller holds the pool's lock.
    fn set_bytes(&self, bytes: usize) {
        let held = self.bytes.swap(bytes, Relaxed);
        if let Some(share) = &self.share {
            // The addition wraps around, so it also subtracts.
            share.0.fetch_add(bytes.wrapping_sub(held), Relaxed);
        }
    }

    /// Grows the reservation to at least `bytes`.
    ///
    /// # Errors
    /// Other commands have held the memory for the whole timeout of `session`.
    pub async fn grow(&self, bytes: usize, session: &Session) -> Result<()> {
        if self.try_grow(bytes) {
            return Ok(());
        }
        let granted = async {
            loop {
                // Subscribe before the check, so that a release in between is not missed.
                let released = self.pool.released.notified();
                if self.try_grow(bytes) {
                    return;
                }
                released.await;
            }
        };
        let wait = async {
            tokio::select! {
                biased;
                () = granted => Ok(()),
                () = session.sleep(session.timeout()) => Err(EngineError::MemoryTimeout),
            }
        };
        Box::pin(wait).await
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        let bytes = *self.bytes.get_mut();
        let is_exempt = *self.is_exempt.get_mut();
        if bytes > 0 || is_exempt {
            let mut usage = self.pool.usage();
            usage.reserved_bytes -= bytes;
            self.set_bytes(0);
            usage.has_exempt_command &= !is_exempt;
            self.pool.released.notify_waiters();
        }
    }
}

impl Engine<'_> {
    /// Makes all later transactions of the client reserve their memory in `pool`.
    pub fn share_memory(&self, pool: Arc<MemoryPool>) {
        self.mailbox().memory.get_or_init(|| pool);
    }

    /// An empty reservation, if the client has a pool.
    #[must_use]
    pub fn reserve_memory(&self) -> Option<MemoryReservation> {
        self.mailbox().memory.get().map(|pool| pool.reserve(self.0.memory_share.clone()))
    }

    /// A handle of the same session whose reservations count towards `share`.
    #[must_use]
    pub fn with_memory_share(&self, share: Option<MemoryShare>) -> Session {
        let mut session = self.0.clone();
        session.memory_share = share;
        session
    }

    /// The limit of `MemoryPool::new` on one command, but at least the pages of the largest value.
    #[must_use]
    pub fn command_bytes_max(&self) -> usize {
        let Some(pool) = self.mailbox().memory.get() else { return usize::MAX };
        pool.command_bytes_max.max(self.value_bytes_max() / 8 * 9 + UNIT_BYTES)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: reservations stay within the pool, except for one, and small ones are always granted.
    //! Method: three commands on a pool of four units.

    use super::*;

    #[test]
    fn only_one_command_exceeds_the_pool() {
        let pool = MemoryPool::new(4 * UNIT_BYTES, usize::MAX);
        let [first, second, third] = [(); 3].map(|()| pool.reserve(None));
        assert!(first.try_grow(3 * UNIT_BYTES) && second.try_grow(UNIT_BYTES));
        assert!(first.try_grow(100 * UNIT_BYTES), "it becomes exempt, and returns its share");
        assert!(second.try_grow(4 * UNIT_BYTES) && !second.try_grow(5 * UNIT_BYTES));
        assert!(third.try_grow(UNIT_BYTES - 1) && !third.try_grow(UNIT_BYTES));
        drop(first);
        assert!(second.try_grow(5 * UNIT_BYTES) && third.try_grow(4 * UNIT_BYTES));
        drop((second, third));
        let usage = pool.usage();
        assert_eq!((usage.reserved_bytes, usage.has_exempt_command), (0, false));
    }

    #[test]
    fn a_namespace_leaves_a_ninth_to_the_others() {
        let (pool, share) = (MemoryPool::new(9 * UNIT_BYTES, usize::MAX), MemoryShare::default());
        let [first, exempt, third] = [(); 3].map(|()| pool.reserve(Some(share.clone())));
        assert!(first.try_grow(8 * UNIT_BYTES) && exempt.try_grow(UNIT_BYTES));
        assert!(!third.try_grow(UNIT_BYTES));
        assert!(pool.reserve(Some(MemoryShare::default())).try_grow(UNIT_BYTES));
        drop(first);
        assert!(third.try_grow(8 * UNIT_BYTES));
    }
}
