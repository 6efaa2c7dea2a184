//! The keys that the source has, with their expiry times, and the keys that are stale or omitted.
//!
//! Tandem may evict a key, and it expires a key on time, although the stream lags. A later command
//! of the stream may still have found the key on the source. This index distinguishes such a key
//! from one that did not exist. An entry for a key that does not exist costs at most a repair.
//!
//! A journal in the cluster has the changes of the index, and is written with each transaction.
//! Each write also repeats as many old entries, in a cycle, and a completed cycle trims what
//! preceded it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tandem_protocol::encoding::encode_after;
use xxhash_rust::xxh3::{xxh3_128, xxh3_128_with_seed};

/// The index has hashes, so that its size does not depend on the lengths of the keys.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct KeyHash([u8; 16]);

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum TrackedState {
    /// The key does not exist.
    Untracked,
    /// A Unix time in milliseconds.
    Expires(i64),
    /// The commands on this stored key are skipped until one replaces the key.
    Stale(Bytes),
    /// The key has no TTL, or its TTL is unknown.
    Exists,
    /// Tandem cannot store this key. Its commands are skipped until one replaces the key.
    Omitted(Bytes),
}

pub type TrackedChanges = BTreeMap<KeyHash, TrackedState>;

#[derive(Default)]
pub struct KeyIndex {
    deadlines: BTreeMap<KeyHash, i64>,
    existing: BTreeSet<KeyHash>,
    stale: BTreeMap<KeyHash, Bytes>,
    /// The sequence number of the checkpoint since which each key is stale, and the same pairs with
    /// the oldest first. The journal does not have them, so a replay uses 0.
    stale_since: BTreeMap<KeyHash, u64>,
    stale_by_age: BTreeSet<(u64, KeyHash)>,
    /// The sequence number of the last checkpoint that this process has written.
    sequence: u64,
    omitted: BTreeMap<KeyHash, Bytes>,
    /// The corrections that the next write adds to the journal.
    unwritten: TrackedChanges,
    cycle: JournalCycle,
    /// No command that is still to come has found a key that expires before this time.
    horizon_ms: i64,
}

#[derive(Clone, Copy, Default)]
struct JournalCycle {
    /// The last entry that this cycle has repeated.
    after: Option<KeyHash>,
    /// The journal's elements that precede the cycle, and all of its elements.
    earlier: usize,
    length: usize,
}

/// One transaction's change of the index and of its journal.
#[derive(Default)]
pub struct JournalWrite {
    pub appended: Vec<Bytes>,
    /// The number of elements to remove from the start.
    pub trimmed: usize,
    pub stale_keys: u64,
    /// Since which checkpoint the oldest key is stale that this write does not replace.
    pub stale_since: Option<u64>,
    pub omitted_keys: u64,
    changes: TrackedChanges,
    cycle: JournalCycle,
}

impl KeyHash {
    pub fn of(key: &[u8]) -> KeyHash {
        KeyHash(xxh3_128(key).to_be_bytes())
    }

    /// The entry of a field of this hash, or without a field, that of all of them.
    pub fn of_field(self, field: Option<&[u8]>) -> KeyHash {
        let seed = 1 + u64::from(field.is_some());
        let name = [&self.0, field.unwrap_or_default()].concat();
        KeyHash(xxh3_128_with_seed(&name, seed).to_be_bytes())
    }
}

impl KeyIndex {
    pub fn state(&self, key: KeyHash) -> TrackedState {
        if self.existing.contains(&key) {
            return TrackedState::Exists;
        }
        let expires = self.deadlines.get(&key).copied().map(TrackedState::Expires);
        expires
            .or_else(|| self.stale.get(&key).cloned().map(TrackedState::Stale))
            .or_else(|| self.omitted.get(&key).cloned().map(TrackedState::Omitted))
            .unwrap_or(TrackedState::Untracked)
    }

