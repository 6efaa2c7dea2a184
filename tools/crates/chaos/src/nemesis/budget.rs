//! The fault budget: decides when a server's data may be destroyed.
//!
//! The guarantees hold only from full redundancy on, so a kill that destroys a server's replicas is
//! allowed only if each of the victim's key sets has another replica at that time. The status alone
//! does not show this: while a link is cut or a process is paused, the metaserver may be about to
//! remove a replica. The surviving replicas must therefore be stable: their processes are running,
//! and their links to the metaserver and to every other member of the key set, including the
//! victim, have worked for `QUIET`.
//!
//! Faults after the kill destroy nothing and are always allowed: partitions, packet loss and pauses
//! lose no replica, and neither does a kill that keeps the disk. A sole metaserver always keeps its
//! disk, and one of three loses it only while all three vote.

use tandem_local::status;
use tandem_protocol::records::RecoveryStep;
use tandem_protocol::status::{ServerState, Status};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Configuration, ServerId};

use crate::nodes::Node;
use crate::timeline::FaultRecord;

/// After this time a fault has no pending effects. It covers several failure reports and metaserver
/// probes, and a reconnect.
const QUIET: Span = Span::from_millis(1_500);

/// Checks that every key set is available and fully replicated, and that every server is up.
///
/// # Errors
/// A description of the unmet condition.
pub fn is_healthy(status: &Status) -> Result<(), String> {
    let lacking = status.sets.iter().filter(|it| !(it.open && it.redundant)).count();
    let in_progress = status.recoveries.iter().filter(|it| it.step != RecoveryStep::Done).count();
    let absent: Vec<String> = status
        .servers
        .iter()
        .filter(|it| it.state != ServerState::Up)
        .map(|it| format!("server {} {:?}", it.id.0, it.state))
        .collect();
    if status::is_healthy(status) && in_progress == 0 && absent.is_empty() {
        return Ok(());
    }
    Err(format!(
        "{lacking} key sets are under-replicated, {in_progress} recoveries in progress, absent: \
         {absent:?}"
    ))
}

/// Checks that all of `victims` may be killed now. `status` must be current.
///
/// # Errors
/// The reason why a key set has no stable surviving replica.
pub fn may_kill(
    victims: &[u8],
    status: &Status,
    faults: &[FaultRecord],
    now: Time,
) -> Result<(), String> {
    is_healthy(status)?;
    let dies = |it: ServerId| victims.iter().any(|&victim| u16::from(victim) == it.0);
    for set in &status.sets {
        let Some(configuration) = &set.configuration else {
            return Err(format!("key set {} has no replicas", set.set));
        };
        if !configuration.members().any(|it| dies(it.server)) {
            continue;
        }
        let others = configuration.members().map(|it| it.server).filter(|&it| !dies(it));
        let mut reason = "no other server has a replica".to_owned();
        let mut stable = false;
        for other in others {
            match is_stable(Node::server(other), configuration, faults, now) {
                Ok(()) => stable = true,
                Err(text) => reason = text,
            }
        }
        if !stable {
            return Err(format!("key set {}: {reason}", set.set));
        }
    }
    Ok(())
}

