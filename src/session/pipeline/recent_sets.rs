//! The key sets on which a connection may be made to depend (rule 44).
//!
//! While a record key set is unavailable, the intents of its transactions stay locked in all other
//! key sets (rule 42). A connection therefore shares a commit with other connections only if it
//! uses the record key set itself. Few pipelines of random keys have any one key set, so the
//! connection's recent commands count too: an outage would soon stop such a client anyway. A new
//! connection has no such history, so one whose first keys are scattered counts as using them all.

use tandem_protocol::types::KeySet;

/// The length of a generation, in keys per key set of the cluster. A generation of random keys
/// misses a given key set with probability e^-8.
const GENERATION_KEYS_PER_SET: usize = 8;

/// The keys of a new connection are scattered if they are in at least this many key sets, and in
/// half as many as they could be. An application with a few fixed keys soon repeats them.
const SCATTERED_SETS_MIN: usize = 8;

/// The key sets that a connection has used in the current and in the previous generation.
#[derive(Clone, Debug, Default)]
pub struct RecentKeySets {
    /// A bit for each key set, in words of 64.
    words: Vec<Generations>,
    /// The number of keys in the current generation.
    age: usize,
    /// The first generation has ended.
    is_old: bool,
    key_sets: u16,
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
        self.key_sets = key_sets;
        if self.age >= GENERATION_KEYS_PER_SET * usize::from(key_sets) {
            (self.age, self.is_old) = (0, true);
            for word in &mut self.words {
                word.previous = std::mem::take(&mut word.current);
            }
        }
    }

    #[must_use]
    pub fn contains(&self, set: KeySet) -> bool {
        let (word, bit) = locate(set);
        self.words.get(word).is_some_and(|it| (it.current | it.previous) & bit != 0)
            || !self.is_old && self.is_scattered()
    }

    fn is_scattered(&self) -> bool {
        let used: usize = self.words.iter().map(|word| word.current.count_ones() as usize).sum();
        // A script counts as one key, because it repeats its keys.
        (SCATTERED_SETS_MIN..=self.age).contains(&used)
            && 2 * used >= self.age.min(self.key_sets.into())
    }
}

fn locate(set: KeySet) -> (usize, u64) {
    (usize::from(set.0 / 64), 1 << (set.0 % 64))
}
