//! The namespaces of a cluster, which are a part of its versioned settings (rule 84).
//!
//! Invariant: a deleted namespace stays deleted. Its ID is kept forever, also through a merge with
//! an older or a forked version.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{CacheRule, EvictionPolicy};
use crate::database::Database;
use crate::keyspace::{Keyspace, NamespaceId, NamespacePrefix};
use crate::mutants::{Mutant, planted};
use crate::types::{Key, KeySet};

/// The SHA-256 digest of a password. Passwords are random, so they need no salt or slow hash.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub struct PasswordHash(pub [u8; 32]);

#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Namespace {
    pub name: String,
    /// Increases with each change by an administrator, and decides a merge.
    pub revision: u64,
    pub options: NamespaceOptions,
    /// The newest is the last. There are several during a rotation.
    pub passwords: Vec<PasswordHash>,
    /// The one that a file has declared last. Applying the same file again changes no password.
    pub declared_password: Option<PasswordHash>,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct NamespaceDeletion {
    /// By the metaserver's clock.
    pub unix_ms: u64,
    /// The copy that has replaced it.
    pub successor: Option<NamespacePrefix>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct NamespaceOptions {
    /// The limit on the bytes of keys and values, not counting replication.
    pub bytes_max: Option<u64>,
    /// The number of databases, which never decreases.
    pub databases: u8,
    /// The databases whose keys may be evicted.
    pub cache_databases: BTreeSet<u8>,
    pub cache_policy: EvictionPolicy,
    /// Whether `FLUSHDB` and `FLUSHALL` are allowed.
    pub may_flush: bool,
    /// The values that `CONFIG SET` has assigned.
    pub parameters: ConfigParameters,
    /// Only administrators may use it, because its keys are being copied.
    pub is_offline: bool,
}

/// By name, in the form that `CONFIG GET` returns.
pub type ConfigParameters = BTreeMap<String, String>;

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Namespaces {
    pub live: BTreeMap<NamespacePrefix, Namespace>,
    pub deleted: BTreeMap<NamespacePrefix, NamespaceDeletion>,
    /// A hash of some keyspace, which may be the shared one, has had a TTL on a field (rule 86).
    pub had_field_ttls: bool,
}

/// An administrator's request. Each is idempotent.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum NamespaceChange {
    /// The administrator chooses the ID at random.
    Create {
        id: NamespaceId,
        is_sharded: bool,
        namespace: Namespace,
    },
    /// Replaces the namespace, if it is still at the revision before that of `namespace`. It
    /// keeps its parameters.
    Update {
        prefix: NamespacePrefix,
        namespace: Namespace,
    },
    Delete {
        prefix: NamespacePrefix,
    },
    /// Deletes the offline namespace `old`, and gives its name, options and passwords to `new`.
    Replace {
        old: NamespacePrefix,
        new: NamespacePrefix,
    },
    /// Deletes the copy of a namespace, unless it has replaced the namespace.
    DeleteCopy {
        original: NamespacePrefix,
    },
    /// Sets some parameters, on behalf of the namespace's application.
    Configure {
        prefix: NamespacePrefix,
        parameters: ConfigParameters,
    },
    /// Sets `had_field_ttls`, on behalf of a server.
    NoteFieldTtls,
}

/// Why a `NamespaceChange` is refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum NamespaceError {
    InvalidName,
    NameTaken,
    PasswordTaken,
    PasswordCount,
    /// A cache database is not below this number of databases.
    NoSuchDatabase(u8),
    TooMany,
    Deleted,
    Conflict,
    /// This server may run a version without namespaces.
    ServerUnreachable(crate::types::ServerId),
    OlderMetaserver(u16),
    /// The namespace must have at least so many.
    DatabaseCount(u8),
    ParametersTooLarge,
}

impl Default for NamespaceOptions {
    fn default() -> NamespaceOptions {
        NamespaceOptions {
            bytes_max: None,
            databases: Database::COUNT,
            cache_databases: BTreeSet::new(),
            cache_policy: EvictionPolicy::default(),
            may_flush: true,
            parameters: ConfigParameters::new(),
            is_offline: false,
        }
    }
}

