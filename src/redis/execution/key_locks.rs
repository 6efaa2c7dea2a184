//! A FIFO queue per key for the sidecar's own optimistic transactions.
//!
//! Without it, n concurrent transactions on a hot key would run about n² / 2 times. With the queue,
//! only those of different sidecars conflict. Correctness never depends on it.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::commands::parsed::ParsedCommand;

/// Invariant: a key has an entry exactly while a `KeyLock` for it exists.
#[derive(Debug, Default)]
pub struct KeyLocks(RefCell<HashMap<Bytes, Arc<Mutex<()>>>>);

/// A lock that is held or awaited.
pub struct KeyLock<'a> {
    locks: &'a KeyLocks,
    key: Bytes,
    mutex: Arc<Mutex<()>>,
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
        !self.0.borrow().is_empty() && self.contended_keys(command).next().is_some()
    }

    fn is_locked(&self, key: &Bytes) -> bool {
        self.0.borrow().contains_key(key)
    }

    /// Locks keys in ascending order, which prevents deadlocks.
    pub async fn lock(&self, keys: BTreeSet<Bytes>) -> Vec<KeyLock<'_>> {
        let mut held = Vec::with_capacity(keys.len());
        for key in keys {
            let mutex = self.0.borrow_mut().entry(key.clone()).or_default().clone();
            let mut lock = KeyLock { locks: self, key, mutex, guard: None };
            lock.guard = Some(lock.mutex.clone().lock_owned().await);
            held.push(lock);
        }
        held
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
        // The references of the table and of this lock.
        if Arc::strong_count(&self.mutex) == 2 {
            self.locks.0.borrow_mut().remove(&self.key);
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
        assert!(locks.0.borrow().is_empty());
    }
}
