//! The liveness phase of a random run, after TigerBeetle's liveness mode.
//!
//! ```text
//!   fault phase -> its faults end, lasting ones begin -> within BOUND, and then for a while,
//!   every key set is as `invariants::liveness` demands
//! ```
//!
//! The phase starts wherever the fault phase has ended, usually in the middle of a recovery. The
//! clients keep running. An administrator only reverts earlier drains and replica counts.

mod probe;
mod scenarios;

use std::collections::BTreeMap;

use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, KeySet, Member, ServerId};

use self::probe::{Access, AvailabilityProbe};
use super::driver::RandomDriver;
use crate::faults::lasting::LastingFault;
use crate::invariants::liveness::{self, Prospect};
use crate::rng::Rng;
use crate::stats::counts::Count;
use crate::world::World;

/// The time from the start of the lasting faults within which the cluster must recover. Rule 80
/// may try each of five servers in turn for two missing replicas.
const BOUND: Span = Span::from_millis(150_000);

/// How long the clients run if a disk stalls and chunks are small. An incremental resync then
/// covers one or two writes per round trip, so the clients can outrun it for good. With real
/// chunks, such a copy would soon exceed the size limit of rule 80.
const LOAD_DURING_STALLS: Span = Span::from_millis(50_000);

/// How long the recovery must hold: longer than it takes to notice a cut or a hung disk.
const STABILITY: Span = Span::from_millis(5_000);

/// The same with a disk that stalls, whose next stall may remove it from its key sets again.
const STABILITY_BETWEEN_STALLS: Span = Span::from_millis(2_000);

const POLL_INTERVAL: Span = Span::from_millis(250);

/// The clients get the operations of one failover after this many polls.
const POLLS_PER_GRANT: u32 = 16;

/// What the driver observes during the phase.
struct Observations {
    probe: AvailabilityProbe,
    /// The members of each key set whose disks had a complete replica when the faults began.
    holders: BTreeMap<KeySet, Vec<ServerId>>,
    /// The members of each key set when the faults began.
    members: BTreeMap<KeySet, Vec<Member>>,
    /// The last request for the status.
    status_request: u64,
}

impl RandomDriver<'_> {
    pub(super) fn check_liveness(&mut self, seed: u64) {
        if self.world.violation.is_some() {
            return;
        }
        self.stop_faults();
        self.world.enlarge_change_logs();
        self.wait(self.options.heal_max, disaster_in_progress);
        self.impose_lasting_faults(&mut Rng::new(seed ^ u64::from_be_bytes(*b"for good")));
        let deadline = self.world.now() + BOUND;
        self.world.truth.surplus_removals.clear();
        let configurations = self.world.truth.configurations.iter();
        let holders = configurations.map(|(&set, it)| (set, holders(&self.world, set, it)));
        let holders = holders.collect();
        let configurations = self.world.truth.configurations.iter();
        let members = configurations.map(|(&set, it)| (set, it.members().collect())).collect();
        let probe = AvailabilityProbe::new(&mut self.world);
        let mut seen = Observations { probe, holders, members, status_request: 0 };
        self.revert_moves();

        let faults = self.world.lasting_faults().to_vec();
        let has_stalls = faults.iter().any(|it| matches!(it, LastingFault::StallingDisk(_)));
        let stability = if has_stalls { STABILITY_BETWEEN_STALLS } else { STABILITY };
        let is_slow = has_stalls && self.has_small_chunks();
        let load_until = is_slow.then(|| self.world.now() + LOAD_DURING_STALLS);
        let (mut recovered_at, mut polls) = (None, 0u32);
        while recovered_at.is_none_or(|at| self.world.now() < at + stability) {
            let has_load = load_until.is_none_or(|until| self.world.now() < until);
            if has_load && polls.is_multiple_of(POLLS_PER_GRANT) {
                self.grant_operations(1);
            }
            polls += 1;
            seen.probe.poll(&mut self.world);
            seen.status_request = self.world.ask_metaserver(ClusterRequest::Overview);
            self.wait_for(POLL_INTERVAL);
            if self.world.violation.is_some() {
                return;
            }
            self.end_completed_slow_resync();
            match seen.shortfall(&self.world) {
                None => recovered_at = recovered_at.or(Some(self.world.now())),
                Some(_) if self.world.now() < deadline => recovered_at = None,
                Some(shortfall) => {
                    let message = format!("{shortfall}, with the lasting faults {faults:?}");
                    return self.world.violate(liveness::NAME, message);
                }
            }
            self.world.meta.answers.remove(&seen.status_request);
        }
        for (set, prospect) in Vec::from_iter(seen.prospects(&self.world)) {
            if prospect >= Prospect::Replicated {
                self.world.counts.add(Count::RecoveriesUnderFaults, 1);
            } else if liveness::missing_replica(&self.world, set, prospect).is_some() {
                self.world.counts.add(Count::ObstaclesNamed, 1);
            }
        }
    }

    /// Only the first copy is slow, so that later ones fit between two stalls.
    fn end_completed_slow_resync(&mut self) {
        let configurations = &self.world.truth.configurations;
        let Some(fault_state) = &mut self.world.fault_state else { return };
        fault_state.lasting.retain(|fault| {
            !matches!(*fault, LastingFault::SlowResync(learner, set, _)
                if configurations[&set].members().any(|member| member.server == learner))
        });
    }
}

