//! Messages for sides of older versions. Such a side closes the link at a message that it does not
//! know, and cannot use an answer that does not decode.

use std::borrow::Cow;

use crate::protocol::message::{
    FEATURE_ACCESS, FEATURE_CLOCK, FEATURE_CREDENTIALS, FEATURE_DISKS, FEATURE_DRAIN,
    FEATURE_EARLY, FEATURE_ELASTIC, FEATURE_HISTORIES, FEATURE_LIFETIMES, FEATURE_LOSSES,
    FEATURE_PATIENCE, FEATURE_POINTS, FEATURE_RESTART, FEATURE_SHORTAGES, FEATURE_SIZES,
    FEATURE_STORED_SETS, FEATURE_TRANSACTIONS, FEATURE_WATCHES, MetaAnswer, MetaRefusal,
    MetaRequest, PeerMessage, ToMeta,
};

/// The features that this build has beyond the oldest version.
pub const FEATURES: u64 = FEATURE_CREDENTIALS
    | FEATURE_DISKS
    | FEATURE_HISTORIES
    | FEATURE_LOSSES
    | FEATURE_SHORTAGES
    | FEATURE_CLOCK
    | FEATURE_STORED_SETS
    | FEATURE_SIZES
    | FEATURE_PATIENCE
    | FEATURE_LIFETIMES
    | FEATURE_DRAIN
    | FEATURE_POINTS
    | FEATURE_EARLY
    | FEATURE_TRANSACTIONS
    | FEATURE_WATCHES
    | FEATURE_ACCESS
    | FEATURE_RESTART
    | FEATURE_ELASTIC;

/// The form of `message` for a metaserver with these features; none if that metaserver neither
/// knows nor needs the message.
#[must_use]
pub fn for_metaserver(features: u64, message: &ToMeta) -> Option<Cow<'_, ToMeta>> {
    match message {
        ToMeta::Stored(_) if features & FEATURE_ACCESS == 0 => None,
        ToMeta::Load(_) if features & FEATURE_ELASTIC == 0 => None,
        ToMeta::Takes { .. } if features & FEATURE_SIZES == 0 => None,
        ToMeta::OldCopies { .. } | ToMeta::Kept { .. } if features & FEATURE_LOSSES == 0 => None,
        ToMeta::EnrollWith { registration, disk, sets }
            if features & FEATURE_STORED_SETS == 0 && features & FEATURE_DISKS != 0 =>
        {
            let logs = sets.iter().filter_map(|it| it.end).collect();
            let registration = registration.clone();
            Some(Cow::Owned(ToMeta::Enroll { registration, disk: *disk, logs }))
        }
        _ if features & FEATURE_DISKS != 0 => Some(Cow::Borrowed(message)),
        ToMeta::Enroll { registration, .. } | ToMeta::EnrollWith { registration, .. } => {
            Some(Cow::Owned(ToMeta::Register(registration.clone())))
        }
        ToMeta::Aged { .. } => None,
        message => Some(Cow::Borrowed(message)),
    }
}

/// Whether a server with these features understands `message`. An older server works without it: a
/// learner that does not report what it holds is copied in full.
#[must_use]
pub fn is_for_peer(features: u64, message: &PeerMessage) -> bool {
    match message {
        PeerMessage::Behind { .. } => features & FEATURE_DISKS != 0,
        PeerMessage::RunHolds { .. } => features & FEATURE_HISTORIES != 0,
        PeerMessage::Clock { .. } => features & FEATURE_CLOCK != 0,
        PeerMessage::History { .. } => features & FEATURE_EARLY != 0,
        PeerMessage::Watched { .. } | PeerMessage::Told { .. } => features & FEATURE_WATCHES != 0,
        PeerMessage::AskPoint { .. } | PeerMessage::Point { .. } => features & FEATURE_POINTS != 0,
        _ => true,
    }
}

/// The form of `request` for a metaserver with these features; none if it has no answer.
#[must_use]
pub fn request_for(features: u64, request: &MetaRequest) -> Option<Cow<'_, MetaRequest>> {
    match request {
        MetaRequest::Credentials if features & FEATURE_CREDENTIALS == 0 => None,
        MetaRequest::Patience if features & FEATURE_PATIENCE == 0 => None,
        MetaRequest::Drain { .. } | MetaRequest::SetCopies { .. }
            if features & FEATURE_DRAIN == 0 =>
        {
            None
        }
        MetaRequest::Elastic(_) if features & FEATURE_ELASTIC == 0 => None,
        MetaRequest::BackedUp { .. } if features & FEATURE_ACCESS == 0 => None,
        MetaRequest::Restart { .. } | MetaRequest::RestartSelf { .. }
            if features & FEATURE_RESTART == 0 =>
        {
            None
        }
        MetaRequest::Lifetimes { .. } if features & FEATURE_LIFETIMES == 0 => None,
        MetaRequest::Fate { .. } | MetaRequest::ChoosePrimary { .. }
            if features & FEATURE_EARLY == 0 =>
        {
            None
        }
        MetaRequest::Losses | MetaRequest::TakeBack { .. } | MetaRequest::AcceptLoss { .. }
            if features & FEATURE_LOSSES == 0 =>
        {
            None
        }
        MetaRequest::Shortages | MetaRequest::Replace { .. } | MetaRequest::Endings
            if features & FEATURE_SHORTAGES == 0 =>
        {
            None
        }
        // An older metaserver also fences members that it hears.
        MetaRequest::FenceAlive { member } if features & FEATURE_DISKS == 0 => {
            Some(Cow::Owned(MetaRequest::Fence { member: *member }))
        }
        request => Some(Cow::Borrowed(request)),
    }
}

/// The form of `answer` for a client with these features.
#[must_use]
pub fn answer_for(features: u64, answer: MetaAnswer) -> MetaAnswer {
    match answer {
        MetaAnswer::Refused(refusal) if features & FEATURE_DISKS == 0 => {
            MetaAnswer::Refused(match refusal {
                // Its text points to the status, which shows the running servers.
                MetaRefusal::Alive(member) => MetaRefusal::UnknownMember(member),
                MetaRefusal::Outdated => MetaRefusal::NotMetaserver,
                refusal => refusal,
            })
        }
        answer => answer,
    }
}
