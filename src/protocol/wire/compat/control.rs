//! Messages on the control and replication links, for peers that lack a feature.
//!
//! A peer closes the link when it receives a message that it cannot decode. Each message is
//! therefore converted to a form that the peer supports, or is not sent.

use std::borrow::Cow;

use super::released::MetaRefusal;
use crate::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, ElasticRequest, FEATURE_CHANNEL_DATABASES,
    FEATURE_DAMAGED_LOGS, FEATURE_DISCOVERY, FEATURE_DISKS, FEATURE_FIELD_TTLS, FEATURE_FORMAT_2,
    FEATURE_FORMAT_3, FEATURE_LARGE_TRANSACTIONS, FEATURE_NAMESPACES, FEATURE_OBSTACLES,
    FEATURE_PROCESS_REPORTS, FEATURE_REPAIR, FEATURE_RESUMABLE_RESYNCS, FEATURE_SCRUB,
    FEATURE_SLOW_DISKS, FormatStatus, PeerMessage, Registration, SidecarRequest, ToMeta,
};
use crate::row::{FormatVersion, Row};

/// The form of `message` for a metaserver with these features; none if that metaserver neither
/// knows nor needs the message.
#[must_use]
pub fn for_metaserver(features: u64, message: &ToMeta) -> Option<Cow<'_, ToMeta>> {
    match message {
        ToMeta::NamespaceSizes(_) if features & FEATURE_NAMESPACES == 0 => None,
        ToMeta::FieldTtlsStored if features & FEATURE_FIELD_TTLS == 0 => None,
        ToMeta::SlowDisk(_) if features & FEATURE_SLOW_DISKS == 0 => None,
        ToMeta::Process(_) if features & FEATURE_PROCESS_REPORTS == 0 => None,
        ToMeta::Integrity(_) | ToMeta::RepairImpossible(_) if features & FEATURE_SCRUB == 0 => None,
        ToMeta::CopyProgress(_)
        | ToMeta::DiskStalled { .. }
        | ToMeta::PeerUnreachable(_)
        | ToMeta::Restoring { .. }
            if features & FEATURE_OBSTACLES == 0 =>
        {
            None
        }
        // This metaserver would pass on the predecessor's roles in all key sets, or in none.
        ToMeta::RegisterAfterLoss { registration, disk, sets, .. }
            if features & FEATURE_DAMAGED_LOGS == 0 =>
        {
            let registration = Registration { inherits: None, ..registration.clone() };
            let older = ToMeta::RegisterWithSets { registration, disk: *disk, sets: sets.clone() };
            Some(Cow::Owned(older))
        }
        message => Some(Cow::Borrowed(message)),
    }
}

/// Whether a server with these features understands `message`. Replication works without the
/// messages that it does not.
#[must_use]
#[inline]
pub fn is_for_peer(features: u64, message: &PeerMessage) -> bool {
    match message {
        PeerMessage::Repair { .. } => features & FEATURE_REPAIR != 0,
        PeerMessage::FreeSpace { .. } => features & FEATURE_LARGE_TRANSACTIONS != 0,
        PeerMessage::ResyncProgress { .. } => features & FEATURE_RESUMABLE_RESYNCS != 0,
        _ => true,
    }
}

/// Converts a received message to its current form. Version 0.2.0 sends a chunk without expirations
/// and collections in its oldest encoding.
#[must_use]
#[inline]
pub fn upgrade_peer(message: PeerMessage) -> PeerMessage {
    match message {
        PeerMessage::LegacyCopyChunk { set, run, after, through, read_at, records } => {
            let records = Row::from_records(records);
            PeerMessage::CopyChunk { set, run, after, through, read_at, records }
        }
        PeerMessage::LegacyCopyChanges {
            set,
            run,
            after,
            ends,
            through,
            read_at,
            records,
            deleted,
        } => {
            let records = Row::from_records(records);
            PeerMessage::CopyChanges { set, run, after, ends, through, read_at, records, deleted }
        }
        message => message,
    }
}

/// Converts a received request to its current form.
#[must_use]
pub fn upgrade_cluster_request(request: ClusterRequest) -> ClusterRequest {
    match request {
        ClusterRequest::Elastic(ElasticRequest::LostWrites) => ClusterRequest::LostWrites,
        ClusterRequest::Elastic(ElasticRequest::Membership(server, membership)) => {
            ClusterRequest::SetMembership { server, membership }
        }
        request => request,
    }
}

/// Whether a metaserver with these features has an answer to `request`.
#[must_use]
pub fn is_known_request(features: u64, request: &ClusterRequest) -> bool {
    match request {
        ClusterRequest::Scrub(_) => features & FEATURE_SCRUB != 0,
        ClusterRequest::MoveReplica { .. } | ClusterRequest::Progress(_) => {
            features & FEATURE_OBSTACLES != 0
        }
        ClusterRequest::Metaservers
        | ClusterRequest::Sidecar(SidecarRequest::Unreachable { .. }) => {
            features & FEATURE_DISCOVERY != 0
        }
        ClusterRequest::Sidecar(SidecarRequest::ChannelDatabase { .. }) => {
            features & FEATURE_CHANNEL_DATABASES != 0
        }
        ClusterRequest::Settings(request) if request.is_after_0_2_0() => {
            features & FEATURE_NAMESPACES != 0
        }
        ClusterRequest::Namespaces(_)
        | ClusterRequest::Sidecar(SidecarRequest::Namespaces { .. }) => {
            features & FEATURE_NAMESPACES != 0
        }
        _ => true,
    }
}

