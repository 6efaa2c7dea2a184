//! Cluster settings: the parts of `cluster.toml` that apply to the whole cluster and can change
//! while it runs (rule 34).
//!
//! The metaserver stores them with a version, and every server keeps a copy
//! (`cache`). A file is only a source of edits (`merge`).

mod cache;
mod caches;
mod elastic;
mod encoding;
mod entries;
mod logins;
mod merge;
mod namespaces;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

pub use cache::SettingsCache;
pub use caches::{CacheRule, CacheRules, EvictionPolicy, EvictionRequest};
pub use elastic::{ElasticSettings, Scaling};
pub use entries::SettingsDiff;
pub use logins::{ConnectionLogins, NamespaceDirectory};
pub use namespaces::{
    ConfigParameters, Namespace, NamespaceChange, NamespaceDeletion, NamespaceError,
    NamespaceOptions, Namespaces, PasswordHash,
};

use super::message::{Access, KeyRules, OnPending, Revocations};
use super::row::FormatVersion;
use super::types::{ClusterId, Key, ServerId};

/// The maximum number of `[[keys]]` entries. Servers compare the key of each write with all of
/// them.
pub const KEY_RULES_MAX: usize = 64;

/// The largest encoding of `VersionedSettings`, which has to fit into one control message.
const BYTES_MAX: usize = 15 << 20;

/// The settings, as a file or the metaserver has them.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
#[serde(from = "encoding::EncodedSettings", into = "encoding::EncodedSettings")]
pub struct ClusterSettings {
    /// The listed servers, each with its zone.
    pub servers: BTreeMap<ServerId, Option<String>>,
    /// The listed clients and administrators, spelled by `Revocations::holder`.
    pub identities: BTreeSet<String>,
    pub access: Access,
    /// `[[keys]]` by prefix, as in `KeyRules`.
    pub keys: BTreeMap<Key, Option<OnPending>>,
    pub caches: CacheRules,
    pub elastic: ElasticSettings,
}

impl ClusterSettings {
    #[must_use]
    pub fn key_rules(&self) -> KeyRules {
        KeyRules(self.keys.clone().into_iter().collect())
    }

    /// A number for the zone of each server that has one.
    #[must_use]
    pub fn zones(&self) -> BTreeMap<ServerId, u16> {
        let names: BTreeSet<&String> = self.servers.values().flatten().collect();
        let numbers: BTreeMap<&String, u16> = names.into_iter().zip(0..=u16::MAX).collect();
        let number = |zone: &Option<String>| numbers.get(zone.as_ref()?).copied();
        self.servers.iter().filter_map(|(&id, zone)| Some((id, number(zone)?))).collect()
    }

    /// A hash that is the same in all versions of Tandem.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        xxh3_64(&postcard::to_vec(self).expect("settings always encode, into memory"))
    }

    /// Sorts each client's prefixes and drops duplicates, so that equal rules compare equal.
    #[must_use]
    pub fn normalized(mut self) -> ClusterSettings {
        for grant in self.access.grants.iter_mut().flat_map(BTreeMap::values_mut) {
            for prefixes in [&mut grant.read, &mut grant.write] {
                prefixes.sort_unstable();
                prefixes.dedup();
            }
        }
        self
    }
}

/// One version of a cluster's settings.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
#[serde(from = "encoding::EncodedVersion", into = "encoding::EncodedVersion")]
pub struct VersionedSettings {
    pub cluster: ClusterId,
    /// Increases with every change. Version 0 is *provisional*: it comes from a file, and the
    /// metaserver does not know yet whether the servers have stored settings.
    pub version: u64,
    pub settings: ClusterSettings,
    pub revocations: Revocations,
    /// Never decreases (rule 35).
    pub format: FormatVersion,
    /// No file changes them (rule 84). They need format 3.
    pub namespaces: Namespaces,
}

