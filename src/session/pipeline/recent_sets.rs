//! The key sets on which a connection may be made to depend (rule 44).
//!
//! While a record key set is unavailable, the intents of its transactions stay locked in all other
//! key sets (rule 42). A connection therefore shares a commit with other connections only if it
//! uses the record key set itself. Few pipelines of random keys have any one key set, so the
//! connection's recent commands count too: an outage would soon stop such a client anyway.

use tandem_protocol::types::KeySet;

/// The length of a generation, in keys per key set of the cluster. A generation of random keys
/// misses a given key set with probability e^-8.
const GENERATION_KEYS_PER_SET: usize = 8;

/// The key sets that a connection has used in the current and in the previous generation.
#[derive(Clone, Debug, Default)]
pub struct RecentKeySets {
    /// A bit for each key set, in words of 64.
    words: Vec<Generations>,
    /// The number of keys in the current generation.
    age: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct Generations {
    current: u64,
    previous: u64,
}

impl RecentKeySets {
    pub fn insert(&mut self, set: KeySet) {
        let (word, bit) = locate(set);
        if self.words.len() <= word {
            self.words.resize(word + 1, Generations::default());
        }
        self.words[word].current |= bit;
    }

    /// Counts one key. A full generation replaces the previous one.
    pub fn advance(&mut self, key_sets: u16) {
        self.age += 1;
        if self.age >= GENERATION_KEYS_PER_SET * usize::from(key_sets) {
            self.age = 0;
            for word in &mut self.words {
                word.previous = std::mem::take(&mut word.current);
            }
        }
    }

    #[must_use]
    pub fn contains(&self, set: KeySet) -> bool {
        let (word, bit) = locate(set);
        self.words.get(word).is_some_and(|it| (it.current | it.previous) & bit != 0)
    }
}

fn locate(set: KeySet) -> (usize, u64) {
    (usize::from(set.0 / 64), 1 << (set.0 % 64))
}
