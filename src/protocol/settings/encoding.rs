//! The stored and transmitted form of the settings.
//!
//! Without caches it is the form of version 0.1.2, whose list of prefixes had only `[[keys]]`.
//! Without namespaces, version 0.2.0 can read it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    CacheRule, ClusterSettings, ElasticSettings, EvictionPolicy, Namespaces, VersionedSettings,
};
use crate::message::{Access, OnPending, Revocations};
use crate::row::FormatVersion;
use crate::types::{ClusterId, Key, ServerId};

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedSettings {
    servers: BTreeMap<ServerId, Option<String>>,
    identities: BTreeSet<String>,
    access: Access,
    prefixes: Vec<(Key, PrefixRule)>,
    elastic: ElasticSettings,
}

/// Append-only.
#[derive(Serialize, Deserialize)]
enum PrefixRule {
    AckEvery,
    AckPrimary(OnPending),
    /// Needs format 3.
    Cache {
        bytes_max: Option<u64>,
        except: Vec<Key>,
    },
    /// Only for a policy other than the default, because version 0.2.0 cannot decode it.
    CacheWithPolicy {
        bytes_max: Option<u64>,
        except: Vec<Key>,
        policy: EvictionPolicy,
    },
}

#[derive(Serialize, Deserialize)]
pub(super) struct EncodedVersion {
    cluster: ClusterId,
    version: u64,
    settings: ClusterSettings,
    revocations: Revocations,
    format: EncodedFormat,
}

/// Append-only. A version that does not know namespaces cannot decode the last variant, and so does
/// not open data that it would misread.
#[derive(Serialize, Deserialize)]
enum EncodedFormat {
    V1,
    V2,
    V3,
    V3WithNamespaces(Namespaces),
}

impl From<VersionedSettings> for EncodedVersion {
    fn from(current: VersionedSettings) -> EncodedVersion {
        let VersionedSettings { cluster, version, settings, revocations, format, namespaces } =
            current;
        let format = match format {
            FormatVersion::V1 => EncodedFormat::V1,
            FormatVersion::V2 => EncodedFormat::V2,
            FormatVersion::V3 if !namespaces.exclude_0_2_0() => EncodedFormat::V3,
            FormatVersion::V3 => EncodedFormat::V3WithNamespaces(namespaces),
        };
        EncodedVersion { cluster, version, settings, revocations, format }
    }
}

impl From<EncodedVersion> for VersionedSettings {
    fn from(encoded: EncodedVersion) -> VersionedSettings {
        let EncodedVersion { cluster, version, settings, revocations, format } = encoded;
        let (format, namespaces) = match format {
            EncodedFormat::V1 => (FormatVersion::V1, Namespaces::default()),
            EncodedFormat::V2 => (FormatVersion::V2, Namespaces::default()),
            EncodedFormat::V3 => (FormatVersion::V3, Namespaces::default()),
            EncodedFormat::V3WithNamespaces(namespaces) => (FormatVersion::V3, namespaces),
        };
        VersionedSettings { cluster, version, settings, revocations, format, namespaces }
    }
}

impl From<ClusterSettings> for EncodedSettings {
    fn from(settings: ClusterSettings) -> EncodedSettings {
        let ClusterSettings { servers, identities, access, keys, caches, elastic } = settings;
        let ack = |rule: Option<_>| rule.map_or(PrefixRule::AckEvery, PrefixRule::AckPrimary);
        let keys = keys.into_iter().map(|(prefix, rule)| (prefix, ack(rule)));
        let cache = |CacheRule { bytes_max, except, policy }| match policy {
            EvictionPolicy::AllKeysLru => PrefixRule::Cache { bytes_max, except },
            policy => PrefixRule::CacheWithPolicy { bytes_max, except, policy },
        };
        let caches = caches.0.into_iter().map(|(prefix, rule)| (prefix, cache(rule)));
        let prefixes = keys.chain(caches).collect();
        EncodedSettings { servers, identities, access, prefixes, elastic }
    }
}

impl From<EncodedSettings> for ClusterSettings {
    fn from(encoded: EncodedSettings) -> ClusterSettings {
        let EncodedSettings { servers, identities, access, prefixes, elastic } = encoded;
        let mut settings =
            ClusterSettings { servers, identities, access, elastic, ..ClusterSettings::default() };
        for (prefix, rule) in prefixes {
            match rule {
                PrefixRule::AckEvery => settings.keys.extend([(prefix, None)]),
                PrefixRule::AckPrimary(rule) => settings.keys.extend([(prefix, Some(rule))]),
                PrefixRule::Cache { bytes_max, except } => {
                    let policy = EvictionPolicy::default();
                    settings.caches.0.insert(prefix, CacheRule { bytes_max, except, policy });
                }
                PrefixRule::CacheWithPolicy { bytes_max, except, policy } => {
                    settings.caches.0.insert(prefix, CacheRule { bytes_max, except, policy });
                }
            }
        }
        settings
    }
}