impl VersionedSettings {
    /// The same version with other settings. Identities that are no longer listed are locked out
    /// until they are listed again (rule 50).
    #[must_use]
    pub fn with_settings(&self, settings: ClusterSettings) -> VersionedSettings {
        let mut revocations = self.revocations.clone();
        revocations.removed.extend(self.settings.identities.iter().cloned());
        revocations.removed.retain(|it| !settings.identities.contains(it));
        VersionedSettings { settings, revocations, namespaces: self.namespaces.clone(), ..*self }
    }

    /// Adds the parts of `other` that only grow, and so must survive a fork: the revoked
    /// certificates, the format and the namespaces. Returns whether that changed anything.
    pub fn absorb(&mut self, other: &VersionedSettings) -> bool {
        let is_raised = self.format < other.format;
        self.format = self.format.max(other.format);
        let has_namespaces = self.namespaces.merge(&other.namespaces);
        self.revocations.merge(&other.revocations) || is_raised || has_namespaces
    }

    /// `[[cache]]`, and the cache databases of the namespaces.
    #[must_use]
    pub fn cache_rules(&self) -> CacheRules {
        let mut caches = self.settings.caches.clone();
        caches.0.extend(self.namespaces.cache_rules());
        caches
    }

    /// Checks the limits that a valid file satisfies, but that a merge or a request may exceed.
    ///
    /// # Errors
    /// The first limit that is exceeded.
    pub fn validate(&self) -> Result<(), SettingsError> {
        if self.settings.servers.is_empty() {
            return Err(SettingsError::NoServers);
        }
        if self.settings.keys.len() > KEY_RULES_MAX {
            return Err(SettingsError::TooManyKeyRules);
        }
        if self.settings.caches.0.len() > CacheRules::COUNT_MAX {
            return Err(SettingsError::TooManyCaches);
        }
        if !self.settings.caches.is_empty() && self.format < FormatVersion::V3 {
            return Err(SettingsError::CachesNeedFormat3);
        }
        if !postcard::to_vec(self).is_ok_and(|it| it.len() <= BYTES_MAX) {
            return Err(SettingsError::TooLarge);
        }
        Ok(())
    }
}

/// Why a change of the settings is refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SettingsError {
    /// The request was based on another version than this current one.
    Conflict {
        version: u64,
    },
    NoServers,
    TooManyKeyRules,
    TooManyRevocations,
    TooLarge,
    TooManyCaches,
    CachesNeedFormat3,
    Namespace(NamespaceError),
}

impl fmt::Display for SettingsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SettingsError::Conflict { version } => write!(
                f,
                "the cluster settings have changed and are now at version {version}; review them \
                 with `tandem admin config diff` and retry"
            ),
            SettingsError::NoServers => f.write_str("the settings must list at least one server"),
            SettingsError::TooManyKeyRules => {
                write!(f, "the settings would have more than {KEY_RULES_MAX} [[keys]] entries")
            }
            SettingsError::TooManyRevocations => write!(
                f,
                "{} unexpired certificates are revoked, which is the limit; rotate the CA instead",
                Revocations::CERTIFICATES_MAX
            ),
            SettingsError::TooManyCaches => {
                write!(f, "the settings would have more than {} caches", CacheRules::COUNT_MAX)
            }
            SettingsError::CachesNeedFormat3 => {
                f.write_str("[[cache]] needs format 3; run `tandem admin finalize-format`")
            }
            SettingsError::Namespace(error) => error.fmt(f),
            SettingsError::TooLarge => {
                write!(f, "the settings would be larger than {} MiB", BYTES_MAX >> 20)
            }
        }
    }
}

/// The `cluster.toml` of the active metaserver.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct SettingsFile {
    pub origin: SettingsFileOrigin,
    pub settings: ClusterSettings,
    /// The servers that this metaserver starts. That is a setting of its machine.
    pub spawn: BTreeSet<ServerId>,
}

/// Where and when a file was written.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SettingsFileOrigin {
    /// Identifies one metaserver across its restarts.
    pub metaserver: u64,
    /// The modification time, in milliseconds since 1970.
    pub modified_ms: u64,
}
