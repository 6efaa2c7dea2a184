//! A FIFO queue per key for the sidecar's own optimistic transactions.
//!
//! Without it, n concurrent transactions on a hot key would run about n² / 2 times. With the queue,
//! only those of different sidecars conflict. Correctness never depends on it.
//!
//! A transaction that waits for an unavailable key set must not hold up those that share only its
//! healthy keys. So a stalled transaction releases its locks, and its key sets become *suspect*.
//! Transactions on a suspect key set take no locks, until one of them has completed an attempt.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use tandem_protocol::types::KeySet;
use tokio::sync::OwnedMutexGuard;

use crate::commands::parsed::ParsedCommand;

/// Invariant: a key has an entry exactly while a `KeyLock` for it exists.
#[derive(Debug, Default)]
pub struct KeyLocks {
    queues: Mutex<HashMap<Bytes, KeyLockQueue>>,
    /// Whether `queues` has an entry. Plain writes check this without taking the mutex.
    is_in_use: AtomicBool,
    suspects: Mutex<BTreeSet<KeySet>>,
}

#[derive(Debug, Default)]
struct KeyLockQueue {
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The number of `KeyLock`s.
    users: usize,
}

/// A lock that is held or awaited.
pub struct KeyLock<'a> {
    locks: &'a KeyLocks,
    key: Bytes,
    guard: Option<OwnedMutexGuard<()>>,
}

impl KeyLocks {
    /// The locked keys that a command's steps write.
    pub fn contended_keys<'a>(
        &self,
        command: &'a ParsedCommand,
    ) -> impl Iterator<Item = &'a Bytes> {
        let writes = command.operations().filter(|it| it.op.is_write());
        writes.map(|it| &it.key).filter(|key| self.is_locked(key))
    }

    /// Whether a command's steps write a locked key.
    #[must_use]
    pub fn blocks(&self, command: &ParsedCommand) -> bool {
        self.is_in_use.load(Relaxed) && self.contended_keys(command).next().is_some()
    }

    fn is_locked(&self, key: &Bytes) -> bool {
        self.queues.lock().contains_key(key)
    }

    /// A transaction on these key sets has stalled. Any of them may be the cause.
    pub fn suspect(&self, sets: &BTreeSet<KeySet>) {
        self.suspects.lock().extend(sets);
    }

    /// These key sets have answered.
    pub fn clear_suspicion(&self, sets: &BTreeSet<KeySet>) {
        self.suspects.lock().retain(|it| !sets.contains(it));
    }

    #[must_use]
    pub fn suspects_any(&self, sets: &BTreeSet<KeySet>) -> bool {
        !self.suspects.lock().is_disjoint(sets)
    }

    /// Locks keys, or returns no locks if one of their key sets `sets` is suspect.
    pub async fn lock_unless_suspect(
        &self,
        keys: BTreeSet<Bytes>,
        sets: &BTreeSet<KeySet>,
    ) -> Vec<KeyLock<'_>> {
        if self.suspects_any(sets) {
            return Vec::new();
        }
        let locks = self.lock(keys).await;
        // The previous holder may have stalled.
        if self.suspects_any(sets) { Vec::new() } else { locks }
    }

    /// Locks keys in ascending order, which prevents deadlocks.
    pub async fn lock(&self, keys: BTreeSet<Bytes>) -> Vec<KeyLock<'_>> {
        let mut held = Vec::with_capacity(keys.len());
        for key in keys {
            let turn = self.enter(key.clone());
            let mut lock = KeyLock { locks: self, key, guard: None };
            lock.guard = Some(turn.lock_owned().await);
            held.push(lock);
        }
        held
    }

    fn enter(&self, key: Bytes) -> Arc<tokio::sync::Mutex<()>> {
        let mut queues = self.queues.lock();
        self.is_in_use.store(true, Relaxed);
        let queue = queues.entry(key).or_default();
        queue.users += 1;
        queue.turn.clone()
    }
}

impl KeyLock<'_> {
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.key
    }
}

impl Drop for KeyLock<'_> {
    fn drop(&mut self) {
        self.guard = None;
        let mut queues = self.locks.queues.lock();
        let queue = queues.get_mut(&self.key).expect("a lock has an entry");
        queue.users -= 1;
        if queue.users == 0 {
            queues.remove(&self.key);
            self.locks.is_in_use.store(!queues.is_empty(), Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: locks exclude each other, and leave no entry behind, also when a waiter gives up.
    //! Method: futures that are polled by hand.

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn no_entry_outlives_its_holders_and_waiters() {
        let locks = KeyLocks::default();
        let keys = |names: &[&'static str]| names.iter().copied().map(Bytes::from).collect();
        let first = locks.lock(keys(&["b"])).now_or_never().expect("it is free");
        assert!(locks.lock(keys(&["a", "b"])).now_or_never().is_none());
        assert!(!locks.is_locked(&"a".into()) && locks.is_locked(&"b".into()));
        let mut second = Box::pin(locks.lock(keys(&["b"])));
        assert!((&mut second).now_or_never().is_none());
        drop(first);
        assert!(locks.is_locked(&"b".into()));
        drop(second.now_or_never().expect("it is next"));
        assert!(locks.queues.lock().is_empty() && !locks.is_in_use.load(Relaxed));
    }
}
