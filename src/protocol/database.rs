//! Numbered databases, as the Redis sidecar's `SELECT` names them (rule 57).
//!
//! A key of database N is stored as `\0tandem{dbN}/NAME`. Database 0 has no prefix, and stores
//! the empty name as `EMPTY_NAME_KEY`.

use std::fmt;
use std::ops::AddAssign;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::system::is_system;
use crate::types::Key;

/// A stored key cannot be empty. This one needs format 3.
pub const EMPTY_NAME_KEY: &[u8] = b"\0tandem{db0}/";

/// The keys of `import --follow` (rule 69): its checkpoint, its journal and the lock of a cutover.
pub const IMPORT_CHECKPOINT_KEY: &[u8] = b"\0tandem{db15}/tandem:import";
pub const IMPORT_JOURNAL_KEY: &[u8] = b"\0tandem{db15}/tandem:import:ttls";
pub const IMPORT_LOCK_KEY: &[u8] = b"\0tandem{db15}/tandem:import:cutover";

/// Whether a stored key belongs to an importer, and is therefore never copied from or to Redis.
#[must_use]
pub fn is_import_key(key: &[u8]) -> bool {
    [IMPORT_CHECKPOINT_KEY, IMPORT_JOURNAL_KEY, IMPORT_LOCK_KEY].contains(&key)
}

/// The start of the keys that hold the libraries of `FUNCTION LOAD` (rule 72).
const FUNCTIONS_PREFIX: &[u8] = b"\0tandem{functions}/";

/// The libraries of all clients that may read every key.
pub const SHARED_FUNCTIONS_KEY: &[u8] = b"\0tandem{functions}/*/";

/// The key with the libraries of a client that `[access]` restricts.
#[must_use]
pub fn functions_key(client: &str) -> Key {
    [FUNCTIONS_PREFIX, client.as_bytes(), b"/"].concat().into()
}

/// Whether a stored key holds libraries. It needs format 3, and is not a key of any database.
#[must_use]
#[inline]
pub fn is_functions_key(key: &[u8]) -> bool {
    let client = key.strip_prefix(FUNCTIONS_PREFIX).and_then(|rest| rest.strip_suffix(b"/"));
    client.is_some_and(|client| !client.contains(&b'/'))
}

/// Indexed by the number of the database.
const PREFIXES: [&[u8]; Database::COUNT as usize] = [
    b"",
    b"\0tandem{db1}/",
    b"\0tandem{db2}/",
    b"\0tandem{db3}/",
    b"\0tandem{db4}/",
    b"\0tandem{db5}/",
    b"\0tandem{db6}/",
    b"\0tandem{db7}/",
    b"\0tandem{db8}/",
    b"\0tandem{db9}/",
    b"\0tandem{db10}/",
    b"\0tandem{db11}/",
    b"\0tandem{db12}/",
    b"\0tandem{db13}/",
    b"\0tandem{db14}/",
    b"\0tandem{db15}/",
];

/// One of the databases 0 to 15.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize)]
pub struct Database(u8);

impl Database {
    pub const COUNT: u8 = 16;

    /// Database 0, which has all keys without a database prefix.
    pub const DEFAULT: Database = Database(0);

    pub const ALL: [Database; Database::COUNT as usize] = {
        let (mut all, mut index) = ([Database::DEFAULT; Database::COUNT as usize], 0);
        while index < Database::COUNT {
            all[index as usize] = Database(index);
            index += 1;
        }
        all
    };

    /// Returns `None` if there is no database with this number.
    #[must_use]
    pub fn new(index: impl TryInto<u8>) -> Option<Database> {
        index.try_into().ok().filter(|it| *it < Database::COUNT).map(Database)
    }

    #[must_use]
    pub fn index(self) -> u8 {
        self.0
    }

    /// The prefix of the database's stored keys.
    #[must_use]
    pub fn prefix(self) -> &'static [u8] {
        PREFIXES[usize::from(self.0)]
    }

    /// The stored key for a name in this database.
    #[must_use]
    #[inline]
    pub fn key(self, name: &Key) -> Key {
        match self {
            Database::DEFAULT if name.is_empty() => Key::from_static(EMPTY_NAME_KEY),
            _ => self.key_prefix(name),
        }
    }

    /// The prefix of the stored keys whose names start with `name`.
    #[must_use]
    #[inline]
    pub fn key_prefix(self, name: &Key) -> Key {
        if self == Database::DEFAULT { name.clone() } else { [self.prefix(), name].concat().into() }
    }

    /// The database of a stored key, and the key's name in it.
    #[must_use]
    #[inline]
    pub fn split(key: &[u8]) -> (Database, &[u8]) {
        let named = |&it: &Database| Some((it, key.strip_prefix(it.prefix())?));
        if !key.starts_with(b"\0tandem{db") {
            return (Database::DEFAULT, key);
        }
        let name = if key == EMPTY_NAME_KEY { &key[key.len()..] } else { key };
        Database::ALL[1..].iter().find_map(named).unwrap_or((Database::DEFAULT, name))
    }

    /// Whether `key` is a stored key of one of the databases 1 to 15, or `EMPTY_NAME_KEY`.
    #[must_use]
    #[inline]
    pub fn is_numbered(key: &[u8]) -> bool {
        Database::split(key).1.len() != key.len()
    }
}

