//! Goal: a client that waits for its command does not undo a later command (rule 19).
//! Method: each long command is polled before and after its opposite, while no copy finishes.

use std::num::NonZeroU16;

use tandem_protocol::message::{ElasticRequest, LongCommand, Membership, ReplicationChange};

use super::balance::move_first;
use super::*;

#[test]
fn a_poll_does_not_restart_a_cancelled_command() {
    let membership = |membership| ClusterRequest::SetMembership { server: ServerId(2), membership };
    let replicas = |copies| ClusterRequest::SetCopies { copies };
    let change = |change| ClusterRequest::SetReplication { change, dry_run: false };
    let floor = |copies| {
        change(ReplicationChange::MinWriteCopies(NonZeroU16::new(copies).expect("it is positive")))
    };
    let primary =
        |server| ClusterRequest::ChoosePrimary { set: KeySet(0), server: ServerId(server) };
    let elastic = ClusterRequest::Elastic;
    for (request, opposite) in [
        (drain(2, true), drain(2, false)),
        (membership(Membership::Forbidden), membership(Membership::Joined)),
        (replicas(3), replicas(2)),
        (change(ReplicationChange::Everywhere), replicas(3)),
        (floor(2), floor(1)),
        (move_first(2, 3), move_first(3, 2)),
        (primary(2), primary(1)),
        (elastic(ElasticRequest::Rebalance), elastic(ElasticRequest::Cancel)),
    ] {
        let mut cluster = MetaHarness::initialized(settings(3, 1, 2));
        cluster.fake(1).stalled_learners.insert(ServerId(3));
        let command = LongCommand::of(&request).expect("it is a long command");
        assert_eq!(command.request(), request);
        let poll = ClusterRequest::Progress(command);
        // A cancelled command can be given again.
        for _ in 0..2 {
            cluster.ask(request.clone());
            let answer = cluster.ask(poll.clone());
            assert!(matches!(answer, ClusterAnswer::Moving { .. }), "{command:?}: {answer:?}");
            cluster.ask(opposite.clone());
            let answers = [cluster.ask(poll.clone()), cluster.ask(poll.clone())];
            let cancelled = ClusterAnswer::Refused(ClusterRefusal::Cancelled);
            assert_eq!(answers, [cancelled.clone(), cancelled], "{command:?}");
        }
    }
}
