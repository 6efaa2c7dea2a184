//! Numbered databases, as the Redis sidecar's `SELECT` names them (rule 57).
//!
//! A key of database N is stored as `\0tandem{dbN}/NAME`. Database 0 has no prefix, and stores
//! the empty name as `EMPTY_NAME_KEY`. Each namespace has databases of its own (`keyspace`).

use std::fmt;

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::keyspace::{FUNCTIONS, Keyspace, NamespaceId, NamespacePrefix};
use crate::types::{Key, KeySet};

/// A stored key cannot be empty. This one needs format 3.
pub const EMPTY_NAME_KEY: &[u8] = b"\0tandem{db0}/";

/// The keys of `import --follow` (rule 69): its checkpoint, its journal and the lock of a cutover.
/// Each namespace has its own (`Keyspace::qualify`).
pub const IMPORT_CHECKPOINT_KEY: &[u8] = b"\0tandem{db15}/tandem:import";
pub const IMPORT_JOURNAL_KEY: &[u8] = b"\0tandem{db15}/tandem:import:ttls";
pub const IMPORT_LOCK_KEY: &[u8] = b"\0tandem{db15}/tandem:import:cutover";

/// Whether a stored key belongs to an importer, and is therefore never copied from or to Redis.
#[must_use]
pub fn is_import_key(key: &[u8]) -> bool {
    let (database, name) = Database::split(key);
    let has_name = |import: &&[u8]| name == Database::split(import).1;
    database.index() == Database::COUNT - 1
        && [IMPORT_CHECKPOINT_KEY, IMPORT_JOURNAL_KEY, IMPORT_LOCK_KEY].iter().any(has_name)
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
        || NamespacePrefix::split(key).is_some_and(|(_, rest)| rest == [FUNCTIONS])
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

/// In the encoding of a `Database`, this precedes a database of a namespace.
const IN_NAMESPACE: u8 = u8::MAX;

/// The number of a database as a client names it, in any keyspace.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct DatabaseNumber(u8);

impl DatabaseNumber {
    /// The most databases of a namespace. The last byte value is the key of its functions.
    pub const COUNT_MAX: u8 = FUNCTIONS;

    /// Returns `None` if no keyspace can have a database with this number.
    #[must_use]
    pub fn new(number: impl TryInto<u8>) -> Option<DatabaseNumber> {
        number.try_into().ok().filter(|it| *it < DatabaseNumber::COUNT_MAX).map(DatabaseNumber)
    }

    #[must_use]
    pub fn get(self) -> u8 {
        self.0
    }

    /// The key for a name in this database, without a keyspace (`keyspace::unqualify`). It is the
    /// stored key in the shared keyspace, if that has the database.
    #[must_use]
    pub fn key(self, name: &Key) -> Key {
        match Database::new(self.0) {
            Some(database) => database.key(name),
            None => [format!("\0tandem{{db{}}}/", self.0).as_bytes(), name].concat().into(),
        }
    }

    /// The inverse of `key`. It also accepts the stored keys of a namespace.
    #[must_use]
    pub fn split(key: &[u8]) -> (DatabaseNumber, &[u8]) {
        let above_shared = || {
            let rest = key.strip_prefix(b"\0tandem{db")?;
            let (digits, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'}')?);
            let number = DatabaseNumber::new(str::from_utf8(digits).ok()?.parse::<u8>().ok()?)?;
            let is_canonical = number.0 >= Database::COUNT && matches!(digits[0], b'1'..=b'9');
            is_canonical.then_some((number, rest.strip_prefix(b"}/")?))
        };
        let (database, name) = Database::split(key);
        above_shared().unwrap_or((database.number(), name))
    }
}

/// A database of one keyspace. It maps the names that a client uses to stored keys.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct Database(DatabasePrefix);

#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
enum DatabasePrefix {
    /// An index of `PREFIXES`.
    Shared(u8),
    /// The namespace's prefix, and the number.
    Namespace([u8; NamespacePrefix::BYTES + 1]),
}

impl Database {
    /// The number of databases of the shared keyspace, and of a namespace by default.
    pub const COUNT: u8 = 16;

    /// Database 0 of the shared keyspace, which has all keys without a database prefix.
    pub const DEFAULT: Database = Database(DatabasePrefix::Shared(0));

    /// The databases of the shared keyspace.
    pub const ALL: [Database; Database::COUNT as usize] = {
        let (mut all, mut index) = ([Database::DEFAULT; Database::COUNT as usize], 0);
        while index < Database::COUNT {
            all[index as usize] = Database(DatabasePrefix::Shared(index));
            index += 1;
        }
        all
    };

    /// A database of the shared keyspace, or `None` if it has none with this number.
    #[must_use]
    pub fn new(index: impl TryInto<u8>) -> Option<Database> {
        Keyspace::Shared.numbered(index)
    }

    pub(crate) fn in_namespace(namespace: NamespacePrefix, number: DatabaseNumber) -> Database {
        let mut prefix = [number.0; NamespacePrefix::BYTES + 1];
        prefix[..NamespacePrefix::BYTES].copy_from_slice(namespace.as_bytes());
        Database(DatabasePrefix::Namespace(prefix))
    }

