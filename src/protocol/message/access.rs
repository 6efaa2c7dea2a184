//! Which clients may read and write which keys (rule 25).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Command, Footprint, KeyUpdate};
use crate::types::Key;

/// Stands for all clients that have no entry of their own.
pub const OTHERS: &str = "*";

/// The rules of a cluster, as its metaserver tells them to servers.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Access {
    /// By the client's name; none = every client may do everything.
    pub grants: Option<BTreeMap<String, Grant>>,
}

/// What a client may do. Administrators may do everything.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// It may read keys that start with one of these.
    pub read: Vec<Key>,
    /// It may read and change keys that start with one of these.
    pub write: Vec<Key>,
    /// Requests a second, at each server; none = not limited.
    pub requests: Option<u32>,
    /// Bytes a second to and from each server; none = not limited.
    pub bytes: Option<u32>,
    /// Bytes of keys and values that may be stored under `write`, in the whole cluster and without
    /// copies; none = not limited.
    pub stored: Option<u64>,
}

impl Access {
    /// What this client may do; none = everything.
    #[must_use]
    pub fn of(&self, client: &str) -> Option<Grant> {
        let grants = self.grants.as_ref()?;
        Some(grants.get(client).or_else(|| grants.get(OTHERS)).cloned().unwrap_or_default())
    }

    /// The name of the entry that counts for this client.
    #[must_use]
    pub fn entry_of<'a>(&self, client: &'a str) -> &'a str {
        let has_own = self.grants.as_ref().is_some_and(|it| it.contains_key(client));
        if has_own { client } else { OTHERS }
    }

    /// The entries that limit what is stored.
    pub fn quotas(&self) -> impl Iterator<Item = (&String, &Grant)> {
        self.grants.iter().flatten().filter(|(_, grant)| grant.stored.is_some())
    }
}

impl Grant {
    /// Whether it may read the keys that start with `prefix`.
    #[must_use]
    pub fn reads(&self, prefix: &[u8]) -> bool {
        self.writes(prefix) || self.read.iter().any(|it| prefix.starts_with(it))
    }

    /// Whether it may change the keys that start with `prefix`.
    #[must_use]
    pub fn writes(&self, prefix: &[u8]) -> bool {
        self.write.iter().any(|it| prefix.starts_with(it))
    }

    /// Returns true if the grant covers every key of `command`.
    #[must_use]
    pub fn allows(&self, command: &Command) -> bool {
        let allows_update = |KeyUpdate { key, update, .. }: &KeyUpdate| {
            if update.action.is_read_only() { self.reads(key) } else { self.writes(key) }
        };
        match command.footprint() {
            Footprint::Read(key) => self.reads(key),
            Footprint::Write { key, .. } => self.writes(key),
            Footprint::Updates(updates) => updates.iter().all(allows_update),
            Footprint::Range { prefix, .. } => self.reads(prefix),
        }
    }

    /// Whether something that `before` allowed is not allowed any more.
    #[must_use]
    pub fn takes_from(&self, before: &Grant) -> bool {
        !before.read.iter().all(|it| self.reads(it))
            || !before.write.iter().all(|it| self.writes(it))
    }

    /// What a client may do where there are no rules.
    #[must_use]
    pub fn everything() -> Grant {
        Grant { write: vec![Key::new()], ..Grant::default() }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a client does what its entry says, and nothing else. Method: one entry, and requests
    //! of each kind on both sides of its border.

    use super::*;
    use crate::message::{Action, Expect, Lifetime, Only, Update};
    use crate::types::{KeySet, Revision, Value};

    fn grant() -> Grant {
        let (read, write) =
            (vec![Key::from("shared/")], vec![Key::from("app/"), Key::from("exact")]);
        Grant { read, write, ..Grant::default() }
    }

    fn allows(operation: Command) -> bool {
        grant().allows(&operation)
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
            assert_eq!(grant().allows(&command), expected, "{command:?}");
        }
    }

    #[test]
    fn rules_name_clients_or_all_others() {
        assert_eq!(Access::default().of("app"), None);
        let mut grants = BTreeMap::from([("app".to_owned(), grant())]);
        let access = |grants| Access { grants: Some(grants) };
        assert_eq!(access(grants.clone()).of("app"), Some(grant()));
        assert_eq!(access(grants.clone()).of("other"), Some(Grant::default()));
        grants.insert(OTHERS.to_owned(), Grant::everything());
        assert_eq!(access(grants).of("other"), Some(Grant::everything()));
    }

    #[test]
    fn it_is_known_what_was_taken_away() {
        let more = Grant { read: vec![Key::new()], ..grant() };
        assert!(grant().takes_from(&more) && !more.takes_from(&grant()));
        assert!(!grant().takes_from(&grant()) && !Grant::everything().takes_from(&more));
    }
}
