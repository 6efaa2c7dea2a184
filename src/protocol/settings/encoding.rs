//! The stored and transmitted form of `ClusterSettings`.
//!
//! Without caches it is the form of version 0.1.2, whose list of prefixes had only `[[keys]]`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{CacheRule, ClusterSettings, ElasticSettings};
use crate::message::{Access, OnPending};
use crate::types::{Key, ServerId};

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
    Cache(CacheRule),
}

impl From<ClusterSettings> for EncodedSettings {
    fn from(settings: ClusterSettings) -> EncodedSettings {
        let ClusterSettings { servers, identities, access, keys, caches, elastic } = settings;
        let ack = |rule: Option<_>| rule.map_or(PrefixRule::AckEvery, PrefixRule::AckPrimary);
        let keys = keys.into_iter().map(|(prefix, rule)| (prefix, ack(rule)));
        let caches = caches.0.into_iter().map(|(prefix, rule)| (prefix, PrefixRule::Cache(rule)));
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
                PrefixRule::Cache(rule) => settings.caches.0.extend([(prefix, rule)]),
            }
        }
        settings
    }
}
