//! The metaservers of a world with the majority store, and the lifecycle of their processes.
//!
//! `World::meta` then has the committed rows, and the `MetaServer` of the highest term that has
//! become active. `Node::Meta` stands for that one's host. Only a rebuild runs at `Node::Meta`.

use std::collections::{BTreeMap, BTreeSet};

use tandem_metaserver::majority::{MajorityOptions, MajorityStore};
use tandem_protocol::majority::{
    MetaserverId, VoterDisk, VoterDiskId, VoterList, VoterProcess, Voters,
};
use tandem_protocol::time::Time;

use super::terms::{ActiveTerm, CommittedRows};
use crate::world::World;
use crate::world::node::{Host, MetaProcess, ProcessTriggers};
use crate::{Node, Process};

/// The number of hosts. The operator lists three or five of them.
pub const HOSTS: usize = 5;

/// The metaservers of a world.
#[derive(Clone, Debug)]
pub struct Metaservers {
    pub hosts: BTreeMap<MetaserverId, MetaserverHost>,
    /// The metaservers that the operator wants. The files follow one by one.
    pub listed: BTreeSet<MetaserverId>,
    pub witness: Option<MetaserverId>,
    /// The host of `World::meta.running`.
    pub active: Option<MetaserverId>,
    /// The voters that the highest term has committed.
    pub voters: Option<Voters>,
    /// A disk was lost or rolled back since the voters were last known to be repaired.
    pub(crate) is_damaged: bool,
    pub(crate) rows: CommittedRows,
}

/// The node of one metaserver.
#[derive(Clone, Debug)]
pub struct MetaserverHost {
    pub host: Host,
    pub disk: VoterDisk,
    /// The last image of that disk.
    pub image: Option<VoterDisk>,
    /// The disk was rolled back, and no process has completed its startup check since.
    pub is_rolled_back: bool,
    /// No sync that starts before this time completes before it.
    pub stalled_until: Time,
    /// The metaservers in its `cluster.toml`.
    pub file: BTreeSet<MetaserverId>,
    pub running: Option<MetaserverProcess>,
}

/// A standby or an active metaserver.
#[derive(Clone, Debug)]
pub struct MetaserverProcess {
    pub number: Process,
    pub store: MajorityStore,
    pub syncing: Option<VoterDisk>,
    /// The last voters that it has committed.
    pub voters: Option<Voters>,
    pub(crate) term: Option<ActiveTerm>,
    /// Its `MetaServer`, once a higher term has become active.
    pub deposed: Option<MetaProcess>,
    pub triggers: ProcessTriggers,
}

impl Metaservers {
    /// The listed metaservers, and those that a change or a startup check still needs.
    pub fn needed(&self) -> BTreeSet<MetaserverId> {
        let voters = self.voters.iter().flat_map(Voters::all).map(|(id, _)| id);
        let rolled_back = self.hosts.iter().filter(|(_, host)| host.is_rolled_back);
        self.listed.iter().copied().chain(voters).chain(rolled_back.map(|(&id, _)| id)).collect()
    }

    /// Whether all files and the committed voters have exactly the listed metaservers.
    pub fn is_change_complete(&self) -> bool {
        let has_listed =
            |voters: &Voters| voters.next.is_none() && voters.current.keys().eq(&self.listed);
        self.voters.as_ref().is_some_and(has_listed)
            && self.hosts.values().all(|host| host.file == self.listed)
    }

    /// Whether exactly the listed metaservers vote, each with its own current and checked disk.
    pub fn is_repaired(&self) -> bool {
        let disks: VoterList = self.listed.iter().map(|id| (*id, self.hosts[id].disk.id)).collect();
        self.is_change_complete()
            && self.voters.as_ref().is_some_and(|voters| voters.current == disks)
            && BTreeSet::from_iter(disks.values()).len() == disks.len()
            && self.hosts.values().all(|host| !host.is_rolled_back)
    }
}

impl World {
    /// Gives the world `count` metaservers that commit by majority. Call it before the first start.
    pub fn use_majority_store(&mut self, count: u16, witness: Option<MetaserverId>) {
        let listed: BTreeSet<_> = (1..=count).map(MetaserverId).collect();
        let new_host = |id| {
            let host = MetaserverHost {
                host: Host::new(World::draw_clock(&self.settings, &mut self.rng)),
                disk: VoterDisk::empty(VoterDiskId(self.rng.next_u64())),
                image: None,
                is_rolled_back: false,
                stalled_until: Time(0),
                file: listed.clone(),
                running: None,
            };
            (MetaserverId(id), host)
        };
        self.metaservers = Some(Metaservers {
            hosts: (1..=HOSTS as u16).map(new_host).collect(),
            listed,
            witness,
            active: None,
            voters: None,
            is_damaged: false,
            rows: CommittedRows::default(),
        });
    }

