//! Administrators' requests about the cluster settings (rule 34).

use serde::{Deserialize, Serialize};

use super::{CertificateId, RevokedCertificate};
use crate::settings::{ClusterSettings, NamespaceChange, VersionedSettings};
use crate::types::ServerId;

/// Each request is idempotent, and is answered with `ClusterAnswer::Settings` once its change is
/// durable. It is refused as `Busy` while a new metaserver collects the servers' versions.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum SettingsRequest {
    Show,
    /// Replaces the settings, if they are still at version `expected`.
    Apply {
        expected: u64,
        settings: Box<ClusterSettings>,
    },
    /// Revokes a certificate (rule 50).
    Revoke {
        id: CertificateId,
        details: RevokedCertificate,
    },
    /// Creates, changes or deletes a namespace (rule 84). Requires `FEATURE_NAMESPACES`.
    Namespace(NamespaceChange),
}

impl SettingsRequest {
    /// Whether version 0.2.0 could decode neither the request nor the settings after it.
    #[must_use]
    #[doc(hidden)]
    pub fn is_after_0_2_0(&self) -> bool {
        match self {
            SettingsRequest::Apply { settings, .. } => settings.caches.have_policies(),
            request => matches!(request, SettingsRequest::Namespace(_)),
        }
    }
}

/// The current settings.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SettingsReport {
    pub current: VersionedSettings,
    pub status: SettingsStatus,
    /// Live servers that are not sent new versions, because they are unreachable or run an older
    /// binary.
    pub unsubscribed: Vec<ServerId>,
}

/// The summary of the settings in `status`. Every client can read it.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct SettingsStatus {
    pub version: u64,
    /// The number of entries in which the active metaserver's file differs from the settings.
    pub file_differences: u64,
    /// Why that file is not being applied.
    pub file_error: Option<String>,
}
