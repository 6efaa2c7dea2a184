//! Messages on the control and replication links, for peers that lack a feature.
//!
//! A peer closes the link when it receives a message that it cannot decode. Each message is
//! therefore converted to a form that the peer supports, or is not sent.

use std::borrow::Cow;

use super::released::MetaRefusal;
use super::replies::{downgrade_event, upgrade_events};
use crate::message::{
    ClusterAnswer, ClusterRefusal, ClusterRequest, ElasticRequest, FEATURE_ABANDONED_COPIES,
    FEATURE_ACCESS, FEATURE_ACTIVITY, FEATURE_CLIENT_LIMITS, FEATURE_CLOCK, FEATURE_CLOCK_RELAY,
    FEATURE_COMMANDS, FEATURE_CREDENTIALS, FEATURE_DAMAGED_LOGS, FEATURE_DISKS, FEATURE_DRAIN,
    FEATURE_ELASTIC, FEATURE_FAILOVER_POLL, FEATURE_FAILURE_TIMEOUTS, FEATURE_FORMAT_2,
    FEATURE_FORMAT_3, FEATURE_HISTORIES, FEATURE_IDLE, FEATURE_KEY_RULES,
    FEATURE_LARGE_TRANSACTIONS, FEATURE_LOCATION, FEATURE_LOSSES, FEATURE_MEMBERSHIP,
    FEATURE_OUTCOMES, FEATURE_OVERVIEW, FEATURE_PING, FEATURE_PRIMARY_ONLY_WRITES,
    FEATURE_PROCESS_REPORTS, FEATURE_RAISE, FEATURE_READ_INDEX, FEATURE_REPAIR,
    FEATURE_REPLICATION, FEATURE_RESTART, FEATURE_RESYNC_FLOW, FEATURE_SCRUB, FEATURE_SET_SIZES,
    FEATURE_SETTINGS, FEATURE_SHORTAGES, FEATURE_SIDECARS, FEATURE_SIZES, FEATURE_STORED_SETS,
    FEATURE_TTLS, FEATURE_VOTERS, FEATURE_WATCHES, FormatStatus, MoveCommand, PeerMessage,
    Registration, RegistrationRefusal, SettingsRequest, ToMeta, ToServer,
};
use crate::row::FormatVersion;
use crate::row::Row;
use crate::types::Op;

/// The form of `message` for a metaserver with these features; none if that metaserver neither
/// knows nor needs the message.
#[must_use]
pub fn for_metaserver(features: u64, message: &ToMeta) -> Option<Cow<'_, ToMeta>> {
    match message {
        ToMeta::QuotaUsage(_) if features & FEATURE_ACCESS == 0 => None,
        ToMeta::Clock { .. } if features & FEATURE_CLOCK_RELAY == 0 => None,
        ToMeta::Sealed { .. } | ToMeta::StaleReplicaLossEpoch(_)
            if features & FEATURE_RAISE == 0 =>
        {
            None
        }
        // A rebuild, the only receiver, ignores the commit point.
        &ToMeta::StaleReplicaLossEpoch(seal) if features & FEATURE_COMMANDS == 0 => {
            Some(Cow::Owned(ToMeta::Sealed { seal, committed: Op(0) }))
        }
        ToMeta::Settings(_) if features & FEATURE_SETTINGS == 0 => None,
        ToMeta::Idle { .. } if features & FEATURE_IDLE == 0 => None,
        ToMeta::LostWrite { .. } if features & FEATURE_KEY_RULES == 0 => None,
        ToMeta::Load(_) if features & FEATURE_ELASTIC == 0 => None,
        ToMeta::SetSizes(_) if features & FEATURE_SET_SIZES == 0 => None,
        ToMeta::Transactions(_) if features & FEATURE_FORMAT_2 == 0 => None,
        ToMeta::Location(_) if features & FEATURE_LOCATION == 0 => None,
        ToMeta::Process(_) if features & FEATURE_PROCESS_REPORTS == 0 => None,
        ToMeta::EvictedKeys(_) if features & FEATURE_FORMAT_3 == 0 => None,
        ToMeta::Integrity(_) | ToMeta::RepairImpossible(_) if features & FEATURE_SCRUB == 0 => None,
        ToMeta::Activity(_) if features & FEATURE_ACTIVITY == 0 => None,
        ToMeta::CopyCancelled { .. } if features & FEATURE_ABANDONED_COPIES == 0 => None,
        ToMeta::SizeLimits { .. } if features & FEATURE_SIZES == 0 => None,
        ToMeta::StaleReplicas { .. } | ToMeta::StaleReplicaKept { .. }
            if features & FEATURE_LOSSES == 0 =>
        {
            None
        }
        // This metaserver would pass on the predecessor's roles in all key sets, or in none.
        ToMeta::RegisterAfterLoss { registration, disk, sets, .. }
            if features & FEATURE_DAMAGED_LOGS == 0 =>
        {
            let registration = Registration { inherits: None, ..registration.clone() };
            let older = ToMeta::RegisterWithSets { registration, disk: *disk, sets: sets.clone() };
            Some(Cow::Owned(for_metaserver(features, &older)?.into_owned()))
        }
        ToMeta::RegisterWithSets { registration, disk, sets }
            if features & FEATURE_STORED_SETS == 0 && features & FEATURE_DISKS != 0 =>
        {
            let logs = sets.iter().filter_map(|it| it.end).collect();
            let registration = registration.clone();
            Some(Cow::Owned(ToMeta::RegisterWithDisk { registration, disk: *disk, logs }))
        }
        _ if features & FEATURE_DISKS != 0 => Some(Cow::Borrowed(message)),
        ToMeta::RegisterWithDisk { registration, .. }
        | ToMeta::RegisterWithSets { registration, .. } => {
            Some(Cow::Owned(ToMeta::Register(registration.clone())))
        }
        ToMeta::DiskGeneration { .. } => None,
        message => Some(Cow::Borrowed(message)),
    }
}

