//! The number of keys in each database (rule 59).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::AddAssign;

use crate::database::{Database, is_functions_key};
use crate::keyspace::Keyspace;
use crate::system::is_system;

/// The counts of the shared keyspace, by the number of the database.
pub type SharedKeyCounts = [u64; Database::COUNT as usize];

/// The exact number of keys in each database. System rows are not keys.
///
/// The arithmetic wraps, so a value can also hold the difference between two counts, which `+=`
/// applies.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct KeyCounts {
    shared: SharedKeyCounts,
    /// No count is zero, so an empty namespace takes no memory.
    namespaces: BTreeMap<Database, u64>,
}

impl KeyCounts {
    /// Counts a row that did not exist before.
    #[inline]
    pub fn add(&mut self, key: &[u8]) {
        self.add_row(key, 1);
    }

    /// Stops counting a row.
    #[inline]
    pub fn remove(&mut self, key: &[u8]) {
        self.add_row(key, 1_u64.wrapping_neg());
    }

    #[inline]
    fn add_row(&mut self, key: &[u8], keys: u64) {
        if !is_system(key) && !is_functions_key(key) {
            self.add_to(Database::split(key).0, keys);
        }
    }

    #[inline]
    pub fn add_to(&mut self, database: Database, keys: u64) {
        if database.keyspace() == Keyspace::Shared {
            let count = &mut self.shared[usize::from(database.index())];
            *count = count.wrapping_add(keys);
            return;
        }
        let mut entry = match self.namespaces.entry(database) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => entry.insert_entry(0),
        };
        *entry.get_mut() = entry.get().wrapping_add(keys);
        if *entry.get() == 0 {
            entry.remove();
        }
    }

    #[must_use]
    pub fn get(&self, database: Database) -> u64 {
        match database.keyspace() {
            Keyspace::Shared => self.shared[usize::from(database.index())],
            Keyspace::Namespace(_) => self.namespaces.get(&database).copied().unwrap_or(0),
        }
    }

    #[must_use]
    pub fn shared(&self) -> SharedKeyCounts {
        self.shared
    }

    /// The databases of namespaces that have keys, in ascending order.
    pub fn in_namespaces(&self) -> impl Iterator<Item = (Database, u64)> {
        self.namespaces.iter().map(|(database, keys)| (*database, *keys))
    }

    /// The number of keys in the shared keyspace.
    #[must_use]
    pub fn shared_total(&self) -> u64 {
        self.shared.into_iter().fold(0, u64::wrapping_add)
    }

    /// The number of keys in all keyspaces.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.namespaces.values().copied().fold(self.shared_total(), u64::wrapping_add)
    }
}

impl From<SharedKeyCounts> for KeyCounts {
    fn from(shared: SharedKeyCounts) -> KeyCounts {
        KeyCounts { shared, namespaces: BTreeMap::new() }
    }
}

impl AddAssign<&KeyCounts> for KeyCounts {
    fn add_assign(&mut self, other: &KeyCounts) {
        for (count, other) in self.shared.iter_mut().zip(other.shared) {
            *count = count.wrapping_add(other);
        }
        other.in_namespaces().for_each(|(database, keys)| self.add_to(database, keys));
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
    //! Goal: each key counts in its own database, and a difference undoes it without a trace.
    //! Method: keys that resemble those of other databases.

    use super::*;
    use crate::keyspace::{NamespaceId, NamespacePrefix};

    #[test]
    fn counts_are_per_database_and_ignore_system_rows() {
        let keys = ["a", "b", "\0tandem{db15}/a", "\0tandem{db16}/a", "\0tandem{\0\x01a"];
        let mut counts: KeyCounts = keys.into_iter().collect();
        let last = Database::ALL[15];
        assert_eq!((counts.get(Database::DEFAULT), counts.get(last), counts.total()), (3, 1, 4));

        let mut difference = KeyCounts::default();
        keys[1..].iter().for_each(|key| difference.remove(key.as_bytes()));
        counts += &difference;
        assert_eq!(counts, ["a"].into_iter().collect());
    }

    #[test]
    fn each_namespace_has_its_own_counts() {
        let [one, two] =
            [1, 2].map(|id| Keyspace::Namespace(NamespacePrefix::new(NamespaceId([id; 6]), None)));
        let databases = [one.first_database(), one.databases(2)[1], two.first_database()];
        let key = |index: usize, name: &'static str| databases[index].key(&name.into());
        let keys = [key(0, "a"), key(0, ""), key(2, "a"), one.functions_key()];
        let mut counts = KeyCounts::from_iter(&keys);
        assert_eq!(databases.map(|database| counts.get(database)), [2, 0, 1]);
        assert_eq!((counts.shared_total(), counts.total()), (0, 3));

        let mut difference = KeyCounts::default();
        keys.iter().for_each(|key| difference.remove(key));
        counts += &difference;
        assert_eq!(counts, KeyCounts::default());
    }
}
