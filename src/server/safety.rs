//! Decides whether it is safe to stop a server, for `admin restart` and the `/safe-to-stop` probe.

use tandem_protocol::message::{MajorityStatus, MetaserverState, MetaserverStatus, SlowDisk};
use tandem_protocol::status::{ServerState, SetStatus, Status};
use tandem_protocol::types::{Configuration, Member};
use tandem_protocol::view::SetState;

use crate::status::slow_disks::hung_member;

/// The remedy for etcd's NOSPACE alarm.
pub const ETCD_REMEDY: &str = "compact and defragment etcd, then run `etcdctl alarm disarm`";

/// Why no server may stop while the metaserver cannot write: its key sets would not move.
pub fn cannot_write(is_in_etcd: bool) -> String {
    let cause = if is_in_etcd {
        format!("etcd is full; {ETCD_REMEDY}")
    } else {
        "its disk is full; free some space".to_owned()
    };
    format!("the metaserver cannot write its state, so no key set can fail over: {cause}")
}

/// Checks that every key set is served, and has all its replicas on servers that are up and
/// whose disks respond.
///
/// `SetStatus::redundant` alone is not enough: a server that is suspected or shutting down stays a
/// member until it is removed.
pub fn check_replicas(status: &Status, slow_disks: &[SlowDisk]) -> Result<(), String> {
    if status.sets.is_empty() {
        return Err("the cluster has no key sets yet".to_owned());
    }
    let is_up = |member: Member| {
        let server = status.servers.iter().find(|it| it.id == member.server);
        server.is_some_and(|it| it.state == ServerState::Up && it.incarnation == member.incarnation)
    };
    let is_all_up = |it: &Configuration| it.members().all(is_up);
    none(status, "are unavailable", |it| it.state != SetState::Available)?;
    none(status, "are waiting for a primary to open", |it| !it.open)?;
    none(status, "are missing or moving a replica", |it| !it.redundant)?;
    none(status, "have a replica on a server that is down or leaving", |it| {
        !it.configuration.as_ref().is_some_and(is_all_up)
    })?;
    if let Some(disk) = hung_member(status, slow_disks) {
        return Err(format!("the disk of server {} does not respond", disk.server.0));
    }
    Ok(())
}

/// Checks that every key set would keep a replica if any one server stopped.
pub fn check_stop(status: &Status, slow_disks: &[SlowDisk]) -> Result<(), String> {
    check_replicas(status, slow_disks)?;
    none(status, "have only one replica", |it| {
        it.configuration.as_ref().is_none_or(|it| it.secondaries.is_empty())
    })
}

/// Checks that a majority of the voters would remain if any one of several stopped.
pub fn check_voters(
    majority: Option<&MajorityStatus>,
    metaservers: &[MetaserverStatus],
) -> Result<(), String> {
    let Some(voters) = majority.map(|it| &it.voters).filter(|voters| voters.len() > 1) else {
        return Ok(());
    };
    let is_ready = |it: &&MetaserverStatus| {
        voters.contains(&it.id)
            && matches!(it.state, MetaserverState::Active | MetaserverState::Standby)
    };
    let (ready, all) = (metaservers.iter().filter(is_ready).count(), voters.len());
    if ready > all / 2 + 1 {
        return Ok(());
    }
    Err(format!("only {ready} of {all} metaservers can vote, and the majority needs each of them"))
}

/// Fails with the number of key sets that have the problem, if any has it.
fn none(status: &Status, problem: &str, has: impl Fn(&SetStatus) -> bool) -> Result<(), String> {
    match status.sets.iter().filter(|it| has(it)).count() {
        0 => Ok(()),
        count => Err(format!("{count} of {} key sets {problem}", status.sets.len())),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: stopping a server is safe only if all replicas are on servers that are up.
    //! Method: a healthy status, with one thing wrong at a time.

    use tandem_protocol::status::ServerStatus;
    use tandem_protocol::types::{KeySet, ServerId};
    use tandem_replication::worker::harness::configuration;

    use super::*;

    fn healthy(secondaries: &[u16]) -> Status {
        let configuration = configuration(1, 1, secondaries);
        let server = |member: Member| ServerStatus {
            id: member.server,
            incarnation: member.incarnation,
            state: ServerState::Up,
            primary_of: 0,
            secondary_of: 0,
            learner_of: 0,
            process: 0,
        };
        let servers = configuration.members().map(server).collect();
        let (set, configuration, state) = (KeySet(0), Some(configuration), SetState::Available);
        let sets = vec![SetStatus { set, configuration, state, redundant: true, open: true }];
        Status { servers, sets, ..Status::default() }
    }

    #[test]
    fn any_degraded_replica_makes_a_stop_unsafe() {
        assert_eq!(check_stop(&healthy(&[2]), &[]), Ok(()));
        let hung = SlowDisk { server: ServerId(2), latency: SlowDisk::HUNG_AFTER };
        assert!(check_stop(&healthy(&[2]), &[hung]).is_err());
        assert_eq!(check_stop(&healthy(&[3]), &[hung]), Ok(()));
        assert_eq!(check_replicas(&healthy(&[]), &[]), Ok(()));
        assert!(check_stop(&healthy(&[]), &[]).is_err());
        let faults: [fn(&mut Status); 6] = [
            |it| it.sets.clear(),
            |it| it.sets[0].open = false,
            |it| it.sets[0].redundant = false,
            |it| it.servers[1].state = ServerState::Suspected,
            |it| it.servers[1].state = ServerState::Leaving,
            |it| it.servers[1].incarnation.0 += 1,
        ];
        for fault in faults {
            let mut status = healthy(&[2]);
            fault(&mut status);
            assert!(check_stop(&status, &[]).is_err(), "{status:?}");
        }
    }
}