impl NamespaceOptions {
    /// The limit on the names and values of `parameters`. All that a sidecar knows fit.
    pub const PARAMETER_BYTES_MAX: usize = 8 << 10;

    fn check(&self) -> Result<(), NamespaceError> {
        let parameters = self.parameters.iter().map(|(name, value)| name.len() + value.len());
        Err(if self.databases == 0 {
            NamespaceError::DatabaseCount(1)
        } else if self.cache_databases.last().is_some_and(|last| *last >= self.databases) {
            NamespaceError::NoSuchDatabase(self.databases)
        } else if parameters.sum::<usize>() > NamespaceOptions::PARAMETER_BYTES_MAX {
            NamespaceError::ParametersTooLarge
        } else {
            return Ok(());
        })
    }

    /// `None` unless the database is a cache.
    #[must_use]
    pub fn policy_of(&self, database: u8) -> Option<EvictionPolicy> {
        self.cache_databases.contains(&database).then_some(self.cache_policy)
    }

    /// The prefixes of the stored keys of the cache databases.
    pub fn cache_prefixes(&self, prefix: NamespacePrefix) -> impl Iterator<Item = Key> {
        let database = move |number: &u8| Keyspace::Namespace(prefix).numbered(*number);
        self.cache_databases.iter().filter_map(database).map(|it| it.key_prefix(&Key::new()))
    }
}

impl Namespace {
    pub const NAME_BYTES_MAX: usize = 63;
    pub const PASSWORDS_MAX: usize = 2;

    /// The name of the copy that a reshard fills, until that replaces the `original`.
    #[must_use]
    pub fn copy_name(original: NamespacePrefix) -> String {
        format!("reshard-{}", original.id())
    }

    /// A name is a Redis user, and needs no escaping in a URL.
    ///
    /// # Errors
    /// `NamespaceError::InvalidName`.
    pub fn check_name(name: &str) -> Result<(), NamespaceError> {
        let is_valid = name.len() <= Namespace::NAME_BYTES_MAX
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.".contains(it))
            && name != "default";
        if is_valid { Ok(()) } else { Err(NamespaceError::InvalidName) }
    }
}

impl Namespaces {
    pub const COUNT_MAX: usize = 10_000;