    pub fn omitted_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.omitted.values()
    }

    /// Oldest first, so that new stale keys cannot delay a repair forever.
    pub fn stale_keys(&self) -> impl ExactSizeIterator<Item = &Bytes> {
        self.stale_by_age.iter().map(|(_, key)| &self.stale[key])
    }

    pub fn set_horizon(&mut self, horizon_ms: i64) {
        self.horizon_ms = horizon_ms;
    }

    /// Changes the memory now, and the journal with its next write.
    pub fn correct(&mut self, key: KeyHash, state: TrackedState) {
        self.set(key, state.clone());
        self.unwritten.insert(key, state);
    }

    fn set(&mut self, key: KeyHash, state: TrackedState) {
        self.existing.remove(&key);
        self.omitted.remove(&key);
        self.deadlines.remove(&key);
        self.stale.remove(&key);
        if let Some(since) = self.stale_since.remove(&key) {
            self.stale_by_age.remove(&(since, key));
        }
        match state {
            TrackedState::Untracked => {}
            TrackedState::Expires(deadline) => drop(self.deadlines.insert(key, deadline)),
            TrackedState::Stale(name) => {
                self.stale.insert(key, name);
                self.stale_since.insert(key, self.sequence);
                self.stale_by_age.insert((self.sequence, key));
            }
            TrackedState::Exists => drop(self.existing.insert(key)),
            TrackedState::Omitted(name) => drop(self.omitted.insert(key, name)),
        }
    }

    /// Reads the next element of the journal. `rest` has the start of an entry that it continues.
    pub fn replay(&mut self, element: &[u8], rest: &mut Vec<u8>) {
        rest.extend_from_slice(element);
        let mut unread = &rest[..];
        while let Ok(((key, state), after)) = postcard::take_from_bytes(unread) {
            self.set(key, state);
            unread = after;
        }
        *rest = unread.to_vec();
        self.cycle.length += 1;
        self.cycle.earlier += 1;
    }

    /// The write that records `changes`, in elements of at most `element_bytes_max`.
    pub fn prepare(&self, mut changes: TrackedChanges, element_bytes_max: usize) -> JournalWrite {
        for (key, state) in &self.unwritten {
            changes.entry(*key).or_insert_with(|| state.clone());
        }
        let count = |keys: &BTreeMap<KeyHash, Bytes>, is_added: fn(&TrackedState) -> bool| {
            let replaced = changes.keys().filter(|key| keys.contains_key(key)).count();
            let added = changes.values().filter(|state| is_added(state)).count();
            (keys.len() - replaced + added) as u64
        };
        let stale_keys = count(&self.stale, |state| matches!(state, TrackedState::Stale(_)));
        let omitted_keys = count(&self.omitted, |state| matches!(state, TrackedState::Omitted(_)));
        // A stale key has a change only if the batch replaces it, even if it ends up stale again.
        let oldest = self.stale_by_age.iter().find(|(_, key)| !changes.contains_key(key));
        let stale_since = oldest.map(|&(since, _)| since);
        let (mut cycle, mut trimmed, mut encoded) = (self.cycle, 0, Vec::new());
        let repeated = self.entries_after(cycle.after, changes.len());
        let is_complete = repeated.len() < changes.len();
        cycle.after = repeated.last_key_value().map(|(key, _)| *key).or(cycle.after);
        let mut forgotten = Vec::new();
        for (key, state) in repeated.iter().filter(|(key, _)| !changes.contains_key(key)) {
            match state {
                TrackedState::Expires(deadline) if *deadline < self.horizon_ms => {
                    forgotten.push((*key, TrackedState::Untracked));
                }
                state => encoded = encode(encoded, key, state),
            }
        }
        let encoded = changes.iter().fold(encoded, |out, (key, state)| encode(out, key, state));
        changes.extend(forgotten);
        let appended =
            Vec::from_iter(encoded.chunks(element_bytes_max).map(Bytes::copy_from_slice));
        cycle.length += appended.len();
        if is_complete {
            trimmed = cycle.earlier;
            let length = cycle.length - trimmed;
            cycle = JournalCycle { after: None, earlier: length, length };
        }
        JournalWrite { appended, trimmed, stale_keys, stale_since, omitted_keys, changes, cycle }
    }

    /// The checkpoint with this `sequence` number has committed together with `write`.
    pub fn on_committed(&mut self, write: JournalWrite, sequence: u64) {
        self.sequence = sequence;
        write.changes.into_iter().for_each(|(key, state)| self.set(key, state));
        self.cycle = write.cycle;
        self.unwritten.clear();
    }

    fn entries_after(&self, after: Option<KeyHash>, count: usize) -> TrackedChanges {
        let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let deadlines = self.deadlines.range(range).take(count).map(|(key, _)| *key);
        let stale = self.stale.range(range).take(count).map(|(key, _)| *key);
        let omitted = self.omitted.range(range).take(count).map(|(key, _)| *key);
        let existing = self.existing.range(range).take(count).copied();
        let mut keys = Vec::from_iter(deadlines.chain(stale).chain(omitted).chain(existing));
        keys.sort_unstable();
        keys.into_iter().take(count).map(|key| (key, self.state(key))).collect()
    }
}