    #[must_use]
    #[inline]
    pub fn keyspace(self) -> Keyspace {
        match self.0 {
            DatabasePrefix::Shared(_) => Keyspace::Shared,
            DatabasePrefix::Namespace(prefix) => Keyspace::of(&prefix),
        }
    }

    /// Another database of the same keyspace, or this one if the keyspace cannot have that.
    #[must_use]
    pub fn select(self, number: DatabaseNumber) -> Database {
        self.keyspace().numbered(number.0).unwrap_or(self)
    }

    #[must_use]
    pub fn number(self) -> DatabaseNumber {
        DatabaseNumber(self.index())
    }

    /// In the shared keyspace, it is below `Database::COUNT`.
    #[must_use]
    #[inline]
    pub fn index(self) -> u8 {
        match self.0 {
            DatabasePrefix::Shared(index) | DatabasePrefix::Namespace([.., index]) => index,
        }
    }

    /// The prefix of the database's stored keys.
    #[must_use]
    #[inline]
    pub fn prefix(&self) -> &[u8] {
        match &self.0 {
            DatabasePrefix::Shared(index) => PREFIXES[usize::from(*index)],
            DatabasePrefix::Namespace(prefix) => prefix,
        }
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

    /// The database of a stored key, and the key's name in it. A key without a valid database
    /// prefix belongs to database 0 of its keyspace.
    #[must_use]
    #[inline]
    pub fn split(key: &[u8]) -> (Database, &[u8]) {
        if let Some((namespace, rest)) = NamespacePrefix::split(key) {
            let numbered =
                rest.split_first().and_then(|(it, name)| Some((DatabaseNumber::new(*it)?, name)));
            let (number, name) = numbered.unwrap_or((DatabaseNumber(0), rest));
            return (Database::in_namespace(namespace, number), name);
        }
        let named = |&it: &Database| Some((it, key.strip_prefix(it.prefix())?));
        if !key.starts_with(b"\0tandem{db") {
            return (Database::DEFAULT, key);
        }
        let name = if key == EMPTY_NAME_KEY { &key[key.len()..] } else { key };
        Database::ALL[1..].iter().find_map(named).unwrap_or((Database::DEFAULT, name))
    }

    /// Whether `key` is a stored key of one of the databases 1 to 15 of the shared keyspace, or
    /// `EMPTY_NAME_KEY`.
    #[must_use]
    #[inline]
    pub fn is_numbered(key: &[u8]) -> bool {
        key.starts_with(b"\0tandem{db") && Database::split(key).1.len() != key.len()
    }
}

impl Default for Database {
    fn default() -> Database {
        Database::DEFAULT
    }
}

/// The number, which is all that 0.2.0 decodes, or `IN_NAMESPACE` and an `EncodedDatabase`.
impl Serialize for Database {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Keyspace::Namespace(prefix) = self.keyspace() else {
            return (self.index(),).serialize(serializer);
        };
        let encoded: EncodedDatabase = (prefix.id().0, prefix.key_set(), self.index());
        (IN_NAMESPACE, encoded).serialize(serializer)
    }
}

/// The ID and the key set of a namespace, and the number of a database.
type EncodedDatabase = ([u8; 6], Option<KeySet>, u8);

impl<'de> Deserialize<'de> for Database {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Database, D::Error> {
        deserializer.deserialize_tuple(2, DatabaseDecoder)
    }
}

struct DatabaseDecoder;

impl<'de> Visitor<'de> for DatabaseDecoder {
    type Value = Database;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a database")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Database, A::Error> {
        let database = match fields.next_element::<u8>()? {
            Some(IN_NAMESPACE) => {
                fields.next_element::<EncodedDatabase>()?.and_then(|(id, set, number)| {
                    Keyspace::Namespace(NamespacePrefix::new(NamespaceId(id), set)).numbered(number)
                })
            }
            number => number.and_then(Database::new),
        };
        database.ok_or_else(|| A::Error::custom("no database has this number"))
    }
}

/// The number.
impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.index().fmt(f)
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
    fn only_existing_databases_are_decoded() {
        let decoded = [15, 16].map(|byte| postcard::from_bytes::<Database>(&[byte]).ok());
        assert_eq!(decoded, [Some(Database::ALL[15]), None]);
    }

    #[test]
    fn a_database_of_a_namespace_has_a_longer_encoding() {
        let prefix = NamespacePrefix::new(NamespaceId(*b"abcdef"), Some(KeySet(7)));
        let databases =
            [Database::ALL[3], Keyspace::Namespace(prefix).databases(Database::COUNT)[3]];
        let encoded = postcard::to_vec(&databases).expect("they encode");
        assert_eq!(encoded, b"\x03\xffabcdef\x01\x07\x03");
        assert_eq!(postcard::from_bytes(&encoded), Ok(databases));
        assert!(postcard::from_bytes::<Database>(b"\xffabcdef\x01\x07\xff").is_err());
    }

    #[test]
    fn similar_keys_stay_reserved() {
        for key in ["\0tandem{db0}/a", "\0tandem{db16}/a", "\0tandem{db01}/a", "\0tandem{db1}"] {
            assert!(!Database::is_numbered(key.as_bytes()) && is_reserved(key.as_bytes()));
        }
        assert_eq!([-1, 15, 16].map(Database::new), [None, Some(Database::ALL[15]), None]);
    }
}
