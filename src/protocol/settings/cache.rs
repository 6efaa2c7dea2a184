//! A server's copy of the cluster settings (rule 34).
//!
//! The server stores the copy in its state directory and reports it on every new control link, so
//! the settings survive the loss or rollback of the metaserver's state. The version of the copy
//! never decreases.

use super::VersionedSettings;
use crate::message::ToMeta;
use crate::types::ClusterId;

/// The newest settings that a server has received.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SettingsCache(Option<Box<VersionedSettings>>);

impl SettingsCache {
    #[must_use]
    pub fn new(stored: Option<VersionedSettings>) -> SettingsCache {
        SettingsCache(stored.map(Box::new))
    }

    #[must_use]
    pub fn get(&self) -> Option<&VersionedSettings> {
        self.0.as_deref()
    }

    /// The first message of worker 0 on a control link, before its registration.
    #[must_use]
    pub fn report(&self) -> ToMeta {
        ToMeta::Settings(self.0.clone())
    }

    /// Returns whether the server must enforce `offered`. `cluster` is the cluster that the server
    /// belongs to, if it has ever registered. Provisional settings are enforced but not kept.
    pub fn accept(&mut self, cluster: Option<ClusterId>, offered: &VersionedSettings) -> bool {
        if cluster.is_some_and(|it| it != offered.cluster) {
            return false;
        }
        let held = self.get().filter(|it| it.cluster == offered.cluster);
        let supersedes_offer = |held: &VersionedSettings| {
            held.format > offered.format || (held.version >= offered.version && held != offered)
        };
        if held.is_some_and(supersedes_offer) {
            return false;
        }
        self.0 = (offered.version > 0).then(|| Box::new(offered.clone()));
        true
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a server refuses older settings, a fork, and another cluster's settings.
    //! Method: offers in a fixed order.

    use super::*;
    use crate::row::FormatVersion;

    #[test]
    fn the_version_never_decreases() {
        let (ours, other) = (ClusterId([1; 16]), ClusterId([2; 16]));
        let at = |cluster, version| VersionedSettings { cluster, version, ..Default::default() };
        let mut fork = at(ours, 2);
        fork.settings.elastic.is_dry = true;
        let mut cache = SettingsCache::default();
        assert!(cache.accept(None, &at(other, 9)), "it belongs to no cluster yet");
        assert!(cache.accept(None, &at(ours, 0)) && cache.get().is_none());
        assert!(cache.accept(Some(ours), &at(ours, 2)) && cache.accept(Some(ours), &at(ours, 2)));
        for refused in [at(ours, 1), at(ours, 0), fork, at(other, 3)] {
            assert!(!cache.accept(Some(ours), &refused), "{refused:?}");
        }
        assert_eq!(cache.get(), Some(&at(ours, 2)));
    }

    #[test]
    fn the_format_never_decreases() {
        let at = |version, format| VersionedSettings { version, format, ..Default::default() };
        let mut cache = SettingsCache::new(Some(at(2, FormatVersion::V2)));
        assert!(!cache.accept(None, &at(3, FormatVersion::V1)));
        assert!(cache.accept(None, &at(4, FormatVersion::V2)));
    }
}