/// The members that an incremental resync can restore. A disk that has lost writes may be older
/// than the primary's change log, and then needs a full copy (rule 5). So does a new member that
/// stopped before it received the entry that identifies its history.
fn holders(world: &World, set: KeySet, configuration: &Configuration) -> Vec<ServerId> {
    let has_lost_writes = |member: Member| {
        let disk = world.servers.get(&member.server).and_then(|it| it.server_disk.as_ref());
        disk.is_some_and(|it| it.has_lost_writes_of(member.incarnation))
    };
    let is_unidentified = |member: Member| {
        let disk = world.servers.get(&member.server).and_then(|it| it.server_disk.as_ref());
        let mut replicas = disk.into_iter().flat_map(|it| it.recovered_replica());
        replicas.find(|it| it.set == set).is_some_and(|it| {
            it.committed.0 > 0 && it.committed_epoch.0 == 0 && it.window.is_empty()
        })
    };
    let is_stopped = |member: Member| world.running(member.server).is_none();
    let with_data = world.members_with_data(set, configuration);
    let intact = configuration
        .members()
        .filter(|&it| !(has_lost_writes(it) || is_stopped(it) && is_unidentified(it)));
    intact.map(|it| it.server).filter(|it| with_data.contains(it)).collect()
}

/// The repair of a disaster needs an administrator and every server.
fn disaster_in_progress(world: &World) -> Option<String> {
    let may_lose_sets = world.fault_state.as_ref().is_some_and(|it| it.may_lose_sets);
    (may_lose_sets || world.lost_state.is_some()).then(|| "a disaster is not repaired".to_owned())
}

impl Observations {
    fn prospects(&self, world: &World) -> impl Iterator<Item = (KeySet, Prospect)> {
        self.holders.iter().map(|(&set, holders)| {
            // A primary that has been resynced since does not know what an earlier member has
            // missed. That member then needs a full copy, and the space for it (rule 80).
            let knows_changes =
                self.members[&set].contains(&world.truth.configurations[&set].primary);
            // A server deletes a surplus replica (rule 19).
            let is_kept = |&it: &ServerId| !world.truth.surplus_removals.contains(&(set, it));
            let holders = Vec::from_iter(holders.iter().copied().filter(is_kept));
            (set, liveness::prospect(world, set, if knows_changes { &holders } else { &[] }))
        })
    }

    /// The first respect in which the cluster has not recovered.
    fn shortfall(&self, world: &World) -> Option<String> {
        let of_key_set = self.prospects(world).find_map(|(set, prospect)| {
            let shortfall = self.shortfall_of(world, set, prospect)?;
            Some(format!("{set} can be {prospect:?}, but {shortfall}"))
        });
        // A new process may have to wait for a key set that cannot open.
        let can_open = self.prospects(world).all(|(_, prospect)| prospect >= Prospect::Readable);
        let of_server = liveness::unregistered_server(world).filter(|_| can_open);
        let shortfalls = Vec::from_iter(of_server.into_iter().chain(of_key_set));
        (!shortfalls.is_empty()).then(|| shortfalls.join("; "))
    }

    fn shortfall_of(&self, world: &World, set: KeySet, prospect: Prospect) -> Option<String> {
        let is_served = |access| self.probe.is_served(world.now(), set, access);
        match liveness::missing_replica(world, set, prospect) {
            Some(state) if prospect >= Prospect::Replicated => Some(state),
            Some(state) if prospect >= Prospect::Readable && !is_served(Access::Read) => {
                Some(format!("it serves no reads: {state}"))
            }
            Some(state) => {
                self.check_obstacle(world, set, prospect).err().map(|it| format!("{it}: {state}"))
            }
            None if !is_served(Access::Read) => Some("it serves no reads".to_owned()),
            None if prospect == Prospect::Writable && !is_served(Access::Write) => {
                Some("it accepts no writes".to_owned())
            }
            None => None,
        }
    }

    fn check_obstacle(&self, world: &World, set: KeySet, prospect: Prospect) -> Result<(), String> {
        let Some(ClusterAnswer::Overview(overview)) = world.meta.answers.get(&self.status_request)
        else {
            return Err("there is no status".to_owned());
        };
        let mut faults = world.lasting_faults().to_vec();
        if prospect == Prospect::Unreachable {
            // A process without its predecessor's data is not admitted yet, and so is down.
            let waiting = world.servers.values().filter(|server| server.member().is_none());
            faults.extend(waiting.map(|server| LastingFault::DeadServer(server.id)));
        }
        liveness::check_obstacle(&faults, &overview.obstacles, set)
    }
}
