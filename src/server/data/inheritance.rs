//! Decides whose data a process has recovered, and which of its workers may lack acknowledged
//! writes (rules 10 and 75).

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::types::{Incarnation, WorkerId};

use crate::process::StoredIdentity;

/// What a worker has found on disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct WorkerData {
    /// The incarnation that wrote the data, if any.
    pub identity: Option<Incarnation>,
    /// The data was damaged, and no registration has reported that yet.
    pub has_lost_writes: bool,
}

/// What a process has recovered.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Inheritance {
    /// The last incarnation that registered from this directory, unless the directory has no data.
    pub incarnation: Option<Incarnation>,
    /// The workers that may lack writes which that incarnation acknowledged.
    pub lost: BTreeSet<WorkerId>,
    /// The oldest incarnation that the other workers name.
    pub oldest: Option<Incarnation>,
}

impl Inheritance {
    /// An incarnation that wrote nothing in a worker acknowledged nothing there, and that worker's
    /// log still names an earlier incarnation. The log is complete if that incarnation is not older
    /// than the oldest one that the last incarnation found ([`StoredIdentity::memory`]). Without a
    /// record of the registration, only the workers that name the newest incarnation are complete.
    pub fn of(
        found: &BTreeMap<WorkerId, WorkerData>,
        registered: Option<StoredIdentity>,
    ) -> Inheritance {
        let newest = found.values().filter_map(|it| it.identity).max();
        // The workers' disks may only be unmounted, so the metaserver should wait for them.
        if newest.is_none() && found.values().all(|it| !it.has_lost_writes) {
            return Inheritance::default();
        }
        let required = registered.map(|it| it.memory).or(newest);
        let is_intact = |it: &WorkerData| !it.has_lost_writes && it.identity >= required;
        Inheritance {
            incarnation: newest.max(registered.map(|it| it.member.incarnation)),
            lost: found.iter().filter(|(_, it)| !is_intact(it)).map(|(&id, _)| id).collect(),
            oldest: found.values().filter(|it| is_intact(it)).filter_map(|it| it.identity).min(),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a worker counts as intact if and only if it has all the data that it acknowledged,
    //! whatever the other workers have.
    //! Method: synthetic worker reports and state directory records.

    use tandem_protocol::types::{Member, ServerId};

    use super::*;

    /// The inherited incarnation and the workers with a loss. Incarnation 0 means no data.
    fn recover(
        found: &[u64],
        damaged: &[u16],
        registered: Option<(u64, u64)>,
    ) -> (Option<u64>, Vec<u16>) {
        let data = |(worker, &incarnation): (u16, &u64)| {
            let identity = (incarnation > 0).then_some(Incarnation(incarnation));
            (WorkerId(worker), WorkerData { identity, has_lost_writes: damaged.contains(&worker) })
        };
        let registered = registered.map(|(incarnation, memory)| StoredIdentity {
            member: Member { server: ServerId(1), incarnation: Incarnation(incarnation) },
            memory: Incarnation(memory),
        });
        let result = Inheritance::of(&(0..).zip(found).map(data).collect(), registered);
        (result.incarnation.map(|it| it.0), result.lost.iter().map(|it| it.0).collect())
    }

    #[test]
    fn a_server_recovers_if_every_worker_has_its_data() {
        assert_eq!(recover(&[5, 5], &[], Some((5, 3))), (Some(5), vec![]));
        // The power failed before one or both workers had stored the last incarnation.
        assert_eq!(recover(&[5, 3], &[], Some((5, 3))), (Some(5), vec![]));
        assert_eq!(recover(&[3, 3], &[], Some((5, 3))), (Some(5), vec![]));
        assert_eq!(recover(&[7, 3], &[], Some((9, 3))), (Some(9), vec![]));
        // The power failed before the state directory named the last incarnation.
        assert_eq!(recover(&[5, 3], &[], Some((3, 3))), (Some(5), vec![]));
    }

    #[test]
    fn only_the_workers_that_lost_data_give_up_their_roles() {
        assert_eq!(recover(&[5, 0], &[], Some((5, 3))), (Some(5), vec![1]));
        assert_eq!(recover(&[5, 5], &[0], Some((5, 3))), (Some(5), vec![0]));
        assert_eq!(recover(&[0], &[0], Some((5, 3))), (Some(5), vec![0]));
        assert_eq!(recover(&[0, 0], &[], Some((5, 3))), (None, vec![]));
        // A worker's files are older than those that the last incarnation found.
        assert_eq!(recover(&[5, 2], &[], Some((5, 3))), (Some(5), vec![1]));
        assert_eq!(recover(&[2, 2], &[], Some((5, 3))), (Some(5), vec![0, 1]));
        // There is no record of how old the data may be.
        assert_eq!(recover(&[5, 3], &[], None), (Some(5), vec![1]));
        assert_eq!(recover(&[5, 5], &[], None), (Some(5), vec![]));
    }
}