/// Returns the form of `message` for a server with these features, or `None` if the server does not
/// support it. Replication works without such messages: for example, a learner that does not report
/// its stale replica gets a full copy. A chunk without expirations has the encoding of format 1.
#[must_use]
#[inline]
pub fn for_peer(features: u64, message: &PeerMessage) -> Option<Cow<'_, PeerMessage>> {
    let needed = match message {
        PeerMessage::Behind { .. } => FEATURE_DISKS,
        PeerMessage::RunHolds { .. } => FEATURE_HISTORIES,
        PeerMessage::ResyncFlow { .. } | PeerMessage::ResyncCancelled { .. } => FEATURE_RESYNC_FLOW,
        PeerMessage::CopyOutcomes { .. }
        | PeerMessage::OutcomesCopied { .. }
        | PeerMessage::ReleaseOutcomes(_) => FEATURE_OUTCOMES,
        PeerMessage::Clock { .. } => FEATURE_CLOCK,
        PeerMessage::Evict { .. } | PeerMessage::Exhausted { .. } => FEATURE_FORMAT_3,
        PeerMessage::Repair { .. } => FEATURE_REPAIR,
        PeerMessage::FreeSpace { .. } => FEATURE_LARGE_TRANSACTIONS,
        PeerMessage::History { .. } => FEATURE_PRIMARY_ONLY_WRITES,
        PeerMessage::Watched { .. }
        | PeerMessage::Backfill { .. }
        | PeerMessage::LegacyBackfill { .. } => FEATURE_WATCHES,
        PeerMessage::ReadIndexRequest { .. } | PeerMessage::ReadIndex { .. } => FEATURE_READ_INDEX,
        PeerMessage::CopyChunk { records, .. } | PeerMessage::CopyChanges { records, .. }
            if records.iter().any(Row::needs_format_2) =>
        {
            FEATURE_FORMAT_2
        }
        _ => 0,
    };
    (features & needed == needed).then(|| match *message {
        PeerMessage::Backfill { set, after, through, ref changes }
            if features & FEATURE_COMMANDS == 0 =>
        {
            let changes = changes.iter().cloned().map(downgrade_event).collect();
            Cow::Owned(PeerMessage::LegacyBackfill { set, after, through, changes })
        }
        PeerMessage::CopyChunk { set, run, ref after, ref through, read_at, ref records }
            if let Some(records) = Row::to_records(records) =>
        {
            let (after, through) = (after.clone(), through.clone());
            Cow::Owned(PeerMessage::LegacyCopyChunk { set, run, after, through, read_at, records })
        }
        PeerMessage::CopyChanges {
            set,
            run,
            after,
            ends,
            ref through,
            read_at,
            ref records,
            ref deleted,
        } if let Some(records) = Row::to_records(records) => {
            let (through, deleted) = (through.clone(), deleted.clone());
            Cow::Owned(PeerMessage::LegacyCopyChanges {
                set,
                run,
                after,
                ends,
                through,
                read_at,
                records,
                deleted,
            })
        }
        _ => Cow::Borrowed(message),
    })
}