fn encode(out: Vec<u8>, key: &KeyHash, state: &TrackedState) -> Vec<u8> {
    encode_after(out, &(key, state))
}

#[cfg(test)]
mod tests {
    //! Goal: the journal always restores the index, and its size follows that of the index. Stale
    //! keys are ordered by age.
    //! Method: seeded random changes, with a replay after each and a restart now and then.

    use xxhash_rust::xxh3::xxh3_64;

    use super::*;

    #[test]
    fn a_stale_key_keeps_its_age_until_it_is_replaced() {
        let mut index = KeyIndex::default();
        let mut mark_stale = |name: &'static str, sequence| {
            let change = (KeyHash::of(name.as_bytes()), TrackedState::Stale(name.into()));
            let write = index.prepare([change].into(), 50);
            let stale_since = write.stale_since;
            index.on_committed(write, sequence);
            stale_since
        };
        assert_eq!(mark_stale("a", 1), None);
        assert_eq!(mark_stale("b", 2), Some(1));
        assert_eq!(mark_stale("c", 3), Some(1));
        assert_eq!(mark_stale("a", 4), Some(2));
        assert_eq!(Vec::from_iter(index.stale_keys()), ["b", "c", "a"]);
    }

    #[test]
    fn the_journal_restores_the_index_and_stays_small() {
        let mut seed = 1_u64;
        let mut below = |bound: u64| {
            seed = xxh3_64(&seed.to_le_bytes());
            seed % bound
        };
        let (mut index, mut journal) = (KeyIndex::default(), Vec::new());
        for round in 0..1_000 {
            let count = below(6) as usize;
            let mut changes = std::iter::repeat_with(|| {
                let key = Bytes::from(below(50).to_string());
                let states = [
                    TrackedState::Untracked,
                    TrackedState::Expires(round),
                    TrackedState::Stale(key.clone()),
                    TrackedState::Exists,
                    TrackedState::Omitted(key.clone()),
                ];
                (KeyHash::of(&key), states[below(5) as usize].clone())
            });
            changes.by_ref().take(count % 2).for_each(|(key, state)| index.correct(key, state));
            let write = index.prepare(changes.take(count).collect(), 50);
            journal.extend(write.appended.clone());
            journal.drain(..write.trimmed);
            let counts = (write.stale_keys, write.omitted_keys);
            index.on_committed(write, round as u64);
            assert_eq!((index.stale.len() as u64, index.omitted.len() as u64), counts);

            let (mut restored, mut rest) = (KeyIndex::default(), Vec::new());
            journal.iter().for_each(|element| restored.replay(element, &mut rest));
            assert_eq!((&restored.deadlines, &restored.stale), (&index.deadlines, &index.stale));
            assert_eq!((&restored.existing, &restored.omitted), (&index.existing, &index.omitted));
            assert!(rest.is_empty() && journal.len() < 150, "{} elements", journal.len());
            if round % 100 == 0 {
                index = restored;
            }
        }
        assert!(!index.deadlines.is_empty());
        index.set_horizon(1_000);
        for _ in 0..100 {
            let changes = [(KeyHash::of(b"other"), TrackedState::Untracked)];
            index.on_committed(index.prepare(changes.into(), 50), 1_000);
        }
        assert!(index.deadlines.is_empty() && !index.stale.is_empty());
    }
}
