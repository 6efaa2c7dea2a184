//! Which namespaces a connection may use (rule 84).
//!
//! A connection presents passwords, and the process keeps their hashes. Each request is checked
//! against the current settings, so a retired password stops working at once.

use std::collections::{BTreeMap, BTreeSet};

use super::{Namespace, Namespaces, PasswordHash, VersionedSettings};
use crate::keyspace::NamespacePrefix;
use crate::message::{NamespaceAnswer, Refusal};
use crate::system::VisibleRows;

/// The most hashes that a connection can add without a match.
const UNVERIFIED_MAX: usize = Namespaces::COUNT_MAX * Namespace::PASSWORDS_MAX;

/// The namespaces in one version of the settings, with an index of their passwords.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct NamespaceDirectory {
    version: u64,
    namespaces: Namespaces,
    by_password: BTreeMap<PasswordHash, NamespacePrefix>,
}

/// The credentials of one connection.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ConnectionLogins {
    /// An administrator needs no password.
    is_admin: bool,
    passwords: BTreeSet<PasswordHash>,
    /// The newest version of the settings in which the client has found one of its passwords.
    version: u64,
    /// The client has asked for the rows of a backup.
    reads_rows: bool,
}

impl NamespaceDirectory {
    #[must_use]
    pub fn new(settings: &VersionedSettings) -> NamespaceDirectory {
        let VersionedSettings { version, namespaces, .. } = settings;
        let live = namespaces.live.iter();
        let by_password = live.flat_map(|(at, it)| it.passwords.iter().map(|hash| (*hash, *at)));
        let by_password = by_password.collect();
        NamespaceDirectory { version: *version, namespaces: namespaces.clone(), by_password }
    }

    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    #[must_use]
    pub fn namespaces(&self) -> &Namespaces {
        &self.namespaces
    }

    #[must_use]
    pub fn is_offline(&self, prefix: NamespacePrefix) -> bool {
        self.namespaces.live.get(&prefix).is_some_and(|namespace| namespace.options.is_offline)
    }
}

impl ConnectionLogins {
    #[must_use]
    pub fn new(is_admin: bool) -> ConnectionLogins {
        ConnectionLogins { is_admin, ..ConnectionLogins::default() }
    }

    #[must_use]
    pub fn is_admin(&self) -> bool {
        self.is_admin
    }

    /// Answers `NamespaceRequest::LogIn`. A password from a later `version` is kept, because this
    /// process is about to receive that version.
    pub fn log_in(
        &mut self,
        directory: &NamespaceDirectory,
        hash: PasswordHash,
        version: u64,
    ) -> NamespaceAnswer {
        // The connection is a sidecar's, whose applications must not get its privileges.
        self.is_admin = false;
        let prefix = directory.by_password.get(&hash);
        let found = prefix.map(|prefix| (*prefix, directory.namespaces.live[prefix].clone()));
        if found.is_some() || version > directory.version && self.passwords.len() < UNVERIFIED_MAX {
            self.passwords.insert(hash);
            self.version = self.version.max(version);
        }
        NamespaceAnswer::Login { version: directory.version, hash, found }
    }

    /// Answers `NamespaceRequest::List`.
    #[must_use]
    pub fn list(&self, directory: &NamespaceDirectory, known_version: u64) -> NamespaceAnswer {
        let version = directory.version;
        if version <= known_version {
            return NamespaceAnswer::Unchanged { version };
        }
        let all = &directory.namespaces;
        let own = all.live.iter().filter(|(_, namespace)| self.has_password_of(namespace));
        let live = BTreeMap::from_iter(own.map(|(prefix, it)| (*prefix, it.clone())));
        let hidden = (all.live.len() - live.len()) as u32;
        let deleted = if self.is_admin { all.deleted.clone() } else { BTreeMap::new() };
        NamespaceAnswer::List {
            version,
            namespaces: Namespaces { live, deleted, ..Namespaces::default() },
            hidden,
        }
    }

