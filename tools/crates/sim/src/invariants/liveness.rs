//! Liveness under lasting faults: what each key set must achieve although some faults stay.
//!
//! | The faults leave the key set | It must |
//! |---|---|
//! | a placement that avoids them | have all replicas there, and serve reads and writes |
//! | a placement on full servers that have its data | have all replicas, and serve reads |
//! | a usable member, but no placement | serve reads, and have its obstacle reported |
//! | no usable member | have its obstacle reported |
//!
//! A *placement* is a set of usable servers, one for each replica, without a cut between any two.
//! A usable member must be in it, or have a link to it. A server is *usable* unless it is dead, cut
//! from the metaservers, or has a hung disk. A disk that only stalls is usable.
//!
//! The search tries every subset of the servers, and uses nothing of the metaserver's placement.

use tandem_protocol::message::{BlockedKeySets, Obstacle};
use tandem_protocol::types::{KeySet, ServerId};

use super::healed;
use crate::faults::lasting::LastingFault;
use crate::world::World;

pub const NAME: &str = "liveness";

/// The best state that the lasting faults allow a key set, in ascending order.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum Prospect {
    Unreachable,
    Readable,
    Replicated,
    Writable,
}

/// The facts that decide whether a key set has a placement.
#[derive(Clone, Copy, Debug)]
pub struct Layout<'a> {
    pub faults: &'a [LastingFault],
    pub servers: &'a [ServerId],
    pub replicas: usize,
    /// The members that have the key set's data.
    pub sources: &'a [ServerId],
    /// The servers that need no space for the key set.
    pub holders: &'a [ServerId],
}

impl Layout<'_> {
    #[must_use]
    pub fn prospect(&self) -> Prospect {
        let has_space = |server| !self.faults.contains(&LastingFault::FullDisk(server));
        if self.has_placement(has_space) {
            Prospect::Writable
        } else if self.has_placement(|server| has_space(server) || self.holders.contains(&server)) {
            Prospect::Replicated
        } else if self.sources.iter().any(|&source| is_usable(self.faults, source)) {
            Prospect::Readable
        } else {
            Prospect::Unreachable
        }
    }

    fn has_placement(&self, fits: impl Fn(ServerId) -> bool) -> bool {
        let usable = |server: &ServerId| is_usable(self.faults, *server);
        let candidates = Vec::from_iter(self.servers.iter().copied().filter(usable));
        let subsets = (0..1u32 << candidates.len()).map(|mask| {
            let chosen = candidates.iter().enumerate().filter(|(index, _)| mask >> index & 1 == 1);
            Vec::from_iter(chosen.map(|(_, &server)| server))
        });
        subsets.filter(|subset| subset.len() == self.replicas).any(|subset| {
            let links =
                |from| subset.iter().filter(|&&to| is_linked(self.faults, from, to)).count();
            subset.iter().all(|&server| fits(server) && links(server) == subset.len())
                && self.sources.iter().any(|source| usable(source) && links(*source) > 0)
        })
    }
}

#[must_use]
pub fn is_usable(faults: &[LastingFault], server: ServerId) -> bool {
    use LastingFault::{CutFromMetaservers, DeadServer, HungDisk};
    [DeadServer, HungDisk, CutFromMetaservers].iter().all(|fault| !faults.contains(&fault(server)))
}

#[must_use]
pub fn is_linked(faults: &[LastingFault], one: ServerId, other: ServerId) -> bool {
    !faults.contains(&LastingFault::Cut(one, other))
        && !faults.contains(&LastingFault::Cut(other, one))
}

/// An in-memory server cannot stop while no other one can take its last replica (rule 9).
fn is_stop_blocked(world: &World, server: ServerId) -> bool {
    let faults = world.lasting_faults();
    let can_receive = |other: ServerId| {
        other != server
            && is_usable(faults, other)
            && is_linked(faults, server, other)
            && !faults.contains(&LastingFault::FullDisk(other))
    };
    let mut configurations = world.truth.configurations.values();
    !world.settings.durable
        && world.is_leaving(server)
        && configurations.any(|it| it.members().all(|member| member.server == server))
        && !world.server_ids().into_iter().any(can_receive)
}

/// The prospect of `set` with its current members.
#[must_use]
pub fn prospect(world: &World, set: KeySet, holders: &[ServerId]) -> Prospect {
    let Some(configuration) = world.truth.configurations.get(&set) else {
        return Prospect::Unreachable;
    };
    let alive = configuration.members().filter(|&member| world.truth.is_alive(member));
    let sources =
        alive.map(|member| member.server).chain(world.members_with_data(set, configuration));
    let sources = Vec::from_iter(sources);
    let mut servers = world.server_ids();
    servers.retain(|&server| !is_stop_blocked(world, server));
    let layout = Layout {
        faults: world.lasting_faults(),
        servers: &servers,
        replicas: world.settings.copies.into(),
        sources: &sources,
        holders: &[holders, &sources].concat(),
    };
    layout.prospect()
}

