//! The keys for which a primary records the superseded versions of merged writes (rule 24).
//!
//! A version is a copy of the value, so keys that nobody watches get none. Prefixes expire in two
//! generations: each request renews its prefix in the current one.

use std::collections::BTreeSet;

use tandem_protocol::time::Time;
use tandem_protocol::types::Key;

use super::RETENTION;

/// With more prefixes than this in a generation, all keys count as watched.
const PREFIXES_MAX: usize = 1_024;

/// Who may need the versions of a key.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum WatchInterest {
    Nobody,
    /// A watch of the previous primary may resume, but it may also have been an archiver's.
    Inherited,
    Watched,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct WatchedPrefixes {
    current: PrefixGeneration,
    previous: PrefixGeneration,
    inherited_until: Time,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
struct PrefixGeneration {
    /// None of them starts with another.
    prefixes: BTreeSet<Key>,
    expires_at: Time,
}

impl WatchedPrefixes {
    /// Watches `prefix` for at least `RETENTION`.
    pub fn insert(&mut self, now: Time, prefix: &Key) {
        if self.current.expires_at < now + RETENTION {
            let expires_at = now + RETENTION.scaled(2, 1);
            let next = PrefixGeneration { prefixes: BTreeSet::new(), expires_at };
            self.previous = std::mem::replace(&mut self.current, next);
        }
        if self.current.covers(now, prefix) {
            return;
        }
        let prefixes = &mut self.current.prefixes;
        let length = if prefixes.len() < PREFIXES_MAX { prefix.len() } else { 0 };
        // A copy does not keep the request's network frame in memory.
        let prefix = Key::copy_from_slice(&prefix[..length]);
        prefixes.retain(|it| !it.starts_with(&prefix));
        prefixes.insert(prefix);
    }

    /// Another primary is serving watches, which may resume here until `until`.
    pub fn inherit(&mut self, until: Time) {
        self.inherited_until = until;
    }

    pub fn interest(&self, now: Time, key: &Key) -> WatchInterest {
        if self.current.covers(now, key) || self.previous.covers(now, key) {
            WatchInterest::Watched
        } else if now < self.inherited_until {
            WatchInterest::Inherited
        } else {
            WatchInterest::Nobody
        }
    }
}

impl PrefixGeneration {
    fn covers(&self, now: Time, key: &Key) -> bool {
        let closest = self.prefixes.range::<Key, _>(..=key).next_back();
        now < self.expires_at && closest.is_some_and(|prefix| key.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: exactly the keys under a recent prefix are watched, in bounded memory.
    //! Method: nested and unrelated prefixes as time passes, and too many prefixes.

    use super::WatchInterest::{Inherited, Nobody, Watched};
    use super::*;

    fn interests(watched: &WatchedPrefixes, now: Time) -> [WatchInterest; 3] {
        ["ab", "ac", "b"].map(|key| watched.interest(now, &key.into()))
    }

    #[test]
    fn only_recent_prefixes_are_watched() {
        let (mut watched, at) =
            (WatchedPrefixes::default(), |it| Time(0) + RETENTION.scaled(it, 2));
        watched.insert(at(0), &"a".into());
        watched.inherit(at(1));
        assert_eq!(interests(&watched, at(0)), [Watched, Watched, Inherited]);
        watched.insert(at(3), &"ab".into());
        assert_eq!(interests(&watched, at(3)), [Watched, Watched, Nobody]);
        assert_eq!(interests(&watched, at(5)), [Watched, Nobody, Nobody]);
        assert_eq!(interests(&watched, at(7)), [Nobody; 3]);
        (0..=PREFIXES_MAX).for_each(|it| watched.insert(at(8), &format!("{it}/").into()));
        assert_eq!((interests(&watched, at(8)), watched.current.prefixes.len()), ([Watched; 3], 1));
    }
}
