//! The messages about namespaces (rule 84). All require `FEATURE_NAMESPACES`.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::keyspace::NamespacePrefix;
use crate::settings::{ConfigParameters, Namespace, NamespaceOptions, Namespaces, PasswordHash};
use crate::types::{Epoch, KeySet};

/// The password of a namespace, as an application sends it.
#[derive(Clone, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct NamespacePassword(Bytes);

/// Any server answers these requests, so that applications can connect without a metaserver.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum NamespaceRequest {
    /// Lets this connection use the namespace with this password. The client has found the password
    /// in this `version` of the settings, or 0 if it does not know one.
    LogIn { password: NamespacePassword, version: u64 },
    /// The namespaces that this connection may use, if the settings are newer than this version.
    List { known_version: u64 },
    /// `CONFIG SET` in a namespace that this connection may use. Only the metaserver accepts it.
    Configure { prefix: NamespacePrefix, parameters: ConfigParameters },
}

/// Each has the version of the responding process's settings.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum NamespaceAnswer {
    Login {
        version: u64,
        hash: PasswordHash,
        found: Option<(NamespacePrefix, Namespace)>,
    },
    /// `hidden` counts the namespaces that the connection may not use.
    List {
        version: u64,
        namespaces: Namespaces,
        hidden: u32,
    },
    Unchanged {
        version: u64,
    },
    Configured {
        version: u64,
        parameters: ConfigParameters,
    },
}

/// The bytes of a namespace's keys and values, not counting replication.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct NamespaceSize {
    pub bytes: u64,
    /// The part that is in cache databases.
    pub cache_bytes: u64,
    pub removed: RemovedKeys,
}

/// What one worker knows about the namespaces.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct NamespaceReport {
    /// Those that the worker leads, and has counted.
    pub key_sets: Vec<KeySetSizes>,
    pub removed: Vec<(NamespacePrefix, RemovedKeys)>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct KeySetSizes {
    pub set: KeySet,
    /// The report of a deposed primary must not count in addition.
    pub epoch: Epoch,
    pub sizes: Vec<(NamespacePrefix, NamespaceSize)>,
}

/// The writes that a namespace at its size refuses.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum NamespaceFullness {
    /// Those that add data, unless they take elements from a queue (rule 16).
    Full,
    /// All that add data, because the reserve for consumers is used up too.
    Exhausted,
}

/// The keys that the running servers have deleted by themselves.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct RemovedKeys {
    pub expired: u64,
    pub evicted: u64,
}

/// What the applications of a namespace do, at one sidecar or at all.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct NamespaceActivity {
    pub connections: u64,
    pub commands_per_second: u64,
    pub errors_per_minute: u64,
    pub slow_commands_per_minute: u64,
}

/// A namespace in `status`.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct NamespaceStatus {
    pub name: String,
    /// `None` if it is sharded.
    pub key_set: Option<KeySet>,
    pub options: NamespaceOptions,
    pub size: NamespaceSize,
    pub activity: NamespaceActivity,
}

impl NamespacePassword {
    /// Every password starts with this. A sidecar therefore never takes a wrong password of a
    /// namespace for that of a user who needs none.
    pub const PREFIX: &str = "tandem_";
    pub const BYTES_MAX: usize = 512;
    /// How many must follow the prefix. With letters and digits, that is 128 bits.
    pub const RANDOM_CHARACTERS_MIN: usize = 22;

    /// Returns `None` if no namespace can have this password.
    #[must_use]
    pub fn new(text: &[u8]) -> Option<NamespacePassword> {
        let is_valid = text.starts_with(NamespacePassword::PREFIX.as_bytes())
            && text.len() <= NamespacePassword::BYTES_MAX;
        is_valid.then(|| NamespacePassword(Bytes::copy_from_slice(text)))
    }

    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for NamespacePassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("NamespacePassword").finish_non_exhaustive()
    }
}

impl NamespaceAnswer {
    #[must_use]
    pub fn version(&self) -> u64 {
        let (NamespaceAnswer::Login { version, .. }
        | NamespaceAnswer::List { version, .. }
        | NamespaceAnswer::Unchanged { version }
        | NamespaceAnswer::Configured { version, .. }) = self;
        *version
    }
}

impl NamespaceSize {
    #[must_use]
    pub fn plus(self, other: NamespaceSize) -> NamespaceSize {
        self.combine(other, u64::saturating_add)
    }

    #[must_use]
    pub fn minus(self, other: NamespaceSize) -> NamespaceSize {
        self.combine(other, u64::saturating_sub)
    }

    fn combine(self, other: NamespaceSize, operator: fn(u64, u64) -> u64) -> NamespaceSize {
        NamespaceSize {
            bytes: operator(self.bytes, other.bytes),
            cache_bytes: operator(self.cache_bytes, other.cache_bytes),
            removed: RemovedKeys {
                expired: operator(self.removed.expired, other.removed.expired),
                evicted: operator(self.removed.evicted, other.removed.evicted),
            },
        }
    }

    /// The bytes that the cache databases must evict.
    #[must_use]
    pub fn excess(self, options: &NamespaceOptions) -> u64 {
        options.bytes_max.map_or(0, |max| self.bytes.saturating_sub(max).min(self.cache_bytes))
    }

    /// Whether eviction cannot keep a namespace with these options below its size.
    #[must_use]
    pub fn fills(self, options: &NamespaceOptions) -> bool {
        options.bytes_max.is_some_and(|max| self.kept_bytes() >= max)
    }

    /// The bytes that are never evicted.
    #[must_use]
    pub fn kept_bytes(self) -> u64 {
        self.bytes.saturating_sub(self.cache_bytes)
    }
}

impl NamespaceActivity {
    #[must_use]
    pub fn plus(self, other: NamespaceActivity) -> NamespaceActivity {
        let sum = |field: fn(NamespaceActivity) -> u64| field(self).saturating_add(field(other));
        NamespaceActivity {
            connections: sum(|it| it.connections),
            commands_per_second: sum(|it| it.commands_per_second),
            errors_per_minute: sum(|it| it.errors_per_minute),
            slow_commands_per_minute: sum(|it| it.slow_commands_per_minute),
        }
    }
}
