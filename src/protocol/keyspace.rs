//! Keyspaces: the shared one, and one for each namespace (rule 83).
//!
//! ```text
//!   \0tandem{ \0 \xff   ID        key set   database   name
//!   10 bytes            6 bytes   2 bytes   1 byte
//!   |------------ `NamespacePrefix` ----|
//! ```

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::database::{Database, DatabaseNumber, SHARED_FUNCTIONS_KEY};
use crate::system::{NotificationKind, SYSTEM_END, SYSTEM_PREFIX};
use crate::types::{Key, KeySet};

/// A key that is above the keys of all namespaces, and below all other keys above them.
pub const NAMESPACES_END: &[u8] = b"\0tandem{\x01";

/// In place of the key set: the namespace is sharded.
const SHARDED: u16 = u16::MAX;

/// In place of the database: the key that holds the namespace's functions.
pub(crate) const FUNCTIONS: u8 = u8::MAX;

const ID_AT: usize = SYSTEM_END.len();
const KEY_SET_AT: usize = ID_AT + size_of::<NamespaceId>();

/// The keys that one application can name, in all of its databases.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum Keyspace {
    /// All keys outside the namespaces.
    #[default]
    Shared,
    Namespace(NamespacePrefix),
}

/// Identifies a namespace. Unlike a name, it is never used again.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct NamespaceId(pub [u8; 6]);

/// The start of all stored keys of a namespace.
#[derive(Clone, Copy, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
#[serde(from = "EncodedPrefix", into = "EncodedPrefix")]
pub struct NamespacePrefix([u8; NamespacePrefix::BYTES]);

type EncodedPrefix = (NamespaceId, Option<KeySet>);

/// Whether a scan or a watch of `prefix` includes `key`. No prefix spans several keyspaces.
#[must_use]
#[inline]
pub fn has_prefix(key: &[u8], prefix: &[u8]) -> bool {
    key.starts_with(prefix)
        && (prefix.len() >= NamespacePrefix::BYTES || NamespacePrefix::split(key).is_none())
}

/// Where a scan of `prefix` continues after `key`. It skips the system rows and other keyspaces.
#[must_use]
pub fn skip_hidden(key: Key, prefix: &[u8]) -> Key {
    let is_hidden = key.starts_with(SYSTEM_PREFIX) && Keyspace::of(prefix) == Keyspace::Shared;
    if is_hidden { Key::from_static(NAMESPACES_END) } else { key }
}

/// The key with the same database and name in the shared keyspace. Tools print keys in this form.
#[must_use]
pub fn unqualify(key: &Key) -> Key {
    match Keyspace::of(key) {
        Keyspace::Shared => key.clone(),
        own if *key == own.functions_key() => Keyspace::Shared.functions_key(),
        Keyspace::Namespace(_) => {
            let (number, name) = DatabaseNumber::split(key);
            number.key(&key.slice_ref(name))
        }
    }
}

/// A stored key or a channel for an error message. An application knows only its name.
#[must_use]
pub fn shown_name(key: &[u8]) -> &[u8] {
    let subject = NotificationKind::split(key).map_or(key, |(_, subject)| subject);
    if crate::database::is_functions_key(subject) {
        b"functions"
    } else {
        Database::split(subject).1
    }
}

impl Keyspace {
    /// The keyspace of a stored key, or of a prefix of stored keys.
    #[must_use]
    #[inline]
    pub fn of(key: &[u8]) -> Keyspace {
        NamespacePrefix::split(key).map_or(Keyspace::Shared, |(it, _)| Keyspace::Namespace(it))
    }

    /// The prefix of the stored keys of all its databases.
    #[must_use]
    pub fn prefix(&self) -> &[u8] {
        match self {
            Keyspace::Shared => b"",
            Keyspace::Namespace(prefix) => prefix.as_bytes(),
        }
    }

    #[must_use]
    pub fn first_database(self) -> Database {
        match self {
            Keyspace::Shared => Database::DEFAULT,
            Keyspace::Namespace(prefix) => {
                Database::in_namespace(prefix, DatabaseNumber::default())
            }
        }
    }

    /// Returns `None` if the keyspace cannot have this database. How many a namespace has is one
    /// of its options.
    #[must_use]
    pub fn numbered(self, number: impl TryInto<u8>) -> Option<Database> {
        let number = DatabaseNumber::new(number)?;
        match self {
            Keyspace::Shared => Database::ALL.get(usize::from(number.get())).copied(),
            Keyspace::Namespace(prefix) => Some(Database::in_namespace(prefix, number)),
        }
    }