    /// Whether the cluster has never had a namespace.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.live.is_empty() && self.deleted.is_empty()
    }

    /// Whether the cluster has had data that version 0.2.0 would damage.
    #[must_use]
    pub fn exclude_0_2_0(&self) -> bool {
        !self.is_unused() || self.had_field_ttls
    }

    #[must_use]
    pub fn named(&self, name: &str) -> Option<(NamespacePrefix, &Namespace)> {
        self.live.iter().find(|(_, it)| it.name == name).map(|(prefix, it)| (*prefix, it))
    }

    /// The live namespace that has this ID, or that has replaced the one with this ID.
    #[must_use]
    pub fn successor_of(&self, mut id: NamespaceId) -> Option<NamespacePrefix> {
        for _ in 0..self.deleted.len() {
            let Some((_, deletion)) = self.deleted.iter().find(|(it, _)| it.id() == id) else {
                break;
            };
            id = deletion.successor?.id();
        }
        self.live.keys().find(|prefix| prefix.id() == id).copied()
    }

    /// The cache databases of all namespaces. They have no sizes of their own.
    pub fn cache_rules(&self) -> impl Iterator<Item = (Key, CacheRule)> {
        self.live.iter().flat_map(|(prefix, Namespace { options, .. })| {
            let rule = CacheRule { policy: options.cache_policy, ..CacheRule::default() };
            options.cache_prefixes(*prefix).map(move |prefix| (prefix, rule.clone()))
        })
    }

    /// `place` chooses the key set of a new namespace.
    ///
    /// # Errors
    /// The change is refused, and has had no effect.
    pub fn apply(
        &mut self,
        change: NamespaceChange,
        unix_ms: u64,
        place: impl FnOnce(&Namespaces) -> KeySet,
    ) -> Result<(), NamespaceError> {
        let deletion = NamespaceDeletion { unix_ms, successor: None };
        let (prefix, namespace) = match change {
            NamespaceChange::NoteFieldTtls => {
                self.had_field_ttls = true;
                return Ok(());
            }
            NamespaceChange::Create { id, .. } if self.live.keys().any(|it| it.id() == id) => {
                return Ok(());
            }
            NamespaceChange::Create { id, .. } if self.deleted.keys().any(|it| it.id() == id) => {
                return Err(NamespaceError::Deleted);
            }
            NamespaceChange::Create { .. } if self.live.len() >= Namespaces::COUNT_MAX => {
                return Err(NamespaceError::TooMany);
            }
            NamespaceChange::Create { id, is_sharded, namespace } => {
                (NamespacePrefix::new(id, (!is_sharded).then(|| place(self))), namespace)
            }
            NamespaceChange::Update { prefix, mut namespace } => {
                let current = self.live.get(&prefix).ok_or(NamespaceError::Deleted)?;
                namespace.options.parameters.clone_from(&current.options.parameters);
                let is_next = current.revision.checked_add(1) == Some(namespace.revision);
                if !is_next && *current != namespace {
                    return Err(NamespaceError::Conflict);
                }
                if namespace.options.databases < current.options.databases {
                    return Err(NamespaceError::DatabaseCount(current.options.databases));
                }
                (prefix, namespace)
            }
            NamespaceChange::Delete { prefix } => {
                self.delete(prefix, deletion);
                return self.apply(
                    NamespaceChange::DeleteCopy { original: prefix },
                    unix_ms,
                    place,
                );
            }
            NamespaceChange::DeleteCopy { original } => {
                if let Some((copy, _)) = self.named(&Namespace::copy_name(original)) {
                    self.delete(copy, deletion);
                }
                return Ok(());
            }
            NamespaceChange::Replace { old, new } => return self.replace(old, new, unix_ms),
            NamespaceChange::Configure { prefix, parameters } => {
                let mut next = self.live.get(&prefix).ok_or(NamespaceError::Deleted)?.clone();
                next.options.parameters.extend(parameters);
                (prefix, next)
            }
        };
        self.check(prefix, &namespace)?;
        self.live.insert(prefix, namespace);
        Ok(())
    }

    fn delete(&mut self, prefix: NamespacePrefix, deletion: NamespaceDeletion) {
        self.deleted.extend(self.live.remove(&prefix).map(|_| (prefix, deletion)));
    }

    fn replace(
        &mut self,
        old: NamespacePrefix,
        new: NamespacePrefix,
        unix_ms: u64,
    ) -> Result<(), NamespaceError> {
        if self.deleted.get(&old).is_some_and(|deletion| deletion.successor == Some(new)) {
            return Ok(());
        }
        let both = self.live.get(&old).cloned().zip(self.live.get(&new));
        let (mut moved, copy) = both.ok_or(NamespaceError::Deleted)?;
        if !std::mem::take(&mut moved.options.is_offline) || old == new {
            return Err(NamespaceError::Conflict);
        }
        moved.revision = moved.revision.max(copy.revision).saturating_add(1);
        self.delete(old, NamespaceDeletion { unix_ms, successor: Some(new) });
        self.live.insert(new, moved);
        Ok(())
    }

    fn check(&self, prefix: NamespacePrefix, new: &Namespace) -> Result<(), NamespaceError> {
        Namespace::check_name(&new.name)?;
        let others = || self.live.iter().filter(|(it, _)| **it != prefix).map(|(_, it)| it);
        Err(if others().any(|other| other.name == new.name) {
            NamespaceError::NameTaken
        } else if !(1..=Namespace::PASSWORDS_MAX).contains(&new.passwords.len()) {
            NamespaceError::PasswordCount
        } else if others().flat_map(|it| &it.passwords).any(|it| new.passwords.contains(it)) {
            // A password alone identifies its namespace.
            NamespaceError::PasswordTaken
        } else {
            return new.options.check();
        })
    }

    /// Adds the deletions, the namespaces and the later revisions of another version. Returns
    /// whether that changed anything.
    pub fn merge(&mut self, other: &Namespaces) -> bool {
        let before = self.clone();
        self.had_field_ttls |= other.had_field_ttls;
        if planted(Mutant::DeletedNamespaceReturns) {
            self.deleted.retain(|prefix, _| !other.live.contains_key(prefix));
        }
        for (prefix, deletion) in &other.deleted {
            self.deleted.entry(*prefix).or_insert(*deletion);
        }
        self.live.retain(|prefix, _| !self.deleted.contains_key(prefix));
        for (&prefix, theirs) in &other.live {
            let is_newer = self.live.get(&prefix).is_none_or(|it| it.revision < theirs.revision)
                || planted(Mutant::OlderNamespaceWins);
            if is_newer && !self.deleted.contains_key(&prefix) {
                self.live.insert(prefix, self.without_collisions(prefix, theirs.clone()));
            }
        }
        *self != before
    }

    /// Both sides of a fork may have used one name or password. No data is dropped for that.
    fn without_collisions(&self, prefix: NamespacePrefix, mut adopted: Namespace) -> Namespace {
        let original = adopted.clone();
        for (_, other) in self.live.iter().filter(|(it, _)| **it != prefix) {
            if other.name == adopted.name {
                adopted.name = format!("recovered-{}", prefix.id());
            }
            adopted.passwords.retain(|password| !other.passwords.contains(password));
        }
        adopted.revision = adopted.revision.saturating_add((adopted != original).into());
        adopted
    }

    /// Lines for the log, which name the namespaces that differ in `after`.
    #[must_use]
    pub fn describe_changes(&self, after: &Namespaces) -> Vec<String> {
        let deleted = self.live.iter().filter(|(prefix, _)| !after.live.contains_key(prefix));
        let deleted = deleted.map(|(_, it)| format!("namespace {} deleted", it.name));
        let changed = after.live.iter().filter_map(|(prefix, new)| match self.live.get(prefix) {
            None => Some(format!("namespace {} created", new.name)),
            Some(old) => (old != new).then(|| format!("namespace {} changed", new.name)),
        });
        deleted.chain(changed).collect()
    }
}

