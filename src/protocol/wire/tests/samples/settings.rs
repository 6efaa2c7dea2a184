//! Cluster settings, revocations and the format version.

use super::*;
use crate::message::{
    Access, CertificateId, FormatBlocker, FormatStatus, Grant, OnPending, Overview,
    ReplicationChange, RevokedCertificate, SettingsReport, SettingsRequest, SettingsStatus,
    SizeLimits,
};
use crate::row::FormatVersion;
use crate::settings::{ClusterSettings, SettingsError, VersionedSettings};

pub(super) fn all() -> Vec<(&'static str, Message)> {
    let grant = Grant { write: vec!["app/".into()], requests: Some(5), ..Grant::default() };
    let settings = ClusterSettings {
        caches: Default::default(),
        servers: [(ServerId(1), None), (ServerId(2), Some("a".to_owned()))].into(),
        identities: ["client/app".to_owned()].into(),
        access: Access { grants: Some([("app".to_owned(), grant)].into()) },
        keys: [("cache/".into(), Some(OnPending::Wait))].into(),
        elastic: Default::default(),
    };
    let id = CertificateId([7; 32]);
    let details = RevokedCertificate { holder: Some("client/old".to_owned()), expires: Some(9) };
    let mut current = VersionedSettings { version: 3, settings, ..Default::default() };
    current.revocations.revoke(id, details.clone());
    let status = SettingsStatus { version: 3, file_differences: 1, file_error: Some("why".into()) };
    let report = Box::new(SettingsReport {
        current: current.clone(),
        status,
        unsubscribed: vec![ServerId(2)],
    });
    let request = |it| Message::ClusterRequest(ClusterRequest::Settings(it));
    let apply = SettingsRequest::Apply { expected: 2, settings: current.settings.clone().into() };
    let conflict = ClusterRefusal::Settings(SettingsError::Conflict { version: 3 });
    let blockers = vec![
        FormatBlocker::OlderServer(ServerId(1)),
        FormatBlocker::ServerDown(ServerId(2)),
        FormatBlocker::StandbyMissing(3),
    ];
    let format = FormatStatus { version: FormatVersion::V1, blockers, pending: vec![ServerId(4)] };
    let overview = Box::new(Overview { format: Some(format.clone()), ..Overview::default() });
    let older = HelloRefusal::OlderServer { format: FormatVersion::V2 };
    let sizes = SizeLimits { key_bytes_max: 1, value_bytes_max: 2 };
    let replication =
        |change| Message::ClusterRequest(ClusterRequest::SetReplication { change, dry_run: false });
    let refused = |it| Message::ClusterAnswer(ClusterAnswer::Refused(it));
    let one = std::num::NonZeroU16::MIN;
    vec![
        ("refused.older_server", Message::HelloRefused(older)),
        ("meta_request.finalize_format", Message::ClusterRequest(ClusterRequest::FinalizeFormat)),
        (
            "meta_request.raise_format",
            Message::ClusterRequest(ClusterRequest::RaiseFormat(FormatVersion::V3)),
        ),
        ("meta_answer.format", Message::ClusterAnswer(ClusterAnswer::Format(format))),
        (
            "meta_answer.format_finalized",
            Message::ClusterAnswer(ClusterAnswer::Refused(ClusterRefusal::FormatFinalized)),
        ),
        ("meta_request.size_limits", Message::ClusterRequest(ClusterRequest::SizeLimits)),
        ("meta_answer.size_limits", Message::ClusterAnswer(ClusterAnswer::SizeLimits(sizes))),
        (
            "meta_answer.paged_size_limits",
            Message::ClusterAnswer(ClusterAnswer::PagedSizeLimits {
                rows: sizes,
                paged_bytes_max: 9,
            }),
        ),
        ("meta_request.set_everywhere", replication(ReplicationChange::Everywhere)),
        ("meta_request.set_write_floor", replication(ReplicationChange::MinWriteCopies(one))),
        ("meta_answer.above_replicas", refused(ClusterRefusal::AboveReplicas { replicas: 2 })),
        ("meta_answer.autoscaling", refused(ClusterRefusal::Autoscaling)),
        ("meta_answer.format_not_finalized", refused(ClusterRefusal::FormatNotFinalized)),
        ("to_server.write_floor", Message::ToServer(ToServer::WriteFloor(2))),
        ("to_server.replicas", Message::ToServer(ToServer::Replicas(3))),
        ("overview.format", Message::ClusterAnswer(ClusterAnswer::Overview(overview))),
        ("to_meta.settings", Message::ToMeta(ToMeta::Settings(Some(current.clone().into())))),
        ("to_server.settings", Message::ToServer(ToServer::Settings(current.into()))),
        ("meta_request.settings_show", request(SettingsRequest::Show)),
        ("meta_request.settings_apply", request(apply)),
        ("meta_request.settings_revoke", request(SettingsRequest::Revoke { id, details })),
        ("meta_answer.settings", Message::ClusterAnswer(ClusterAnswer::Settings(report))),
        ("meta_answer.settings_conflict", Message::ClusterAnswer(ClusterAnswer::Refused(conflict))),
    ]
}