    /// The inverse of `unqualify`. A key of this keyspace stays as it is.
    #[must_use]
    pub fn qualify(self, key: &Key) -> Key {
        if self == Keyspace::Shared || self == Keyspace::of(key) {
            key.clone()
        } else if key == SHARED_FUNCTIONS_KEY {
            self.functions_key()
        } else {
            let (number, name) = DatabaseNumber::split(key);
            self.first_database().select(number).key(&key.slice_ref(name))
        }
    }

    /// The key with the same database and name as a key of any keyspace. Between two namespaces,
    /// no two keys get the same one.
    #[must_use]
    pub fn adopt(self, key: &Key) -> Key {
        match (self, NamespacePrefix::split(key)) {
            (Keyspace::Namespace(own), Some((_, rest))) => [own.as_bytes(), rest].concat().into(),
            _ => self.qualify(&unqualify(key)),
        }
    }

    /// Like `qualify`. The empty prefix covers all databases, as in the shared keyspace.
    #[must_use]
    pub fn qualify_prefix(self, prefix: &Key) -> Key {
        if prefix.is_empty() { Key::copy_from_slice(self.prefix()) } else { self.qualify(prefix) }
    }

    /// The key set of a namespace that is not sharded.
    #[must_use]
    pub fn key_set(self) -> Option<KeySet> {
        if let Keyspace::Namespace(prefix) = self { prefix.key_set() } else { None }
    }

    /// The first `count` databases, in the order of their numbers.
    #[must_use]
    pub fn databases(self, count: u8) -> Vec<Database> {
        (0..count).map_while(|number| self.numbered(number)).collect()
    }

    /// The key with the libraries of the clients that may use the whole keyspace (rule 72).
    #[must_use]
    pub fn functions_key(self) -> Key {
        match self {
            Keyspace::Shared => Key::from_static(SHARED_FUNCTIONS_KEY),
            Keyspace::Namespace(prefix) => [prefix.as_bytes(), &[FUNCTIONS]].concat().into(),
        }
    }
}

impl NamespacePrefix {
    pub const BYTES: usize = KEY_SET_AT + size_of::<u16>();

    /// The prefix of a namespace in one key set, or of a sharded one.
    #[must_use]
    pub fn new(id: NamespaceId, set: Option<KeySet>) -> NamespacePrefix {
        let mut bytes = [0; NamespacePrefix::BYTES];
        bytes[..ID_AT].copy_from_slice(SYSTEM_END);
        bytes[ID_AT..KEY_SET_AT].copy_from_slice(&id.0);
        bytes[KEY_SET_AT..].copy_from_slice(&set.map_or(SHARDED, |set| set.0).to_be_bytes());
        NamespacePrefix(bytes)
    }

    /// The prefix of a stored key and the rest, if the key is in a namespace.
    #[must_use]
    #[inline]
    pub fn split(key: &[u8]) -> Option<(NamespacePrefix, &[u8])> {
        let (prefix, rest) = key.split_first_chunk()?;
        key.starts_with(SYSTEM_END).then_some((NamespacePrefix(*prefix), rest))
    }

    #[must_use]
    pub fn id(self) -> NamespaceId {
        NamespaceId(std::array::from_fn(|index| self.0[ID_AT + index]))
    }