/// The form of `answer` for a client with these features.
#[must_use]
pub fn answer_for(features: u64, answer: ClusterAnswer) -> ClusterAnswer {
    match answer {
        ClusterAnswer::Refused(refusal) if features & FEATURE_DISKS == 0 => {
            ClusterAnswer::Refused(MetaRefusal::from(refusal).into())
        }
        // Not `Older`: version 0.1.1 would then complete its backup without TTLs.
        ClusterAnswer::Refused(ClusterRefusal::FormatFinalized)
            if features & FEATURE_FORMAT_2 == 0 =>
        {
            ClusterAnswer::Refused(ClusterRefusal::Busy)
        }
        ClusterAnswer::Format(status) if features & FEATURE_FORMAT_3 == 0 => {
            ClusterAnswer::Format(up_to_format_2(status))
        }
        ClusterAnswer::PagedSizeLimits { rows, .. } if features & FEATURE_FORMAT_3 == 0 => {
            ClusterAnswer::SizeLimits(rows)
        }
        ClusterAnswer::Overview(mut overview) if features & FEATURE_FORMAT_3 == 0 => {
            overview.format = overview.format.map(up_to_format_2);
            ClusterAnswer::Overview(overview)
        }
        ClusterAnswer::Settings(mut report)
            if features & FEATURE_NAMESPACES == 0 || features & FEATURE_FORMAT_3 == 0 =>
        {
            report.current.namespaces = Default::default();
            if features & FEATURE_FORMAT_3 == 0 {
                report.current.format = report.current.format.min(FormatVersion::V2);
            }
            ClusterAnswer::Settings(report)
        }
        answer => answer,
    }
}

/// For version 0.1.2, format 2 is the latest.
fn up_to_format_2(status: FormatStatus) -> FormatStatus {
    FormatStatus { version: FormatVersion::V2, ..status }
}

#[cfg(test)]
mod tests {
    //! Goal: a side without a feature is never sent that feature's messages.
    //! Method: the features of the last released version.

    use super::*;
    use crate::message::{FEATURES, ProcessNonce, ProcessReport, SettingsReport};
    use crate::settings::VersionedSettings;
    use crate::types::{Epoch, Incarnation, KeySet, ServerId};

    #[test]
    fn a_server_that_lost_writes_inherits_nothing_from_an_older_metaserver() {
        let registration = Registration {
            server: ServerId(1),
            workers: Vec::new(),
            cluster: None,
            highest_epoch: Epoch(1),
            inherits: Some(Incarnation(4)),
            process: 1,
        };
        let (disk, sets, lost) = (crate::message::DiskIdentity::default(), vec![], vec![KeySet(0)]);
        let message = ToMeta::RegisterAfterLoss { registration, disk, sets, lost };
        assert_eq!(for_metaserver(FEATURES, &message).as_deref(), Some(&message));
        assert!(matches!(
            for_metaserver(FEATURES & !FEATURE_DAMAGED_LOGS, &message).as_deref(),
            Some(ToMeta::RegisterWithSets { registration, .. }) if registration.inherits.is_none()
        ));
    }

    #[test]
    fn a_client_without_format_3_gets_settings_that_it_can_decode() {
        let answer = |format| {
            let current = VersionedSettings {
                cluster: Default::default(),
                version: 1,
                settings: Default::default(),
                revocations: Default::default(),
                namespaces: Default::default(),
                format,
            };
            let report =
                SettingsReport { current, status: Default::default(), unsubscribed: Vec::new() };
            ClusterAnswer::Settings(Box::new(report))
        };
        let latest = answer(FormatVersion::V3);
        assert_eq!(answer_for(FEATURES, latest.clone()), latest);
        assert_eq!(answer_for(FEATURE_FORMAT_3 - 1, latest), answer(FormatVersion::V2));
    }

    #[test]
    fn an_older_metaserver_gets_no_progress_report_or_move() {
        let older = FEATURES & !FEATURE_OBSTACLES;
        assert!(for_metaserver(older, &ToMeta::CopyProgress(Vec::new())).is_none());
        let stalled = ToMeta::DiskStalled { set: KeySet(0), epoch: crate::types::Epoch(1) };
        assert!(for_metaserver(older, &stalled).is_none());
        let peer = crate::types::Member::unregistered(ServerId(1));
        assert!(for_metaserver(older, &ToMeta::PeerUnreachable(peer)).is_none());
        let wanted =
            crate::message::ReplicaMove { set: KeySet(0), from: ServerId(1), to: ServerId(2) };
        let request = ClusterRequest::MoveReplica { wanted, dry_run: false };
        assert!(is_known_request(FEATURES, &request) && !is_known_request(older, &request));
    }

    #[test]
    fn an_older_metaserver_gets_no_nonce_or_wall_clock() {
        let message = ToMeta::Process(ProcessReport { nonce: ProcessNonce([1; 16]), unix_ms: 1 });
        assert!(for_metaserver(FEATURES & !FEATURE_PROCESS_REPORTS, &message).is_none());
        assert!(for_metaserver(FEATURES, &message).is_some());
    }
}
