//! Access control: which clients may read and write which keys (rule 25).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{BatchRole, Command, KeyFootprint, KeyUpdate, ReservationUse};
use crate::database::{Database, EMPTY_NAME_KEY, functions_key, is_functions_key};
use crate::keyspace::Keyspace;
use crate::system::NotificationKind;
use crate::types::Key;

/// The name of the entry for all clients that have no entry of their own.
pub const DEFAULT_CLIENT: &str = "*";

/// The access rules of a cluster, which the metaserver sends to servers.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Access {
    /// By client name. `None` disables access control.
    pub grants: Option<BTreeMap<String, Grant>>,
}

/// A client's permissions and limits. Administrators are unrestricted.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// The key prefixes that the client may read.
    pub read: Vec<Key>,
    /// The key prefixes that the client may read and write.
    pub write: Vec<Key>,
    /// The rate limit in requests per second and server, if any.
    pub requests: Option<u32>,
    /// The bandwidth limit in bytes per second and server, counting both directions, if any.
    pub bytes: Option<u32>,
    /// The storage quota, if any: the bytes of keys and values under the `write` prefixes in the
    /// whole cluster, not counting replication.
    pub stored: Option<u64>,
}

impl Access {
    /// Returns the client's grant, or `None` if access control is disabled.
    #[must_use]
    pub fn of(&self, client: &str) -> Option<Grant> {
        let grants = self.grants.as_ref()?;
        Some(grants.get(client).or_else(|| grants.get(DEFAULT_CLIENT)).cloned().unwrap_or_default())
    }

    /// Like `of`. A client that may write any key may also store its own functions (rule 72).
    #[must_use]
    #[doc(hidden)]
    pub fn enforced_for(&self, client: &str) -> Option<Grant> {
        let mut grant = self.of(client)?;
        let rules = if grant.write.is_empty() { &mut grant.read } else { &mut grant.write };
        rules.push(functions_key(client));
        Some(grant)
    }

    /// Returns the name of the entry that applies to the client.
    #[must_use]
    pub fn entry_of<'a>(&self, client: &'a str) -> &'a str {
        let has_own = self.grants.as_ref().is_some_and(|it| it.contains_key(client));
        if has_own { client } else { DEFAULT_CLIENT }
    }

    /// Returns the entries that have a storage quota.
    pub fn quotas(&self) -> impl Iterator<Item = (&String, &Grant)> {
        self.grants.iter().flatten().filter(|(_, grant)| grant.stored.is_some())
    }
}

impl Grant {
    /// Whether the client may read all keys that start with `prefix`.
    #[must_use]
    pub fn reads(&self, prefix: &[u8]) -> bool {
        self.writes(prefix) || covers(&self.read, prefix)
    }

    /// Whether the client may write all keys that start with `prefix`.
    #[must_use]
    pub fn writes(&self, prefix: &[u8]) -> bool {
        covers(&self.write, prefix)
    }

    /// The prefixes of the stored keys that the client may write, in all databases.
    pub fn written_prefixes(&self) -> impl Iterator<Item = Key> {
        self.write.iter().flat_map(stored_prefixes)
    }

    /// The prefixes of the stored keys that the client may read, in all databases.
    #[doc(hidden)]
    pub fn readable_prefixes(&self) -> impl Iterator<Item = Key> {
        self.read.iter().chain(&self.write).flat_map(stored_prefixes)
    }

    /// The rule for the names that start with `prefix`, in one database only.
    #[must_use]
    #[doc(hidden)]
    pub fn rule_in(database: Database, prefix: &[u8]) -> Key {
        let start = if database == Database::DEFAULT { EMPTY_NAME_KEY } else { database.prefix() };
        [start, prefix].concat().into()
    }