impl<'de> Deserialize<'de> for Database {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Database, D::Error> {
        let index = u8::deserialize(deserializer)?;
        Database::new(index).ok_or_else(|| D::Error::custom("no database has this number"))
    }
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The exact number of keys in each database. System rows are not keys.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct KeyCounts([u64; Database::COUNT as usize]);

impl KeyCounts {
    /// Counts a row that did not exist before.
    #[inline]
    pub fn add(&mut self, key: &[u8]) {
        if let Some(count) = self.count_of(key) {
            *count = count.wrapping_add(1);
        }
    }

    /// Stops counting a row. The arithmetic wraps, so a value can also hold the difference between
    /// two counts, which `+=` applies.
    #[inline]
    pub fn remove(&mut self, key: &[u8]) {
        if let Some(count) = self.count_of(key) {
            *count = count.wrapping_sub(1);
        }
    }

    #[must_use]
    pub fn get(&self, database: Database) -> u64 {
        self.0[usize::from(database.0)]
    }

    /// The number of keys in all databases.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.into_iter().fold(0, u64::wrapping_add)
    }

    #[inline]
    fn count_of(&mut self, key: &[u8]) -> Option<&mut u64> {
        let is_key = !is_system(key) && !is_functions_key(key);
        is_key.then(|| &mut self.0[usize::from(Database::split(key).0.0)])
    }
}

impl AddAssign for KeyCounts {
    fn add_assign(&mut self, other: KeyCounts) {
        for (count, other) in self.0.iter_mut().zip(other.0) {
            *count = count.wrapping_add(other);
        }
    }
}

impl<K: AsRef<[u8]>> FromIterator<K> for KeyCounts {
    fn from_iter<I: IntoIterator<Item = K>>(keys: I) -> KeyCounts {
        let mut counts = KeyCounts::default();
        keys.into_iter().for_each(|key| counts.add(key.as_ref()));
        counts
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a stored key belongs to one database, which is one key set in every cluster.
    //! Method: all databases, with names that resemble prefixes and hash tags.

    use super::*;
    use crate::placement::{Partitioner, key_set};
    use crate::system::is_reserved;

    #[test]
    fn a_database_has_its_own_keys_and_one_key_set() {
        for database in Database::ALL.into_iter().skip(1) {
            for name in ["a", "{tag}b", "0}/c", "\0tandem{db2}/d"].map(Key::from) {
                let key = database.key(&name);
                assert_eq!(Database::split(&key), (database, &name[..]));
                assert!(!is_reserved(&key));
                for by_tag in [false, true] {
                    let expected = key_set(format!("db{database}").as_bytes(), 4_096);
                    assert_eq!(Partitioner { count: 4_096, by_tag }.key_set(&key), expected);
                }
            }
        }
    }

    #[test]
    fn counts_are_per_database_and_ignore_system_rows() {
        let keys = ["a", "b", "\0tandem{db15}/a", "\0tandem{db16}/a", "\0tandem{\0\x01a"];
        let mut counts: KeyCounts = keys.into_iter().collect();
        let last = Database(15);
        assert_eq!((counts.get(Database::DEFAULT), counts.get(last), counts.total()), (3, 1, 4));

        let mut difference = KeyCounts::default();
        keys[1..].iter().for_each(|key| difference.remove(key.as_bytes()));
        counts += difference;
        assert_eq!(counts, ["a"].into_iter().collect());
    }

    #[test]
    fn only_existing_databases_are_decoded() {
        let decoded = [15, 16].map(|byte| postcard::from_bytes::<Database>(&[byte]).ok());
        assert_eq!(decoded, [Some(Database(15)), None]);
    }

    #[test]
    fn similar_keys_stay_reserved() {
        for key in ["\0tandem{db0}/a", "\0tandem{db16}/a", "\0tandem{db01}/a", "\0tandem{db1}"] {
            assert!(!Database::is_numbered(key.as_bytes()) && is_reserved(key.as_bytes()));
        }
        assert_eq!([-1, 15, 16].map(Database::new), [None, Some(Database(15)), None]);
    }
}