/// Why `set` does not have all of its replicas on working servers. `None` if it has.
#[must_use]
pub fn missing_replica(world: &World, set: KeySet, prospect: Prospect) -> Option<String> {
    let Some(configuration) = world.truth.configurations.get(&set) else {
        return Some("it has no configuration".to_owned());
    };
    let faults = world.lasting_faults();
    let is_faulty = |server| {
        faults.contains(&LastingFault::HungDisk(server))
            || prospect == Prospect::Writable && faults.contains(&LastingFault::FullDisk(server))
            || !is_linked(faults, configuration.primary.server, server)
    };
    let is_complete = configuration.copies() >= world.settings.copies.into()
        && !configuration.members().any(|member| is_faulty(member.server))
        && world.members_agree(set, configuration)
        && healed::serves(world, set, configuration.primary);
    (!is_complete).then(|| {
        let members = Vec::from_iter(configuration.members().map(|member| member.to_string()));
        let target = world.meta.disk.set(set).map(|row| &row.target[..]).unwrap_or_default();
        format!("its members are {members:?}, and its target is {target:?}")
    })
}

/// Finds a usable server that has not joined the cluster since it restarted (rule 11).
#[must_use]
pub fn unregistered_server(world: &World) -> Option<String> {
    let mut usable = world.servers.values().filter(|it| is_usable(world.lasting_faults(), it.id));
    let waiting = usable.find(|server| server.member().is_none())?;
    Some(format!("{} is not registered", waiting.id))
}

/// Whether the status has an obstacle for `set`, and the faults bear it out.
///
/// # Errors
/// What the status has instead.
pub fn check_obstacle(
    faults: &[LastingFault],
    reported: &[BlockedKeySets],
    set: KeySet,
) -> Result<(), String> {
    let Some(blocked) = reported.iter().find(|blocked| blocked.sets.contains(&set)) else {
        return Err("the status names no obstacle".to_owned());
    };
    let is_full = |server| faults.contains(&LastingFault::FullDisk(server));
    let is_true = match blocked.obstacle {
        Obstacle::MembersDown { primary: server }
        | Obstacle::NotOpen { primary: server }
        | Obstacle::ServerDown { server } => !is_usable(faults, server),
        Obstacle::ServerFull { server } => is_full(server),
        Obstacle::CopyStalled { from, to } | Obstacle::HandoverStalled { from, to } => {
            !(is_linked(faults, from, to) && is_usable(faults, from) && is_usable(faults, to))
        }
        // It names no server, and the caller has found no placement either.
        Obstacle::NoReceiver => true,
        Obstacle::Lost | Obstacle::Restoring { .. } | Obstacle::MetaserverDiskFull => false,
    };
    is_true.then_some(()).ok_or_else(|| format!("the status wrongly names {:?}", blocked.obstacle))
}

#[cfg(test)]
mod tests {
    //! Goal: the search finds a placement exactly if one exists, and only a true obstacle counts.
    //! Method: two replicas on three servers, with the data on server 1, and faults by hand.

    use super::LastingFault::{Cut, CutFromMetaservers, DeadServer, FullDisk, HungDisk};
    use super::*;

    const SERVERS: [ServerId; 3] = [ServerId(1), ServerId(2), ServerId(3)];

    fn prospect(faults: &[LastingFault], holders: &[ServerId]) -> Prospect {
        Layout { faults, servers: &SERVERS, replicas: 2, sources: &SERVERS[..1], holders }
            .prospect()
    }

    #[test]
    fn a_third_server_avoids_one_fault() {
        let [one, two, _] = SERVERS;
        for fault in [Cut(two, one), DeadServer(two), HungDisk(two), FullDisk(one), FullDisk(two)] {
            assert_eq!(prospect(&[fault], &[one]), Prospect::Writable, "{fault:?}");
        }
    }

    #[test]
    fn the_data_must_reach_the_placement() {
        let [one, two, three] = SERVERS;
        assert_eq!(prospect(&[Cut(one, two), Cut(three, one)], &[one]), Prospect::Readable);
        assert_eq!(prospect(&[Cut(one, two), DeadServer(three)], &[one]), Prospect::Readable);
        assert_eq!(prospect(&[CutFromMetaservers(one)], &[one]), Prospect::Unreachable);
    }

    #[test]
    fn a_full_server_takes_only_what_it_has() {
        let [one, two, _] = SERVERS;
        assert_eq!(prospect(&SERVERS.map(FullDisk), &[one, two]), Prospect::Replicated);
        assert_eq!(prospect(&SERVERS.map(FullDisk), &[one]), Prospect::Readable);
    }

    #[test]
    fn an_obstacle_must_name_the_fault() {
        let [one, two, three] = SERVERS;
        let check = |obstacle, set| {
            let reported = [BlockedKeySets { obstacle, sets: vec![KeySet(0)] }];
            check_obstacle(&[Cut(one, two), DeadServer(three)], &reported, KeySet(set)).is_ok()
        };
        assert!(check(Obstacle::CopyStalled { from: two, to: one }, 0));
        assert!(check(Obstacle::ServerDown { server: three }, 0));
        assert!(!check(Obstacle::ServerDown { server: three }, 1));
        assert!(!check(Obstacle::ServerDown { server: two }, 0));
        assert!(!check(Obstacle::ServerFull { server: two }, 0));
    }
}