impl fmt::Display for NamespaceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NamespaceError::InvalidName => write!(
                f,
                "the name of a namespace has up to {} letters, digits, '-', '_' and '.', starts \
                 with a letter or a digit, and is not `default`",
                Namespace::NAME_BYTES_MAX
            ),
            NamespaceError::NameTaken => f.write_str("a namespace with this name exists already"),
            NamespaceError::PasswordTaken => f.write_str("another namespace has this password"),
            NamespaceError::PasswordCount => f.write_str("a namespace has one or two passwords"),
            NamespaceError::NoSuchDatabase(count) => write!(
                f,
                "a cache database must be below {count}, which is the namespace's --databases"
            ),
            NamespaceError::DatabaseCount(count) => {
                write!(f, "the number of databases cannot be lowered below {count}")
            }
            NamespaceError::ParametersTooLarge => f.write_str("the parameters are too large"),
            NamespaceError::TooMany => {
                write!(
                    f,
                    "the cluster has {} namespaces, which is the limit",
                    Namespaces::COUNT_MAX
                )
            }
            NamespaceError::Deleted => f.write_str("the namespace has been deleted"),
            NamespaceError::Conflict => {
                f.write_str("another command has just changed the namespace; retry")
            }
            NamespaceError::ServerUnreachable(server) => write!(
                f,
                "the first namespace needs the version of every running server, and server {} is \
                 not connected; start or remove it",
                server.0
            ),
            NamespaceError::OlderMetaserver(id) => {
                write!(f, "metaserver {id} runs an older version: upgrade it first")
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    //! Goal: names and passwords are unique, and no retry or merge undoes a deletion or a change.
    //! Method: changes of two copies of a small registry.

    use super::*;

    pub(crate) fn namespace(name: &str, password: u8) -> Namespace {
        let passwords = vec![PasswordHash([password; 32])];
        Namespace {
            name: name.to_owned(),
            revision: 0,
            options: Default::default(),
            passwords,
            declared_password: None,
        }
    }

    pub(crate) fn prefix(id: u8) -> NamespacePrefix {
        NamespacePrefix::new(NamespaceId([id; 6]), Some(KeySet(1)))
    }

    fn apply(all: &mut Namespaces, change: NamespaceChange) -> Result<(), NamespaceError> {
        all.apply(change, 0, |_| KeySet(1))
    }

    fn create(all: &mut Namespaces, id: u8, namespace: Namespace) -> Result<(), NamespaceError> {
        apply(all, NamespaceChange::Create { id: prefix(id).id(), is_sharded: false, namespace })
    }

    #[test]
    fn a_copy_replaces_only_an_offline_original_and_is_deleted_only_before_that() {
        let [old, new] = [1, 2].map(prefix);
        let mut all = Namespaces::default();
        assert_eq!(create(&mut all, 1, namespace("shop", 1)), Ok(()));
        assert_eq!(create(&mut all, 2, namespace(&Namespace::copy_name(old), 2)), Ok(()));
        let replace = |all: &mut Namespaces| apply(all, NamespaceChange::Replace { old, new });
        assert_eq!(replace(&mut all), Err(NamespaceError::Conflict));

        let mut deleted = all.clone();
        assert_eq!(apply(&mut deleted, NamespaceChange::Delete { prefix: old }), Ok(()));
        assert_eq!((deleted.live.len(), replace(&mut deleted)), (0, Err(NamespaceError::Deleted)));

        // The application's change does not conflict with the administrator's.
        let parameters = ConfigParameters::from([("hz".to_owned(), "1".to_owned())]);
        let change = NamespaceChange::Configure { prefix: old, parameters: parameters.clone() };
        assert_eq!(apply(&mut all, change), Ok(()));
        let mut namespace = Namespace { revision: 1, ..namespace("shop", 1) };
        namespace.options.is_offline = true;
        assert_eq!(apply(&mut all, NamespaceChange::Update { prefix: old, namespace }), Ok(()));
        assert_eq!([replace(&mut all), replace(&mut all)], [Ok(()); 2]);
        assert_eq!(apply(&mut all, NamespaceChange::DeleteCopy { original: old }), Ok(()));
        assert_eq!(all.successor_of(old.id()), Some(new));
        assert_eq!(all.live[&new].options, NamespaceOptions { parameters, ..Default::default() });
    }

    #[test]
    fn changes_are_idempotent_and_keep_names_and_passwords_unique() {
        let all = &mut Namespaces::default();
        assert_eq!([1, 1].map(|id| create(all, id, namespace("shop", 1))), [Ok(()); 2]);
        assert_eq!(create(all, 2, namespace("shop", 2)), Err(NamespaceError::NameTaken));
        assert_eq!(create(all, 2, namespace("blog", 1)), Err(NamespaceError::PasswordTaken));
        for name in ["", "default", "-a", "a:b", "a@b", "é", &"a".repeat(64)] {
            assert_eq!(create(all, 2, namespace(name, 2)), Err(NamespaceError::InvalidName));
        }
        let mut update = |password| {
            let namespace = Namespace { revision: 1, ..namespace("shop", password) };
            apply(all, NamespaceChange::Update { prefix: prefix(1), namespace })
        };
        assert_eq!([2, 2, 3].map(&mut update), [Ok(()), Ok(()), Err(NamespaceError::Conflict)]);
        assert_eq!(apply(all, NamespaceChange::Delete { prefix: prefix(1) }), Ok(()));
        assert_eq!(create(all, 1, namespace("shop", 1)), Err(NamespaceError::Deleted));
    }

    #[test]
    fn a_merge_keeps_the_deletions_and_the_namespaces_of_both_sides() {
        let mut old = Namespaces::default();
        old.live.extend([(prefix(1), namespace("shop", 1)), (prefix(2), namespace("blog", 2))]);
        let (mut new, mut fork) = (old.clone(), old.clone());
        apply(&mut new, NamespaceChange::Delete { prefix: prefix(1) }).expect("it exists");
        new.live.insert(prefix(2), Namespace { revision: 1, ..namespace("blog", 3) });
        new.live.insert(prefix(3), namespace("wiki", 4));
        assert!(!new.clone().merge(&old));
        assert!(old.merge(&new) && old == new);

        fork.live.insert(prefix(4), namespace("wiki", 4));
        assert!(new.merge(&fork) && !new.merge(&fork));
        let recovered = new.named("recovered-040404040404").expect("it is renamed");
        assert_eq!((recovered.0, recovered.1.passwords.len(), new.live.len()), (prefix(4), 0, 3));
    }
}