    /// Returns true if the grant covers every key of `command`.
    #[must_use]
    pub fn permits(&self, command: &Command) -> bool {
        let allows_update = |KeyUpdate { key, update, .. }: &KeyUpdate| {
            if update.action.is_read_only() { self.reads(key) } else { self.writes(key) }
        };
        match command.footprint() {
            KeyFootprint::Read(key) => self.reads(key),
            KeyFootprint::Write { key, .. } => self.writes(key),
            KeyFootprint::Updates(updates) => updates.iter().all(allows_update),
            KeyFootprint::Range { prefix, .. } => {
                // A channel has the permissions of the key with its name (rule 56).
                self.reads(NotificationKind::split(prefix).map_or(prefix, |(_, name)| name))
            }
            KeyFootprint::Batch(batch) => {
                let allows =
                    |key, is_write| if is_write { self.writes(key) } else { self.reads(key) };
                // A client that may only read must not block writers for long (rules 61, 62
                // and 68).
                let reserves = matches!(batch.reservation(), Some((_, ReservationUse::Extend)))
                    || matches!(command, Command::Batch(it) if it.script().is_some());
                let stages = matches!(command, Command::Batch(it)
                    if matches!(it.role, BatchRole::Upload { .. } | BatchRole::Stage { .. }));
                batch.conditions.iter().all(|it| allows(&it.key, reserves || it.uses_lease()))
                    && batch.steps.iter().all(|it| allows(&it.key, reserves || it.is_write()))
                    && !(stages && self.write.is_empty())
            }
            KeyFootprint::ById { .. } => !command.is_internal(),
        }
    }

    /// Whether this grant lacks a permission that `before` had.
    #[must_use]
    pub fn takes_from(&self, before: &Grant) -> bool {
        !before.readable_prefixes().all(|it| self.reads(&it))
            || !before.written_prefixes().all(|it| self.writes(&it))
    }

    /// The unrestricted grant, which applies if access control is disabled.
    #[must_use]
    pub fn everything() -> Grant {
        Grant { write: vec![Key::new()], ..Grant::default() }
    }
}

/// A rule applies to stored keys. Unless it names a database, it also applies to the names in every
/// numbered database (rule 57). It never applies in another keyspace (rule 83).
fn covers(rules: &[Key], prefix: &[u8]) -> bool {
    if let keyspace @ Keyspace::Namespace(_) = Keyspace::of(prefix) {
        return rules.iter().any(|rule| prefix.starts_with(rule) && Keyspace::of(rule) == keyspace);
    }
    let (_, name) = Database::split(prefix);
    rules.iter().any(|rule| match name_in_database_0(rule) {
        Some(start) => name.len() == prefix.len() && prefix.starts_with(start),
        None => prefix.starts_with(rule) || name.starts_with(rule) && is_for_all_databases(rule),
    })
}

fn name_in_database_0(rule: &[u8]) -> Option<&[u8]> {
    rule.strip_prefix(EMPTY_NAME_KEY).filter(|name| !name.is_empty())
}

fn is_for_all_databases(rule: &[u8]) -> bool {
    !rule.starts_with(EMPTY_NAME_KEY)
        && !Database::is_numbered(rule)
        && !is_functions_key(rule)
        && Keyspace::of(rule) == Keyspace::Shared
}

fn stored_prefixes(rule: &Key) -> impl Iterator<Item = Key> {
    let count = if is_for_all_databases(rule) { Database::ALL.len() } else { 1 };
    let prefix = rule.slice_ref(name_in_database_0(rule).unwrap_or(rule));
    Database::ALL.into_iter().take(count).map(move |database| database.key_prefix(&prefix))
}

#[cfg(test)]
mod tests {
    //! Goal: a grant allows exactly the commands within its prefixes.
    //! Method: one grant, and each kind of command on keys inside and outside its prefixes.

    use super::*;
    use crate::message::{Action, Expect, Lifetime, Only, Update};
    use crate::types::{KeySet, Revision, Value};

