//! Compares a cluster under lasting faults with the best state that those faults allow.
//!
//! A key set with a placement must have all replicas, on servers that reach its primary, and accept
//! a write. Any other key set must serve a read, and have its obstacle in the status.

use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use tandem_client::{Client, block_on};
use tandem_local::key_in;
use tandem_protocol::status::SetStatus;
use tandem_protocol::types::{KeySet, ServerId};
use tandem_sim::faults::lasting::LastingFault;
use tandem_sim::invariants::liveness::{self, Layout, Prospect};

use crate::apps::PREFIX;
use crate::cluster::ChaosCluster;
use crate::nodes::Node;
use crate::observer::Observer;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_000);

pub struct RecoveryCheck<'a> {
    cluster: &'a ChaosCluster,
    observer: &'a Observer,
    client: Client,
    faults: Vec<LastingFault>,
}

impl<'a> RecoveryCheck<'a> {
    /// # Errors
    /// The client cannot start.
    pub fn new(
        cluster: &'a ChaosCluster,
        observer: &'a Observer,
        faults: Vec<LastingFault>,
    ) -> Result<RecoveryCheck<'a>> {
        Ok(RecoveryCheck { cluster, observer, client: cluster.connect(Node::Observer)?, faults })
    }

    /// # Errors
    /// The first respect in which the cluster has not recovered.
    pub fn shortfall(&self) -> Result<(), String> {
        let status = self.observer.status()?;
        let servers = Vec::from_iter(self.cluster.config.servers().iter().map(|it| it.id));
        let check = |SetStatus { set, configuration, .. }: &SetStatus| {
            let members = configuration.iter().flat_map(|it| it.members());
            let members = Vec::from_iter(members.map(|member| member.server));
            let layout = Layout {
                faults: &self.faults,
                servers: &servers,
                replicas: self.cluster.config.replicas(),
                sources: &members,
                holders: &members,
            };
            let prospect = layout.prospect();
            let checked = self.check_key_set(*set, prospect, is_replicated(&layout));
            checked
                .map_err(|it| format!("key set {set} on {members:?} can be {prospect:?}, but {it}"))
        };
        // On a busy machine, consecutive requests would take most of the time between two stalls.
        thread::scope(|scope| {
            let threads = Vec::from_iter(status.sets.iter().map(|set| scope.spawn(|| check(set))));
            threads.into_iter().try_for_each(|it| it.join().unwrap_or_else(|it| resume_unwind(it)))
        })
    }

    fn check_key_set(
        &self,
        set: KeySet,
        prospect: Prospect,
        is_replicated: bool,
    ) -> Result<(), String> {
        if !is_replicated && prospect >= Prospect::Replicated {
            return Err("it lacks a replica".to_owned());
        }
        if !is_replicated {
            liveness::check_obstacle(&self.faults, &self.observer.overview()?.obstacles, set)?;
        }
        let session = self.client.session().with_timeout(REQUEST_TIMEOUT);
        let key = key_in(set, self.cluster.config.key_sets(), &format!("{PREFIX}liveness"));
        let served = match prospect {
            Prospect::Writable => block_on(session.put(key, "1")).map(drop),
            Prospect::Replicated | Prospect::Readable => block_on(session.get(key)).map(drop),
            Prospect::Unreachable => Ok(()),
        };
        served.map_err(|error| error.to_string())
    }
}

/// Whether the members, of which the primary is the first, are all replicas and can work together.
fn is_replicated(layout: &Layout<'_>) -> bool {
    let can_avoid_full_disks = layout.prospect() == Prospect::Writable;
    let works = |&member: &ServerId| {
        liveness::is_usable(layout.faults, member)
            && !(can_avoid_full_disks && layout.faults.contains(&LastingFault::FullDisk(member)))
            && liveness::is_linked(layout.faults, layout.sources[0], member)
    };
    layout.sources.len() >= layout.replicas && layout.sources.iter().all(works)
}

#[cfg(test)]
mod tests {
    //! Goal: members that are dead, full or cut from their primary do not count as replicas.
    //! Method: the members of one key set, and one fault at a time.

    use super::*;

    #[test]
    fn only_working_members_count() {
        let servers = [1, 2, 3].map(ServerId);
        let [one, two, three] = servers;
        let check = |sources: &[ServerId], fault| {
            is_replicated(&Layout {
                faults: &[fault],
                servers: &servers,
                replicas: 2,
                sources,
                holders: sources,
            })
        };
        assert!(check(&[one, two], LastingFault::Cut(one, three)));
        assert!(!check(&[one], LastingFault::Cut(one, three)));
        assert!(!check(&[one, two], LastingFault::Cut(two, one)));
        assert!(!check(&[one, two], LastingFault::DeadServer(two)));
        assert!(!check(&[one, two], LastingFault::FullDisk(two)));
    }
}
