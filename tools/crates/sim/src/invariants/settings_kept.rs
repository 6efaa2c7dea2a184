//! No change of the cluster settings is undone (rule 34).
//!
//! The simulated operator adds each entry once, under a new name, and may remove it later. So an
//! entry that returns, or one that disappears without having been removed, is a violation.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::settings::{Namespace, VersionedSettings};

pub const NAME: &str = "settings-kept";

/// Checks each version that becomes durable against the earlier ones.
#[derive(Clone, Debug, Default)]
pub struct SettingsKept {
    /// The operator's entries in each version.
    history: BTreeMap<u64, BTreeSet<String>>,
    /// Entries that the operator has tried to remove.
    removals: BTreeSet<String>,
    /// The start of the entries of each namespace that the operator has tried to delete.
    deletions: BTreeSet<String>,
}

/// Each password of a namespace is an entry, and a live namespace has at least one.
pub fn entries_of(prefix: NamespacePrefix, namespace: &Namespace) -> impl Iterator<Item = String> {
    let start = start_of_entries(prefix);
    namespace.passwords.iter().map(move |it| format!("{start}{}", it.0.escape_ascii()))
}

fn start_of_entries(prefix: NamespacePrefix) -> String {
    format!("namespace {} with ", prefix.id())
}

impl SettingsKept {
    pub fn expect_removal(&mut self, entry: String) {
        self.removals.insert(entry);
    }

    /// It also removes the passwords of an update that is still on its way.
    pub fn expect_deletion(&mut self, prefix: NamespacePrefix) {
        self.deletions.insert(start_of_entries(prefix));
    }

    /// A deletion explains the loss of a password only if it has left none.
    fn may_disappear(&self, entry: &str, remaining: &BTreeSet<String>) -> bool {
        let is_deleted = |start: &String| {
            entry.starts_with(start) && !remaining.iter().any(|it| it.starts_with(start))
        };
        self.removals.contains(entry) || self.deletions.iter().any(is_deleted)
    }

    /// The highest durable version.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.history.last_key_value().map_or(0, |(version, _)| *version)
    }

    /// The versions after `version` were lost with the metaserver's state.
    pub fn truncate(&mut self, version: u64) {
        self.history.split_off(&(version + 1));
    }

    /// # Errors
    /// `written` undoes a change.
    pub fn on_written(&mut self, written: &VersionedSettings) -> Result<(), String> {
        let version = written.version;
        if version <= self.version() {
            return Ok(());
        }
        let revoked = written.revocations.certificates.keys().map(ToString::to_string);
        let namespaces = written.namespaces.live.iter().flat_map(|(at, it)| entries_of(*at, it));
        let entries: BTreeSet<_> =
            revoked.chain(written.settings.identities.clone()).chain(namespaces).collect();
        let last = self.history.values().next_back().cloned().unwrap_or_default();
        if let Some(lost) = last.difference(&entries).find(|it| !self.may_disappear(it, &entries)) {
            return Err(format!("version {version} lacks {lost}, which was never removed"));
        }
        let was_removed = |entry: &&String| self.history.values().any(|it| it.contains(*entry));
        if let Some(back) = entries.difference(&last).find(was_removed) {
            return Err(format!("version {version} restores {back}, which was removed"));
        }
        self.history.insert(version, entries);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a lost entry and a restored entry are found. Method: versions by hand.

    use tandem_protocol::keyspace::NamespaceId;

    use super::*;

    fn write(check: &mut SettingsKept, version: u64, names: &[&str]) -> Result<(), String> {
        let mut written = VersionedSettings { version, ..VersionedSettings::default() };
        written.settings.identities = names.iter().map(ToString::to_string).collect();
        check.on_written(&written)
    }

    #[test]
    fn an_undone_change_is_found() {
        let mut check = SettingsKept::default();
        assert_eq!(write(&mut check, 1, &["a", "b"]), Ok(()));
        assert!(write(&mut check, 2, &["a"]).is_err_and(|it| it.contains("lacks b")));
        check.expect_removal("b".to_owned());
        assert_eq!(write(&mut check, 2, &["a"]), Ok(()));
        assert!(write(&mut check, 3, &["a", "b"]).is_err_and(|it| it.contains("restores b")));
    }

    #[test]
    fn a_deletion_explains_only_the_loss_of_its_whole_namespace() {
        let [deleted, other] = [1, 2].map(|id| NamespacePrefix::new(NamespaceId([id; 6]), None));
        let password = |prefix, name| format!("{}{name}", start_of_entries(prefix));
        let (old, new, kept) =
            (password(deleted, "a"), password(deleted, "b"), password(other, "c"));
        let mut check = SettingsKept::default();
        check.expect_deletion(deleted);
        assert_eq!(write(&mut check, 1, &[&old, &new, &kept]), Ok(()));
        assert!(write(&mut check, 2, &[&old, &kept]).is_err_and(|it| it.contains(&new)));
        assert!(write(&mut check, 2, &[]).is_err_and(|it| it.contains(&kept)));
        assert_eq!(write(&mut check, 2, &[&kept]), Ok(()));
    }
}
