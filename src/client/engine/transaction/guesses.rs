//! Lets an evaluation continue past keys that it has not read, as if they were absent or as an
//! earlier transaction has left them, and reads them together later (rule 58).
//!
//! Invariant: a transaction with guesses does not commit.

use tandem_protocol::message::{Step, StepAction, StepResult};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::Key;

use super::BufferedTransaction;
use super::buffer::{BufferedKey, ITEM_OVERHEAD_BYTES, KeyRead, ReadSource};
use super::hints::PageHint;

/// A key as a transaction has left it, and the operations of that transaction.
#[derive(Clone, Debug)]
pub struct CachedKey {
    state: KeyRead,
    hint: PageHint,
}

impl CachedKey {
    #[must_use]
    pub fn bytes(&self) -> usize {
        4 * ITEM_OVERHEAD_BYTES + self.state.bytes() + self.hint.memory_bytes()
    }
}

impl BufferedTransaction {
    /// Treats a key that was not read as absent, until `take_guesses`.
    pub fn guess_absent(&mut self, key: Key) {
        self.guessed_bytes += ITEM_OVERHEAD_BYTES + key.len();
        self.read_ahead.insert(key.clone(), KeyRead::new(None, ReadSource::Guess));
        self.guesses.push(key);
    }

    /// Treats a key that was not read as it is cached, until `restart`.
    pub fn guess_cached(&mut self, key: Key, cached: &CachedKey) {
        self.read_ahead.insert(key.clone(), cached.state.clone());
        self.guesses.push(key);
    }

    /// Expects the operations of the transaction that has cached a key.
    pub fn expect_cached(&mut self, key: &Key, cached: &CachedKey) {
        self.expect(key, cached.hint.clone());
        if planted(Mutant::CachedKeyNotRead) {
            self.read_ahead.entry(key.clone()).or_insert_with(|| cached.state.clone());
        }
    }

    /// The keys that were read or written, as the commit would leave them. They share no memory
    /// with a reply. Those above `bytes_max` lack their pages, or are `None`.
    pub fn cached_keys(&self, bytes_max: usize) -> impl Iterator<Item = (Key, Option<CachedKey>)> {
        let cached = move |key: &Key, buffered: &BufferedKey| {
            let hint = self.hint(key).cloned().unwrap_or_default();
            let cached = buffered.to_guess(bytes_max).map(|state| CachedKey { state, hint });
            (Key::copy_from_slice(key), cached)
        };
        let unused = self.read_ahead.iter().filter(|(key, _)| !self.has(key));
        let unused = unused.map(move |(key, read)| cached(key, &read.clone().into()));
        self.keys.iter().map(move |(key, buffered)| cached(key, buffered)).chain(unused)
    }

    /// Evaluates a step on guesses. Returns `None` if it needs pages that are not cached.
    pub fn guess_step(&mut self, step: &Step) -> Option<StepResult> {
        match self.try_step(step) {
            Ok(StepResult::Corrupt) => None,
            Ok(result) => Some(result),
            Err(_) => {
                self.note_operation(step);
                None
            }
        }
    }

    /// The result of an operation on an empty collection. Other steps have none.
    #[must_use]
    pub fn result_if_empty(&self, step: &Step) -> Option<StepResult> {
        let limits = self.collection_limits();
        let is_operation = matches!(step.action, StepAction::Collection(_));
        is_operation.then(|| BufferedKey::default().step(&step.action, limits).ok())?
    }

    /// Forgets the keys that were read in advance, and not used yet.
    pub fn discard_read_ahead(&mut self) {
        self.discard_read_ahead_if(|_| true);
    }

    /// Like `discard_read_ahead`, but only for the keys that do not exist.
    pub fn discard_absent_keys(&mut self) {
        self.discard_read_ahead_if(|read| read.item.is_none());
    }

    fn discard_read_ahead_if(&mut self, predicate: impl Fn(&KeyRead) -> bool) {
        let discarded = self.read_ahead.extract_if(|_, read| predicate(read));
        let bytes = discarded.map(|(key, read)| ITEM_OVERHEAD_BYTES + key.len() + read.bytes());
        self.read_bytes = self.read_bytes.saturating_sub(bytes.sum());
    }

    /// Whether one of these keys was read in advance, and exists.
    #[must_use]
    pub fn has_found_any(&self, keys: &[Key]) -> bool {
        keys.iter().any(|key| self.read_ahead.get(key).is_some_and(|read| read.item.is_some()))
    }

    #[must_use]
    pub fn guesses(&self) -> &[Key] {
        &self.guesses
    }

    /// The memory of the keys that are guessed to be absent.
    #[must_use]
    pub fn guessed_bytes(&self) -> usize {
        self.guessed_bytes
    }

    /// The number of keys that were read or guessed.
    #[must_use]
    pub fn known_keys(&self) -> usize {
        self.keys.len() + self.read_ahead.len()
    }

    /// Ends the guesses, which `read_in_advance` must then read for `check_guesses`.
    pub fn take_guesses(&mut self) -> Vec<Key> {
        self.guesses.iter().for_each(|key| drop(self.read_ahead.remove(key)));
        self.guessed_bytes = 0;
        std::mem::take(&mut self.guesses)
    }

    /// Whether all of these keys were read as absent. Otherwise the caller must `restart`.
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
