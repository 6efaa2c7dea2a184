//! Lets an evaluation continue past keys that it has not read, as if they were absent, and reads
//! them together later (rule 58).
//!
//! Invariant: a transaction with guesses does not commit.

use tandem_protocol::types::Key;

use super::Transaction;
use super::buffer::{KeyRead, ReadSource};

impl Transaction {
    /// Treats a key that was not read as absent, until `take_guesses`.
    #[doc(hidden)]
    pub fn guess_absent(&mut self, key: Key) {
        self.read_ahead.insert(key.clone(), KeyRead::new(None, ReadSource::Guess));
        self.guesses.push(key);
    }

    #[doc(hidden)]
    #[must_use]
    pub fn guesses(&self) -> &[Key] {
        &self.guesses
    }

    /// The number of keys that were read or guessed.
    #[doc(hidden)]
    #[must_use]
    pub fn known_keys(&self) -> usize {
        self.keys.len() + self.read_ahead.len()
    }

    /// Ends the guesses, which `read_in_advance` must then read for `check_guesses`.
    #[doc(hidden)]
    pub fn take_guesses(&mut self) -> Vec<Key> {
        self.guesses.iter().for_each(|key| drop(self.read_ahead.remove(key)));
        std::mem::take(&mut self.guesses)
    }

    /// Whether all of these keys were read as absent. Otherwise the caller must `restart`.
    #[doc(hidden)]
    pub fn check_guesses(&mut self, keys: &[Key]) -> bool {
        let is_absent = |key| self.read_ahead.get(key).is_some_and(|read| read.item.is_none());
        let are_right = keys.iter().all(is_absent);
        for key in keys.iter().filter(|_| are_right) {
            if let Some(buffered) = self.keys.get_mut(key) {
                buffered.read = self.read_ahead.remove(key);
            }
        }
        are_right
    }

    /// Forgets the writes, and which keys were used. The reads remain available.
    #[doc(hidden)]
    pub fn restart(&mut self) {
        self.discard_writes();
        let reads = std::mem::take(&mut self.keys)
            .into_iter()
            .filter_map(|(key, it)| Some((key, it.read?)));
        self.read_ahead.extend(reads.filter(|(_, read)| read.source != ReadSource::Guess));
        self.merged = 0;
    }

    /// Whether the transaction has used a guess for the key.
    pub(super) fn has_guessed(&self, key: &Key) -> bool {
        let read = self.keys.get(key).and_then(|buffered| buffered.read.as_ref());
        read.is_some_and(|read| read.source == ReadSource::Guess)
    }
}