/// Checks that no fault can be about to remove `survivor` from `configuration`.
fn is_stable(
    survivor: Node,
    configuration: &Configuration,
    faults: &[FaultRecord],
    now: Time,
) -> Result<(), String> {
    let members = configuration.members().map(|it| Node::server(it.server));
    let peers: Vec<Node> = members.chain([Node::Meta]).filter(|&it| it != survivor).collect();
    for fault in faults.iter().filter(|it| it.was_active(now, QUIET)) {
        let stopped = fault.nodes.contains(&survivor) || fault.nodes.contains(&Node::Meta);
        let cut = fault.edges.iter().any(|edge| {
            (edge.from == survivor && peers.contains(&edge.to))
                || (edge.to == survivor && peers.contains(&edge.from))
        });
        if stopped || cut {
            return Err(format!("{survivor} is affected by {} {}", fault.kind, fault.label));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    //! Goal: no kill is allowed that could destroy the last replica, and safe kills are allowed.
    //! Method: a fully replicated cluster of three servers, and one fault at a time.

    use tandem_protocol::status::{ServerStatus, SetStatus};
    use tandem_protocol::types::{Epoch, Incarnation, KeySet, LossEpoch, Member};
    use tandem_protocol::view::SetState;

    use super::*;
    use crate::nemesis::FaultKind;
    use crate::nodes::Edge;

    const NOW: Time = Time(1_000_000_000_000);

    fn member(server: u16) -> Member {
        Member { server: ServerId(server), incarnation: Incarnation(u64::from(server)) }
    }

    fn set(number: u16, primary: u16, secondaries: &[u16]) -> SetStatus {
        SetStatus {
            set: KeySet(number),
            configuration: Some(Configuration {
                loss_epoch: LossEpoch(0),
                epoch: Epoch(1),
                primary: member(primary),
                secondaries: secondaries.iter().map(|&it| member(it)).collect(),
            }),
            state: SetState::Available,
            redundant: true,
            open: true,
        }
    }

    fn healthy() -> Status {
        let server = |id| ServerStatus {
            id: ServerId(id),
            incarnation: Incarnation(u64::from(id)),
            state: ServerState::Up,
            primary_of: 1,
            secondary_of: 1,
            learner_of: 0,
            process: 1,
        };
        Status {
            servers: vec![server(1), server(2), server(3)],
            sets: vec![set(0, 1, &[2]), set(1, 2, &[3]), set(2, 3, &[1])],
            ..Status::default()
        }
    }

    fn fault(edges: Vec<Edge>, nodes: Vec<Node>, end: Option<Time>) -> FaultRecord {
        let begin = Time(NOW.0 - 60_000_000_000);
        FaultRecord { edges, ..FaultRecord::example(FaultKind::Cut, nodes, begin, end) }
    }

    #[test]
    fn a_healthy_cluster_may_lose_a_server() {
        assert_eq!(may_kill(&[1], &healthy(), &[], NOW), Ok(()));
    }

    #[test]
    fn a_degraded_cluster_may_not_lose_a_server() {
        let mut lacking = healthy();
        lacking.sets[1].redundant = false;
        assert!(may_kill(&[1], &lacking, &[], NOW).is_err(), "a replica is missing");
        let mut suspected = healthy();
        suspected.servers[2].state = ServerState::Suspected;
        assert!(may_kill(&[1], &suspected, &[], NOW).is_err(), "a server is suspected");
        let mut alone = healthy();
        alone.sets[0] = set(0, 1, &[]);
        assert!(may_kill(&[1], &alone, &[], NOW).is_err(), "a sole replica");
        assert!(may_kill(&[1], &Status::default(), &[], NOW).is_err(), "nothing is known");
    }

    #[test]
    fn a_replica_behind_a_faulty_link_does_not_count() {
        let [one, two, three] = [1, 2, 3].map(Node::Server);
        for edge in [
            Edge::new(one, two),
            Edge::new(two, one),
            Edge::new(Node::Meta, two),
            Edge::new(three, Node::Meta),
            Edge::new(three, one),
        ] {
            for end in [None, Some(Time(NOW.0 - 1))] {
                let faults = [fault(vec![edge], vec![], end)];
                assert!(may_kill(&[1], &healthy(), &faults, NOW).is_err(), "{edge:?}");
            }
            let long_ago = Some(Time(NOW.0 - 2_000_000_000));
            assert_eq!(
                may_kill(&[1], &healthy(), &[fault(vec![edge], vec![], long_ago)], NOW),
                Ok(())
            );
        }
    }

    #[test]
    fn links_that_no_replica_depends_on_may_be_faulty() {
        let [one, two, three] = [1, 2, 3].map(Node::Server);
        for edge in
            [Edge::new(one, Node::Meta), Edge::new(two, three), Edge::new(Node::Client(1), two)]
        {
            assert_eq!(may_kill(&[1], &healthy(), &[fault(vec![edge], vec![], None)], NOW), Ok(()));
        }
    }

    #[test]
    fn a_paused_replica_does_not_count() {
        for node in [Node::Server(2), Node::Meta] {
            let faults = [fault(vec![], vec![node], None)];
            assert!(may_kill(&[1], &healthy(), &faults, NOW).is_err(), "{node}");
        }
    }

    #[test]
    fn one_stable_replica_of_two_is_enough() {
        let mut status = healthy();
        status.sets = vec![set(0, 1, &[2, 3])];
        let faults = [fault(vec![], vec![Node::Server(2)], None)];
        assert_eq!(may_kill(&[1], &status, &faults, NOW), Ok(()));
        assert!(may_kill(&[1, 3], &status, &faults, NOW).is_err());
        assert_eq!(may_kill(&[1, 3], &status, &[], NOW), Ok(()));
        assert!(may_kill(&[1, 2], &healthy(), &[], NOW).is_err(), "both replicas of a key set");
    }
}