    #[test]
    fn a_count_needs_permission_for_its_whole_database() {
        let permitted = |prefix: &'static str| {
            let grant =
                Grant { read: vec![prefix.into()], write: Vec::new(), ..Grant::everything() };
            [None, Some(Database::DEFAULT), Database::new(3), Database::new(4)]
                .map(|database| grant.permits(&Command::Count { set: KeySet(0), database }))
        };
        assert_eq!(permitted(""), [true; 4]);
        assert_eq!(permitted("user/"), [false; 4]);
        assert_eq!(permitted("\0tandem{db3}/"), [false, false, true, false]);
    }

    fn grant() -> Grant {
        let (read, write) =
            (vec![Key::from("shared/")], vec![Key::from("app/"), Key::from("exact")]);
        Grant { read, write, ..Grant::default() }
    }

    fn allows(operation: Command) -> bool {
        grant().permits(&operation)
    }

    #[test]
    fn a_rule_for_one_database_applies_to_no_other() {
        let grant = Grant { write: vec![Key::from("\0tandem{db1}/")], ..Grant::default() };
        assert!(grant.writes(b"\0tandem{db1}/a"));
        assert!(!grant.writes(b"\0tandem{db2}/\0tandem{db1}/a"));
        assert!(grant.written_prefixes().eq(grant.write.iter().cloned()));
    }

    #[test]
    fn a_client_stays_within_its_prefixes() {
        let (read, write, other) = (Key::from("shared/a"), Key::from("app/a"), Key::from("ap"));
        let value = Value::from("1");
        for (key, reads, writes) in
            [(read, true, false), (write, true, true), (other, false, false)]
        {
            let scan = |prefix: Key| Command::Scan {
                set: KeySet(0),
                prefix,
                after: None,
                items_max: 1,
                bytes_max: 1,
                keys_only: false,
                may_skip: false,
            };
            assert_eq!(allows(Command::Get { key: key.clone() }), reads, "{key:?}");
            assert_eq!(allows(scan(key.clone())), reads, "{key:?}");
            let watch =
                Command::Watch { set: KeySet(0), prefix: key.clone(), after: None, bytes_max: 1 };
            assert_eq!(allows(watch), reads, "{key:?}");
            let expect = Expect::Absent;
            for operation in [
                Command::Put { key: key.clone(), value: value.clone() },
                Command::Delete { key: key.clone() },
                Command::Incr { key: key.clone(), by: 1 },
                Command::Cas { key: key.clone(), expect, value: Some(value.clone()) },
            ] {
                assert_eq!(allows(operation.clone()), writes, "{operation:?}");
            }
        }
        let (after, items_max, bytes_max) = (Revision::default(), 1, 1);
        assert!(!allows(Command::Changes { set: KeySet(0), after, items_max, bytes_max }));
    }

    #[test]
    fn a_prefix_applies_in_every_database() {
        let (one, two) = (Database::ALL[1], Database::ALL[2]);
        assert!(grant().writes(&one.key(&"app/a".into())) && !grant().reads(one.prefix()));
        let only_one =
            Grant { write: vec![Key::copy_from_slice(one.prefix())], ..Grant::default() };
        let writes = [Database::DEFAULT, one, two].map(|it| only_one.writes(&it.key(&"a".into())));
        assert_eq!(writes, [false, true, false]);
    }

    #[test]
    fn every_key_of_a_transaction_counts() {
        let update = |key: &'static str, action| KeyUpdate {
            key: Key::from_static(key.as_bytes()),
            update: Update { only: Only::Always, action },
            operand: Value::new(),
        };
        let put = || Action::Put(Lifetime::Endless);
        for (updates, expected) in [
            (vec![update("app/a", put()), update("shared/a", Action::Check)], true),
            (vec![update("app/a", put()), update("shared/a", put())], false),
            (vec![update("app/a", put()), update("other", Action::Check)], false),
        ] {
            let command = Command::Transaction { updates };
            assert_eq!(grant().permits(&command), expected, "{command:?}");
        }
    }

    #[test]
    fn rules_name_clients_or_all_others() {
        assert_eq!(Access::default().of("app"), None);
        let mut grants = BTreeMap::from([("app".to_owned(), grant())]);
        let access = |grants| Access { grants: Some(grants) };
        assert_eq!(access(grants.clone()).of("app"), Some(grant()));
        assert_eq!(access(grants.clone()).of("other"), Some(Grant::default()));
        grants.insert(DEFAULT_CLIENT.to_owned(), Grant::everything());
        assert_eq!(access(grants).of("other"), Some(Grant::everything()));
    }

    #[test]
    fn withdrawn_permissions_are_detected() {
        let more = Grant { read: vec![Key::new()], ..grant() };
        assert!(grant().takes_from(&more) && !more.takes_from(&grant()));
        assert!(!grant().takes_from(&grant()) && !Grant::everything().takes_from(&more));
    }
}
