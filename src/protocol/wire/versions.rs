//! Messages for sides of older versions. Such a side closes the link at a message that it does not
//! know, and cannot use an answer that does not decode.

use std::borrow::Cow;

use crate::message::{
    Action, ClusterAnswer, ClusterRequest, ElasticRequest, FEATURE_ACCESS, FEATURE_CLOCK,
    FEATURE_CLOCK_RELAY, FEATURE_CREDENTIALS, FEATURE_DISKS, FEATURE_DRAIN, FEATURE_EARLY,
    FEATURE_ELASTIC, FEATURE_FAILOVER_POLL, FEATURE_HISTORIES, FEATURE_IDLE, FEATURE_KEYS,
    FEATURE_LIFETIMES, FEATURE_LOSSES, FEATURE_MEMBERSHIP, FEATURE_OVERVIEW, FEATURE_PATIENCE,
    FEATURE_POINTS, FEATURE_RAISE, FEATURE_RESTART, FEATURE_SET_SIZES, FEATURE_SETTINGS,
    FEATURE_SHORTAGES, FEATURE_SIZES, FEATURE_STORED_SETS, FEATURE_STRICT_UPDATES,
    FEATURE_TRANSACTIONS, FEATURE_WATCHES, MetaRefusal, MoveCommand, Only, Operation, PeerMessage,
    Request, ToMeta, ToServer, Update, transaction_of, transaction_operation,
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
    | FEATURE_OVERVIEW
    | FEATURE_PATIENCE
    | FEATURE_LIFETIMES
    | FEATURE_DRAIN
    | FEATURE_POINTS
    | FEATURE_EARLY
    | FEATURE_TRANSACTIONS
    | FEATURE_WATCHES
    | FEATURE_ACCESS
    | FEATURE_RESTART
    | FEATURE_ELASTIC
    | FEATURE_FAILOVER_POLL
    | FEATURE_IDLE
    | FEATURE_KEYS
    | FEATURE_MEMBERSHIP
    | FEATURE_CLOCK_RELAY
    | FEATURE_RAISE
    | FEATURE_SETTINGS
    | FEATURE_SET_SIZES
    | FEATURE_STRICT_UPDATES;

/// The form of a client's request for a server with these features. The request keeps its origin,
/// so it is applied once even if its attempts go to servers of different versions.
#[must_use]
pub fn update_for(features: u64, request: &Request) -> Cow<'_, Request> {
    if features & FEATURE_STRICT_UPDATES != 0 {
        return Cow::Borrowed(request);
    }
    let weaken = |update: &mut Update| {
        if let Only::AbsentSince(_) = update.only {
            update.only = Only::Absent;
        }
    };
    let with = |operation| Request { operation, ..request.clone() };
    if let Some(mut updates) = transaction_of(request) {
        updates.iter_mut().for_each(|it| weaken(&mut it.update));
        return Cow::Owned(with(transaction_operation(updates)));
    }
    let (Some(mut update), Operation::Cas { key, value: Some(operand), .. }) =
        (Update::of(request), &request.operation)
    else {
        return Cow::Borrowed(request);
    };
    weaken(&mut update);
    Cow::Owned(match update {
        Update { only: Only::Always, action: Action::Increment(by) } => {
            Request { expiry_ms: None, ..with(Operation::Incr { key: key.clone(), by }) }
        }
        update => with(update.operation(key.clone(), operand.clone())),
    })
}