    /// Replaces `Node::Meta` by the host of the active metaserver, if that has a node of its own.
    #[must_use]
    pub fn resolve(&self, node: Node) -> Node {
        let active = self.metaservers.as_ref().and_then(|metaservers| metaservers.active);
        active.filter(|_| node == Node::Meta).map_or(node, Node::Metaserver)
    }

    /// Every node at which a metaserver or a rebuild can run.
    pub(crate) fn metaserver_nodes(&self) -> Vec<Node> {
        let ids = self.metaservers.iter().flat_map(|metaservers| metaservers.hosts.keys());
        ids.copied().map(Node::Metaserver).chain([Node::Meta]).collect()
    }

    /// The nodes at which a metaserver or a rebuild should run now.
    pub(crate) fn needed_metaserver_nodes(&self) -> Vec<Node> {
        match self.metaservers.as_ref().filter(|_| self.lost_state.is_none()) {
            Some(metaservers) => metaservers.needed().into_iter().map(Node::Metaserver).collect(),
            None => vec![Node::Meta],
        }
    }

    pub(crate) fn metaserver_host(&mut self, id: MetaserverId) -> Option<&mut MetaserverHost> {
        self.metaservers.as_mut()?.hosts.get_mut(&id)
    }

    pub(crate) fn metaserver_process(&self, id: MetaserverId) -> Option<&MetaserverProcess> {
        self.metaservers.as_ref()?.hosts.get(&id)?.running.as_ref()
    }

    pub(crate) fn metaserver_process_mut(
        &mut self,
        id: MetaserverId,
    ) -> Option<&mut MetaserverProcess> {
        self.metaserver_host(id)?.running.as_mut()
    }

    /// Starts a standby, unless the host runs a process or the operator is rebuilding the state.
    pub(crate) fn start_standby(&mut self, id: MetaserverId, is_disk_intact: bool) {
        if self.lost_state.is_some() || self.metaserver_process(id).is_some() {
            return;
        }
        let (number, random, now) = (self.next_process(), self.rng.next_u64(), self.now());
        let is_witness = self.metaservers.as_ref().is_some_and(|all| all.witness == Some(id));
        let Some(host) = self.metaserver_host(id) else { return };
        let process = VoterProcess { id: number.0, is_witness, ..VoterProcess::default() };
        let listed = host.file.clone();
        let options = MajorityOptions { id, listed, process, random, is_disk_intact };
        host.running = Some(MetaserverProcess {
            number,
            store: MajorityStore::new(options, host.disk.clone(), host.host.clock.read(now)),
            syncing: None,
            voters: None,
            term: None,
            deposed: None,
            triggers: ProcessTriggers::default(),
        });
        self.set_timer(Node::Metaserver(id));
    }

    /// Drops the process of a host. A sync in progress may have reached the disk, and the next term
    /// may adopt the batches that have not committed.
    pub(crate) fn drop_metaserver_process(&mut self, id: MetaserverId) {
        let is_written = self.rng.chance(500_000);
        let Some(metaservers) = &mut self.metaservers else { return };
        let Some(host) = metaservers.hosts.get_mut(&id) else { return };
        let syncing = host.running.take().and_then(|process| process.syncing);
        if let Some(disk) = syncing.filter(|_| is_written) {
            host.disk = disk;
        }
        if metaservers.active.take_if(|active| *active == id).is_some() {
            self.meta.running = None;
            self.end_clones();
        }
    }

    /// Stops all metaservers and empties their directories. The rows in `World::meta` then stand
    /// for a journal, from which metaserver 1 creates a first snapshot (rule 67).
    pub(crate) fn stop_and_empty_metaservers(&mut self) {
        self.metaserver_nodes().into_iter().for_each(|node| self.kill(node));
        let Some(metaservers) = &mut self.metaservers else { return };
        for host in metaservers.hosts.values_mut() {
            host.disk = VoterDisk::empty(VoterDiskId(self.rng.next_u64()));
            (host.image, host.is_rolled_back) = (None, false);
            host.file.clone_from(&metaservers.listed);
        }
        metaservers.voters = None;
        metaservers.rows = CommittedRows::default();
    }

    /// Why the metaservers have not healed yet; none if they have, or do not commit by majority.
    pub(crate) fn majority_obstacle(&self) -> Option<String> {
        let metaservers = self.metaservers.as_ref()?;
        if !metaservers.is_repaired() {
            return Some(format!("the voters are not repaired: {:?}", metaservers.voters));
        }
        metaservers.hosts.iter().find_map(|(id, host)| {
            let process = host.running.as_ref();
            let is_ready = process.is_some_and(|process| process.store.is_checked())
                && Some(host.disk.promise) == metaservers.rows.highest_term()
                && host.host.frozen_until.is_none()
                && host.stalled_until <= self.now();
            if process.is_some_and(|process| process.deposed.is_some()) {
                return Some(format!("metaserver {id} is deposed, and has not stepped down"));
            }
            (metaservers.listed.contains(id) && !is_ready)
                .then(|| format!("metaserver {id} does not vote in the active term"))
        })
    }
}
