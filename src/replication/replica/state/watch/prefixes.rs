//! The keys for which a primary records the superseded versions of merged writes (rule 24).
//!
//! A version is a copy of the value, so keys that nobody watches get none.

use std::collections::BTreeSet;

use tandem_protocol::time::Time;
use tandem_protocol::types::Key;

/// With more prefixes than this, all keys count as watched.
const PREFIXES_MAX: usize = 1_024;

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct WatchedPrefixes {
    /// None of them starts with another.
    prefixes: BTreeSet<Key>,
    /// Until then, watches of any keys may resume from a previous primary.
    inherited_until: Time,
}

impl WatchedPrefixes {
    pub fn insert(&mut self, prefix: &Key) {
        if self.has_prefix_of(prefix) {
            return;
        }
        let length = if self.prefixes.len() < PREFIXES_MAX { prefix.len() } else { 0 };
        // A copy does not keep the request's network frame in memory.
        let prefix = Key::copy_from_slice(&prefix[..length]);
        self.prefixes.retain(|it| !it.starts_with(&prefix));
        self.prefixes.insert(prefix);
    }

    /// Another primary is serving watches, which may resume here until `until`.
    pub fn inherit(&mut self, until: Time) {
        self.inherited_until = until;
    }

    pub fn covers(&self, now: Time, key: &Key) -> bool {
        now < self.inherited_until || self.has_prefix_of(key)
    }

    fn has_prefix_of(&self, key: &Key) -> bool {
        self.prefixes.range::<Key, _>(..=key).next_back().is_some_and(|it| key.starts_with(it))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: exactly the keys under a watched prefix are covered, in bounded memory.
    //! Method: nested and unrelated prefixes, an inherited history, and too many prefixes.

    use super::*;

    fn covered(watched: &WatchedPrefixes, now: u64) -> [bool; 4] {
        ["a", "ab", "ac", "b"].map(|key| watched.covers(Time(now), &key.into()))
    }

    #[test]
    fn only_watched_keys_are_covered() {
        let mut watched = WatchedPrefixes::default();
        watched.insert(&"ab".into());
        assert_eq!(covered(&watched, 0), [false, true, false, false]);
        watched.insert(&"a".into());
        watched.inherit(Time(5));
        assert_eq!(covered(&watched, 4), [true; 4]);
        assert_eq!(covered(&watched, 5), [true, true, true, false]);
        (0..PREFIXES_MAX).for_each(|number| watched.insert(&format!("{number}/").into()));
        assert_eq!((covered(&watched, 5), watched.prefixes.len()), ([true; 4], 1));
    }
}