/// The form of `message` for a metaserver with these features; none if that metaserver neither
/// knows nor needs the message.
#[must_use]
pub fn for_metaserver(features: u64, message: &ToMeta) -> Option<Cow<'_, ToMeta>> {
    match message {
        ToMeta::Stored(_) if features & FEATURE_ACCESS == 0 => None,
        ToMeta::Clock { .. } if features & FEATURE_CLOCK_RELAY == 0 => None,
        ToMeta::Sealed { .. } if features & FEATURE_RAISE == 0 => None,
        ToMeta::Settings(_) if features & FEATURE_SETTINGS == 0 => None,
        ToMeta::Idle { .. } if features & FEATURE_IDLE == 0 => None,
        ToMeta::LostWrite { .. } if features & FEATURE_KEYS == 0 => None,
        ToMeta::Load(_) if features & FEATURE_ELASTIC == 0 => None,
        ToMeta::SetSizes(_) if features & FEATURE_SET_SIZES == 0 => None,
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

/// Whether a server with these features understands this message of the metaserver.
#[must_use]
pub fn is_for_server(features: u64, message: &ToServer) -> bool {
    match message {
        ToServer::Clock { .. } => features & FEATURE_CLOCK_RELAY != 0,
        ToServer::Settings(_) => features & FEATURE_SETTINGS != 0,
        ToServer::Seal { .. } => features & FEATURE_RAISE != 0,
        _ => true,
    }
}

/// The form of `request` for a metaserver with these features; none if it has no answer.
#[must_use]
pub fn request_for(features: u64, request: &ClusterRequest) -> Option<Cow<'_, ClusterRequest>> {
    match request {
        ClusterRequest::Credentials if features & FEATURE_CREDENTIALS == 0 => None,
        ClusterRequest::RaiseRevisions { .. } if features & FEATURE_RAISE == 0 => None,
        ClusterRequest::Overview if features & FEATURE_OVERVIEW == 0 => None,
        ClusterRequest::Settings(_) if features & FEATURE_SETTINGS == 0 => None,
        ClusterRequest::Patience if features & FEATURE_PATIENCE == 0 => None,
        ClusterRequest::Drain { .. } | ClusterRequest::SetCopies { .. }
            if features & FEATURE_DRAIN == 0 =>
        {
            None
        }
        ClusterRequest::Elastic(_) if features & FEATURE_ELASTIC == 0 => None,
        ClusterRequest::Elastic(ElasticRequest::LostWrites) if features & FEATURE_KEYS == 0 => None,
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
        ClusterRequest::Lifetimes { .. } if features & FEATURE_LIFETIMES == 0 => None,
        ClusterRequest::Fate { .. } | ClusterRequest::ChoosePrimary { .. }
            if features & FEATURE_EARLY == 0 =>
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
        // An older metaserver also fences members that it hears.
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
        answer => answer,
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a side without a feature is never sent that feature's messages.
    //! Method: the features of the last released version.

    use super::*;
    use crate::message::Seal;
    use crate::types::{Epoch, Expiry, Incarnation, KeySet, LossEpoch, Op};

    #[test]
    fn an_older_server_gets_the_nearest_update_that_it_knows() {
        use crate::message::{KeyUpdate, TRANSACTION, UPDATE};
        let (key, older) = (bytes::Bytes::from("k"), FEATURES & !FEATURE_STRICT_UPDATES);
        let marked = |operation, mark| Request { expiry_ms: mark, ..Request::read(operation) };
        let increment = Update { only: Only::Always, action: Action::Increment(2) };
        let increment = marked(increment.operation(key.clone(), "".into()), Some(UPDATE));
        assert_eq!(*update_for(FEATURES, &increment), increment);
        let plain = marked(Operation::Incr { key: key.clone(), by: 2 }, None);
        assert_eq!(*update_for(older, &increment), plain);
        let check = |only| {
            let updates = vec![KeyUpdate::check(key.clone(), only)];
            marked(transaction_operation(updates), Some(TRANSACTION))
        };
        let strict = check(Only::AbsentSince(Default::default()));
        assert_eq!(*update_for(older, &strict), check(Only::Absent));
    }

    #[test]
    fn clock_readings_and_seals_go_only_to_sides_that_know_them() {
        let (now, origin) = (Expiry(1), Incarnation(1));
        let seal = Seal { set: KeySet(0), epoch: Epoch(1), loss_epoch: LossEpoch(16) };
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