/// Converts a received message to its current form. A malformed `LegacyBackfill` stays as it is,
/// and the replica ignores it.
#[must_use]
#[inline]
pub fn upgrade_peer(message: PeerMessage) -> PeerMessage {
    match message {
        PeerMessage::LegacyBackfill { set, after, through, ref changes }
            if let Some(changes) = upgrade_events(changes) =>
        {
            PeerMessage::Backfill { set, after, through, changes }
        }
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

/// Whether a server with these features understands this message of the metaserver.
#[must_use]
pub fn is_for_server(features: u64, message: &ToServer) -> bool {
    match message {
        ToServer::Clock { .. } => features & FEATURE_CLOCK_RELAY != 0,
        ToServer::Settings(_) => features & FEATURE_SETTINGS != 0,
        ToServer::WriteFloor(_) | ToServer::Replicas(_) => features & FEATURE_REPLICATION != 0,
        ToServer::Seal { .. } => features & FEATURE_RAISE != 0,
        ToServer::Voters(_) => features & FEATURE_VOTERS != 0,
        ToServer::Scrub(_) => features & FEATURE_SCRUB != 0,
        // Without the refusal, the server keeps waiting. The metaserver logs the reason.
        ToServer::DropCopy { .. }
        | ToServer::RegistrationRefused(RegistrationRefusal::WorkerCount { .. }) => {
            features & FEATURE_ABANDONED_COPIES != 0
        }
        _ => true,
    }
}

/// The form of `request` for a metaserver with these features; none if it has no answer.
#[must_use]
pub fn request_for(features: u64, request: &ClusterRequest) -> Option<Cow<'_, ClusterRequest>> {
    let as_elastic = |request| {
        let request = request_for(features, &ClusterRequest::Elastic(request))?.into_owned();
        Some(Cow::Owned(request))
    };
    match request {
        ClusterRequest::LostWrites if features & FEATURE_COMMANDS == 0 => {
            as_elastic(ElasticRequest::LostWrites)
        }
        &ClusterRequest::SetMembership { server, membership }
            if features & FEATURE_COMMANDS == 0 =>
        {
            as_elastic(ElasticRequest::Membership(server, membership))
        }
        ClusterRequest::Credentials if features & FEATURE_CREDENTIALS == 0 => None,
        ClusterRequest::RaiseRevisions { .. } if features & FEATURE_RAISE == 0 => None,
        // Every version answers or refuses this request in a few bytes.
        ClusterRequest::Ping if features & FEATURE_PING == 0 => {
            Some(Cow::Owned(ClusterRequest::OwnSpace))
        }
        ClusterRequest::Overview if features & FEATURE_OVERVIEW == 0 => None,
        ClusterRequest::Settings(_) if features & FEATURE_SETTINGS == 0 => None,
        ClusterRequest::Settings(SettingsRequest::Apply { settings, .. })
            if !settings.caches.is_empty() && features & FEATURE_FORMAT_3 == 0 =>
        {
            None
        }
        ClusterRequest::Sidecar(_) if features & FEATURE_SIDECARS == 0 => None,
        ClusterRequest::Scrub(_) if features & FEATURE_SCRUB == 0 => None,
        ClusterRequest::FinalizeFormat if features & FEATURE_FORMAT_2 == 0 => None,
        ClusterRequest::RaiseFormat(_) if features & FEATURE_FORMAT_3 == 0 => None,
        ClusterRequest::SizeLimits if features & FEATURE_CLIENT_LIMITS == 0 => None,
        ClusterRequest::SetReplication { .. } if features & FEATURE_REPLICATION == 0 => None,
        ClusterRequest::Patience if features & FEATURE_FAILURE_TIMEOUTS == 0 => None,
        ClusterRequest::Drain { .. } | ClusterRequest::SetCopies { .. }
            if features & FEATURE_DRAIN == 0 =>
        {
            None
        }
        ClusterRequest::Elastic(_) if features & FEATURE_ELASTIC == 0 => None,
        ClusterRequest::Elastic(ElasticRequest::LostWrites)
            if features & FEATURE_KEY_RULES == 0 =>
        {
            None
        }
        ClusterRequest::Elastic(
            ElasticRequest::Membership(..) | ElasticRequest::Plan(MoveCommand::Membership(..)),
        ) if features & FEATURE_MEMBERSHIP == 0 => None,
        ClusterRequest::BackedUp { .. } if features & FEATURE_ACCESS == 0 => None,
        ClusterRequest::Restart { .. } | ClusterRequest::RestartSelf { .. }
            if features & FEATURE_RESTART == 0 =>
        {
            None
        }
        ClusterRequest::AwaitFailover { .. } if features & FEATURE_FAILOVER_POLL == 0 => None,
        ClusterRequest::Lifetimes { .. } if features & FEATURE_TTLS == 0 => None,
        ClusterRequest::Fate { .. } | ClusterRequest::ChoosePrimary { .. }
            if features & FEATURE_PRIMARY_ONLY_WRITES == 0 =>
        {
            None
        }
        ClusterRequest::Losses
        | ClusterRequest::TakeBack { .. }
        | ClusterRequest::AcceptLoss { .. }
            if features & FEATURE_LOSSES == 0 =>
        {
            None
        }
        ClusterRequest::Shortages | ClusterRequest::Replace { .. } | ClusterRequest::Endings
            if features & FEATURE_SHORTAGES == 0 =>
        {
            None
        }
        // An older metaserver also fences members that still send heartbeats.
        ClusterRequest::FenceAlive { member } if features & FEATURE_DISKS == 0 => {
            Some(Cow::Owned(ClusterRequest::Fence { member: *member }))
        }
        request => Some(Cow::Borrowed(request)),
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
        answer => answer,
    }
}

/// For version 0.1.2, format 2 is the latest, and has no blockers.
fn up_to_format_2(status: FormatStatus) -> FormatStatus {
    match status.version {
        FormatVersion::V1 => status,
        _ => FormatStatus { version: FormatVersion::V2, blockers: Vec::new(), ..status },
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a side without a feature is never sent that feature's messages.
    //! Method: the features of the last released version.

    use super::*;
    use crate::message::{FEATURES, KeySetSeal, ProcessNonce, ProcessReport};
    use crate::types::{
        CopyRunId, Epoch, Expiry, Incarnation, KeySet, LossEpoch, Member, Op, ServerId,
    };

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
    fn activity_goes_only_to_metaservers_that_know_it() {
        let message = ToMeta::Activity(Box::default());
        assert!(for_metaserver(FEATURES & !FEATURE_ACTIVITY, &message).is_none());
        assert!(for_metaserver(FEATURES, &message).is_some());
    }

    #[test]
    fn an_older_metaserver_gets_no_nonce_or_wall_clock() {
        let message = ToMeta::Process(ProcessReport { nonce: ProcessNonce([1; 16]), unix_ms: 1 });
        assert!(for_metaserver(FEATURES & !FEATURE_PROCESS_REPORTS, &message).is_none());
        assert!(for_metaserver(FEATURES, &message).is_some());
    }

    #[test]
    fn messages_about_abandoned_copies_and_workers_go_only_to_sides_that_know_them() {
        let (server, last_run) = (ServerId(1), CopyRunId(1));
        let learner = Member::unregistered(server);
        let cancelled = ToMeta::CopyCancelled { learner, last_run, sets: Vec::new() };
        let refusal = RegistrationRefusal::WorkerCount { other: server, workers: 2 };
        for (features, knows) in [(FEATURES & !FEATURE_ABANDONED_COPIES, false), (FEATURES, true)] {
            assert_eq!(for_metaserver(features, &cancelled).is_some(), knows);
            let drop = ToServer::DropCopy { last_run, sets: Vec::new() };
            for message in [drop, ToServer::RegistrationRefused(refusal)] {
                assert_eq!(is_for_server(features, &message), knows, "{message:?}");
            }
        }
    }

    #[test]
    fn clock_readings_and_seals_go_only_to_sides_that_know_them() {
        let (now, origin) = (Expiry(1), Incarnation(1));
        let seal = KeySetSeal { set: KeySet(0), epoch: Epoch(1), loss_epoch: LossEpoch(16) };
        for (features, knows) in [(FEATURE_CLOCK_RELAY - 1, false), (FEATURES, true)] {
            for message in
                [ToMeta::Clock { now, origin }, ToMeta::Sealed { seal, committed: Op(0) }]
            {
                assert_eq!(for_metaserver(features, &message).is_some(), knows, "{message:?}");
            }
            let clock = ToServer::Clock { now, origin, source: origin };
            for message in [clock, ToServer::Seal { seal, committed: None }] {
                assert_eq!(is_for_server(features, &message), knows, "{message:?}");
            }
            let request = ClusterRequest::RaiseRevisions { floor: seal.loss_epoch };
            assert_eq!(request_for(features, &request).is_some(), knows);
        }
    }
}
