//! The faults that only metaservers with the majority store have, and their fault budget.
//!
//! At most one disk is lost, damaged, overwritten or rolled back until the voters are repaired.
//! Crashes, pauses and partitions are the ordinary faults of `Node::Metaserver`, and continue
//! meanwhile.

use std::collections::BTreeSet;

use tandem_metaserver::majority::MajorityInput;
use tandem_protocol::majority::{MetaserverId, VoterDisk, VoterDiskId};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

use super::voter_files::FileDamage;
use crate::Node;
use crate::majority::driver::MetaserverInput;
use crate::majority::hosts::{HOSTS, Metaservers};
use crate::stats::counts::Count;
use crate::world::World;
use crate::world::node::Input;

/// A fault of one metaserver, or a change of the list.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MajorityFault {
    /// Stops the process gracefully.
    Stop(MetaserverId),
    /// Delays the syncs that start within this time.
    Stall(MetaserverId, Span),
    /// Partitions the metaserver and its host's server, together, from all other nodes.
    IsolateHost(MetaserverId),
    /// Kills the process, and erases its disk.
    Wipe(MetaserverId),
    /// Kills the process, and damages its file.
    Damage(MetaserverId, FileDamage),
    /// Kills the process of `to`, and replaces its disk by a copy of the disk of `from`.
    CopyDisk {
        from: MetaserverId,
        to: MetaserverId,
    },
    TakeImage(MetaserverId),
    /// Kills the process, and rolls its disk back to the last image.
    PutBack(MetaserverId),
    /// The operator decides which of the hosts to list, and gives the newcomers that file.
    List([bool; HOSTS]),
    /// The operator copies that list to the file of a host.
    EditFile(MetaserverId),
}

/// The server that shares its host with a metaserver. A small world may lack it.
#[must_use]
pub fn server_on_host(id: MetaserverId) -> Node {
    Node::Server(ServerId(id.0))
}

fn listed_hosts(is_listed: [bool; HOSTS]) -> BTreeSet<MetaserverId> {
    (1..)
        .zip(is_listed)
        .filter_map(|(id, is_listed)| is_listed.then_some(MetaserverId(id)))
        .collect()
}

impl World {
    pub(crate) fn allows_majority_fault(&self, fault: MajorityFault) -> bool {
        let Some(metaservers) = &self.metaservers else { return false };
        let may_damage = |id| {
            metaservers.voters.is_some()
                && metaservers.listed.contains(&id)
                && (!metaservers.is_damaged || metaservers.is_repaired())
        };
        match fault {
            MajorityFault::Wipe(id) | MajorityFault::Damage(id, _) => may_damage(id),
            MajorityFault::CopyDisk { from, to } => from != to && may_damage(to),
            MajorityFault::PutBack(id) => may_damage(id) && metaservers.hosts[&id].image.is_some(),
            // Metaservers that no file lists do not dial each other, so a majority must stay.
            MajorityFault::List(is_listed) => {
                let kept = listed_hosts(is_listed).intersection(&metaservers.listed).count();
                metaservers.is_change_complete() && 2 * kept > metaservers.listed.len()
            }
            MajorityFault::Stop(id) => metaservers.hosts[&id].host.frozen_until.is_none(),
            MajorityFault::Stall(..)
            | MajorityFault::IsolateHost(_)
            | MajorityFault::TakeImage(_)
            | MajorityFault::EditFile(_) => true,
        }
    }

    pub(crate) fn inject_majority_fault(&mut self, fault: MajorityFault) {
        let now = self.now();
        match fault {
            MajorityFault::Stop(id) => self.stop_metaserver(id),
            MajorityFault::Stall(id, span) => {
                if let Some(host) = self.metaserver_host(id) {
                    host.stalled_until = host.stalled_until.max(now + span);
                }
            }
            MajorityFault::IsolateHost(id) => {
                self.isolate(&[Node::Metaserver(id), server_on_host(id)]);
            }
            MajorityFault::Wipe(id) => self.wipe_voter_disk(id),
            MajorityFault::Damage(id, damage) => match self.damage_voter_file(id, damage) {
                Some(disk) => self.replace_voter_disk(id, disk),
                None => self.wipe_voter_disk(id),
            },
            MajorityFault::CopyDisk { from, to } => {
                let Some(copy) = self.metaserver_host(from).map(|it| it.disk.clone()) else {
                    return;
                };
                self.replace_voter_disk(to, copy);
            }
            MajorityFault::TakeImage(id) => {
                if let Some(host) = self.metaserver_host(id) {
                    host.image = Some(host.disk.clone());
                }
            }
            MajorityFault::PutBack(id) => {
                let Some(host) = self.metaserver_host(id) else { return };
                let Some(image) = host.image.clone() else { return };
                host.is_rolled_back = true;
                self.replace_voter_disk(id, image);
                self.counts.add(Count::MetaserverDisksPutBack, 1);
            }
            MajorityFault::List(is_listed) => {
                let Some(metaservers) = &mut self.metaservers else { return };
                let before = std::mem::replace(&mut metaservers.listed, listed_hosts(is_listed));
                for newcomer in &metaservers.listed - &before {
                    self.copy_list_to_file(newcomer);
                }
            }
            MajorityFault::EditFile(id) => self.copy_list_to_file(id),
        }
    }

    /// Edits the files that the operator has not reached yet.
    pub(super) fn complete_file_edits(&mut self) {
        let Some(metaservers) = &self.metaservers else { return };
        let outdated = metaservers.hosts.iter().filter(|(_, host)| host.file != metaservers.listed);
        for id in Vec::from_iter(outdated.map(|(&id, _)| id)) {
            self.copy_list_to_file(id);
        }
    }

    fn copy_list_to_file(&mut self, id: MetaserverId) {
        let Some(Metaservers { hosts, listed, .. }) = &mut self.metaservers else { return };
        let Some(host) = hosts.get_mut(&id) else { return };
        host.file.clone_from(listed);
        let input = MetaserverInput::Store(MajorityInput::Listed(listed.clone()));
        self.schedule_input(self.now(), id, Input::Metaserver(input));
    }

    fn wipe_voter_disk(&mut self, id: MetaserverId) {
        let empty = VoterDisk::empty(VoterDiskId(self.rng.next_u64()));
        self.replace_voter_disk(id, empty);
        self.counts.add(Count::MetaserverDisksLost, 1);
    }

    fn replace_voter_disk(&mut self, id: MetaserverId, disk: VoterDisk) {
        self.kill(Node::Metaserver(id));
        self.metaservers.iter_mut().for_each(|metaservers| metaservers.is_damaged = true);
        if let Some(host) = self.metaserver_host(id) {
            host.disk = disk;
        }
    }
}