    /// `None` if the namespace is sharded.
    #[must_use]
    pub fn key_set(self) -> Option<KeySet> {
        let set = u16::from_be_bytes([self.0[KEY_SET_AT], self.0[KEY_SET_AT + 1]]);
        (set != SHARDED).then_some(KeySet(set))
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl From<EncodedPrefix> for NamespacePrefix {
    fn from((id, set): EncodedPrefix) -> NamespacePrefix {
        NamespacePrefix::new(id, set)
    }
}

impl From<NamespacePrefix> for EncodedPrefix {
    fn from(prefix: NamespacePrefix) -> EncodedPrefix {
        (prefix.id(), prefix.key_set())
    }
}

impl fmt::Display for NamespaceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for NamespacePrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NamespacePrefix").field(&self.id()).field(&self.key_set()).finish()
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a stored key belongs to one keyspace, whatever its name, and is placed by its prefix.
    //! Method: all databases of several keyspaces, with names that are stored keys of the others.

    use std::collections::BTreeSet;

    use super::*;
    use crate::database::is_functions_key;
    use crate::message::Grant;
    use crate::placement::Partitioner;
    use crate::system::{is_reserved, is_system};

    fn namespace(id: u8, set: Option<u16>) -> Keyspace {
        Keyspace::Namespace(NamespacePrefix::new(NamespaceId([id; 6]), set.map(KeySet)))
    }

    fn keys(keyspace: Keyspace, name: &'static str) -> [Key; Database::COUNT as usize] {
        Database::ALL.map(|it| keyspace.first_database().select(it.number()).key(&name.into()))
    }

    #[test]
    fn the_stored_form_is_pinned() {
        let keyspace = namespace(b'i', Some(0x102));
        assert_eq!(keys(keyspace, "name")[3], b"\0tandem{\0\xffiiiiii\x01\x02\x03name"[..]);
        assert_eq!(keyspace.functions_key(), b"\0tandem{\0\xffiiiiii\x01\x02\xff"[..]);
        assert_eq!(keys(namespace(b'i', None), "")[0], b"\0tandem{\0\xffiiiiii\xff\xff\0"[..]);
    }

    #[test]
    fn no_name_leaves_its_database() {
        let namespaces = [namespace(0, Some(0)), namespace(1, Some(0)), namespace(0xff, None)];
        let others = || namespaces.into_iter().chain([Keyspace::Shared]);
        let names = others().flat_map(|it| [it.functions_key(), keys(it, "a")[1].clone()]);
        let names = Vec::from_iter(names.chain([Key::new()]));
        for keyspace in namespaces {
            assert!(is_functions_key(&keyspace.functions_key()));
            for database in keyspace.databases(DatabaseNumber::COUNT_MAX) {
                for name in &names {
                    let key = database.key(name);
                    assert_eq!(Database::split(&key), (database, &name[..]));
                    assert_eq!((Keyspace::of(&key), database.keyspace()), (keyspace, keyspace));
                    assert!(SYSTEM_END < &key[..] && &key[..] < NAMESPACES_END);
                    let has_reserved_name = name.starts_with(crate::system::RESERVED_PREFIX);
                    assert_eq!(is_reserved(&key), database.index() == 0 && has_reserved_name);
                    assert!(!is_system(&key) && !is_functions_key(&key));
                    assert!(has_prefix(&key, keyspace.prefix()));
                    assert!(!has_prefix(&key, b"") && !has_prefix(&key, SYSTEM_END));
                }
            }
        }
        assert!(is_system(SYSTEM_END));
    }

    #[test]
    fn tools_use_the_names_of_the_shared_keyspace() {
        let keyspace = namespace(1, Some(2));
        for name in ["", "a"] {
            for (own, shared) in keys(keyspace, name).iter().zip(&keys(Keyspace::Shared, name)) {
                assert_eq!((&unqualify(own), &keyspace.qualify(shared)), (shared, own));
                assert_eq!(keyspace.qualify(own), own);
            }
        }
        assert_eq!(unqualify(&keyspace.functions_key()), SHARED_FUNCTIONS_KEY);
        assert_eq!(keyspace.qualify(&SHARED_FUNCTIONS_KEY.into()), keyspace.functions_key());
    }

    #[test]
    fn a_namespace_is_in_one_key_set_unless_it_is_sharded() {
        for by_tag in [false, true] {
            let partitioner = Partitioner { count: 64, by_tag };
            let sets = |keyspace: Keyspace, name| {
                BTreeSet::from_iter(keys(keyspace, name).map(|key| partitioner.key_set(&key)))
            };
            for name in ["", "a", "b", "{a}b"] {
                assert_eq!(sets(namespace(b'{', Some(5)), name), [KeySet(5)].into());
                assert_eq!(sets(namespace(b'{', Some(69)), name), [KeySet(5)].into());
                let shared = partitioner.key_set(name.as_bytes());
                assert_eq!(sets(namespace(b'{', None), name), [shared].into());
            }
            for (set, expected) in [(Some(5), Some(KeySet(5))), (None, None)] {
                let keyspace = namespace(1, set);
                for prefix in [keyspace.prefix(), &keys(keyspace, "{a}")[1]] {
                    assert_eq!(partitioner.sole_key_set(prefix), expected);
                }
            }
        }
    }

    #[test]
    fn a_rule_applies_only_in_its_own_keyspace() {
        let (one, two) = (namespace(1, None), namespace(2, None));
        let own = Grant { write: vec![Key::copy_from_slice(one.prefix())], ..Grant::default() };
        let named = Grant { write: vec!["a".into()], ..Grant::default() };
        for (grant, keyspace) in
            [(own, one), (named, Keyspace::Shared), (Grant::everything(), Keyspace::Shared)]
        {
            for other in [Keyspace::Shared, one, two] {
                let reads = keys(other, "a").map(|key| grant.reads(&key));
                assert_eq!(reads, [other == keyspace; Database::COUNT as usize], "{grant:?}");
            }
            assert!(grant.written_prefixes().all(|prefix| Keyspace::of(&prefix) == keyspace));
        }
    }
}
