//! Which clients may read and write which keys (rule 25).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Action, Operation, Refusal, Request, UPDATE, Update, transaction_of};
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

impl Request {
    /// Whether it may store a value. Reads, deletes and changes of a lifetime do not.
    #[must_use]
    pub fn stores(&self) -> bool {
        let stores = |update: &Update| {
            !matches!(
                update.action,
                Action::Check | Action::Get | Action::Delete | Action::Expire(..)
            )
        };
        match &self.operation {
            Operation::Cas { .. } if self.expiry_ms == Some(UPDATE) => {
                Update::of(self).is_some_and(|update| stores(&update))
            }
            Operation::Cas { value, .. } => match transaction_of(self) {
                Some(all) => all.iter().any(|it| stores(&it.update)),
                None => value.is_some(),
            },
            Operation::Delete { .. } => false,
            operation => operation.is_write(),
        }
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

    /// Whether it allows a request.
    #[must_use]
    pub fn allows(&self, request: &Request) -> bool {
        let updates = |key: &[u8], update: &Update| match update.action {
            Action::Check | Action::Get => self.reads(key),
            _ => self.writes(key),
        };
        match &request.operation {
            Operation::Get { key } => self.reads(key),
            Operation::Scan { prefix, .. } => self.reads(prefix),
            Operation::Changes { .. } => self.reads(b""),
            Operation::Cas { key, .. } if request.expiry_ms == Some(UPDATE) => {
                // A malformed one is refused as such.
                Update::of(request).is_none_or(|update| updates(key, &update))
            }
            Operation::Cas { key, .. } => match transaction_of(request) {
                Some(all) => all.iter().all(|it| updates(&it.key, &it.update)),
                None => self.writes(key),
            },
            Operation::Put { key, .. }
            | Operation::Delete { key }
            | Operation::PutFor { key, .. }
            | Operation::CasFor { key, .. }
            | Operation::Incr { key, .. } => self.writes(key),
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

impl Refusal {
    /// The client may not do that. Programs match all variants of this released type, so there is
    /// no new one for it: no key is short enough for this client.
    pub const FORBIDDEN: Refusal = Refusal::KeyTooLarge { bytes_max: 0 };

    /// The client has stored all that it may: no value is short enough.
    pub const OVER_QUOTA: Refusal = Refusal::ValueTooLarge { bytes_max: 0 };

    /// Whether the rules of the cluster do not allow the operation to this client.
    #[must_use]
    pub fn is_forbidden(&self) -> bool {
        *self == Refusal::FORBIDDEN
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a client does what its entry says, and nothing else. Method: one entry, and requests
    //! of each kind on both sides of its border.

    use super::*;
    use crate::message::{
        Expect, KeyUpdate, Lifetime, Only, TRANSACTION, transaction_operation, watch,
    };
    use crate::types::{KeySet, Revision, Value};

    fn grant() -> Grant {
        let (read, write) =
            (vec![Key::from("shared/")], vec![Key::from("app/"), Key::from("exact")]);
        Grant { read, write, ..Grant::default() }
    }

    fn allows(operation: Operation) -> bool {
        grant().allows(&Request::read(operation))
    }

    #[test]
    fn a_client_stays_within_its_prefixes() {
        let (read, write, other) = (Key::from("shared/a"), Key::from("app/a"), Key::from("ap"));
        let value = Value::from("1");
        for (key, reads, writes) in
            [(read, true, false), (write, true, true), (other, false, false)]
        {
            let scan = |prefix: Key| Operation::Scan {
                set: KeySet(0),
                prefix,
                after: None,
                items_max: 1,
                bytes_max: 1,
            };
            assert_eq!(allows(Operation::Get { key: key.clone() }), reads, "{key:?}");
            assert_eq!(allows(scan(key.clone())), reads, "{key:?}");
            assert_eq!(allows(watch(KeySet(0), key.clone(), None, 1)), reads, "{key:?}");
            let expect = Expect::Absent;
            for operation in [
                Operation::Put { key: key.clone(), value: value.clone() },
                Operation::Delete { key: key.clone() },
                Operation::Incr { key: key.clone(), by: 1 },
                Operation::Cas { key: key.clone(), expect, value: Some(value.clone()) },
            ] {
                assert_eq!(allows(operation.clone()), writes, "{operation:?}");
            }
        }
        let (after, items_max, bytes_max) = (Revision::default(), 1, 1);
        assert!(!allows(Operation::Changes { set: KeySet(0), after, items_max, bytes_max }));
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
            let request = Request::read(transaction_operation(updates));
            let request = Request { expiry_ms: Some(TRANSACTION), ..request };
            assert_eq!(grant().allows(&request), expected, "{request:?}");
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