    /// # Errors
    /// The connection may not use the namespace, or this process cannot tell yet.
    #[inline]
    pub fn check(
        &self,
        directory: &NamespaceDirectory,
        prefix: NamespacePrefix,
    ) -> Result<(), Refusal> {
        match directory.namespaces.live.get(&prefix) {
            Some(namespace) if self.has_password_of(namespace) => Ok(()),
            _ if self.version > directory.version => Err(Refusal::Busy),
            None if !directory.namespaces.deleted.contains_key(&prefix) => {
                Err(Refusal::ReservedKey)
            }
            _ => Err(Refusal::PermissionDenied),
        }
    }

    /// Whether the connection has lost a namespace that still exists. An administrator loses the
    /// right to write one that goes offline.
    #[must_use]
    pub fn is_locked_out(&self, before: &NamespaceDirectory, now: &NamespaceDirectory) -> bool {
        if self.is_admin {
            let mut offline = now.namespaces.live.keys().filter(|prefix| now.is_offline(**prefix));
            return offline.any(|prefix| !before.is_offline(*prefix));
        }
        let mut remaining = self.usable(before).filter_map(|it| now.namespaces.live.get(&it));
        remaining.any(|namespace| !self.has_password_of(namespace))
    }

    /// # Errors
    /// The rows would silently lack a namespace that the client has logged in to.
    pub fn on_rows_requested(&mut self, directory: &NamespaceDirectory) -> Result<(), Refusal> {
        self.reads_rows = !self.is_admin;
        if self.version > directory.version {
            Err(Refusal::Busy)
        } else if self.usable(directory).count() < self.passwords.len() {
            Err(Refusal::PermissionDenied)
        } else {
            Ok(())
        }
    }

    /// Whether the connection's replies may have the rows of other namespaces.
    #[must_use]
    pub fn reads_rows(&self) -> bool {
        self.reads_rows
    }

    #[must_use]
    pub fn visible_rows(&self, directory: &NamespaceDirectory) -> VisibleRows {
        self.usable(directory).map(NamespacePrefix::id).collect()
    }

    fn usable(&self, directory: &NamespaceDirectory) -> impl Iterator<Item = NamespacePrefix> {
        let known = self.passwords.iter().filter_map(|hash| directory.by_password.get(hash));
        known.copied().filter(|prefix| self.has_password_of(&directory.namespaces.live[prefix]))
    }

    fn has_password_of(&self, namespace: &Namespace) -> bool {
        let is_presented = |hash| self.passwords.contains(hash);
        self.is_admin
            || !namespace.options.is_offline && namespace.passwords.iter().any(is_presented)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a connection uses exactly the namespaces whose current password it has presented.
    //! Method: one connection, and three versions of the settings.

    use super::super::namespaces::tests::{namespace, prefix};
    use super::*;

    fn directory(version: u64, passwords: &[u8]) -> NamespaceDirectory {
        let mut settings = VersionedSettings { version, ..VersionedSettings::default() };
        let live = (1..).zip(passwords).map(|(id, hash)| (prefix(id), namespace("name", *hash)));
        settings.namespaces.live.extend(live);
        NamespaceDirectory::new(&settings)
    }

    #[test]
    fn access_follows_the_passwords() {
        let [empty, created, rotated] =
            [directory(1, &[]), directory(2, &[1, 2]), directory(3, &[3, 2])];
        let mut logins = ConnectionLogins::new(false);
        logins.log_in(&empty, PasswordHash([2; 32]), 1);
        assert_eq!(logins.check(&empty, prefix(1)), Err(Refusal::ReservedKey));
        logins.log_in(&empty, PasswordHash([1; 32]), 2);
        assert_eq!(logins.check(&empty, prefix(1)), Err(Refusal::Busy));

        let allowed = |directory| [1, 2].map(|id| logins.check(directory, prefix(id)).is_ok());
        assert_eq!([allowed(&created), allowed(&rotated)], [[true, false], [false, false]]);
        assert!(
            !logins.is_locked_out(&empty, &created) && logins.is_locked_out(&created, &rotated)
        );
        let NamespaceAnswer::List { namespaces, .. } = logins.list(&created, 0) else { panic!() };
        assert_eq!(Vec::from_iter(namespaces.live.into_keys()), [prefix(1)]);
        assert_eq!(ConnectionLogins::new(true).check(&rotated, prefix(2)), Ok(()));
    }
}
