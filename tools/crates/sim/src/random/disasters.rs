//! Disasters beyond the fault budget, and the operator who repairs them with `rebuild`, `recover`
//! and `revive`.
//!
//! All other faults and the clients continue during a disaster. Acknowledged writes may be lost in
//! it, but only together with a new loss epoch, and every invariant stays in force.

use std::collections::BTreeMap;

use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, Member, ServerId};
use tandem_protocol::view::SetState;

use super::driver::RandomDriver;
use crate::Node;
use crate::faults::Fault;
use crate::random::features::{Feature, Features};
use crate::rng::Rng;

/// How long a replica is isolated at most before the other members are destroyed.
const ISOLATION_MAX: Span = Span::from_millis(2_000);

/// The longest pause between two commands of the operator for one key set.
const COMMAND_GAP_MAX: Span = Span::from_millis(400);

/// Where the operator prefers `recover`, a key set is revived only after it was lost this long.
const RECOVER_TIMEOUT: Span = Span::from_millis(4_000);

/// After the loss of a host, the operator waits until placement has extended the targets of the
/// lost key sets. A key set that reopens earlier can get its replicas without a replacement.
const HOST_LOSS_DELAY: Span = Span::from_millis(2_000);

/// The disasters of a run.
#[derive(Clone, Debug)]
pub(super) struct Disasters {
    rng: Rng,
    /// The enabled kinds.
    kinds: Vec<Feature>,
    /// Longest pause between two disasters.
    gap_max: Span,
    next: Option<Time>,
    isolation: Option<Isolation>,
    repairs: BTreeMap<KeySet, Repair>,
    /// When the operator next checks for members whose disks will not return.
    next_fencing: Time,
}

/// A replica is cut off, so that it is stale when the other members of its key set are destroyed.
#[derive(Clone, Copy, Debug)]
struct Isolation {
    set: KeySet,
    survivor: ServerId,
    until: Time,
}

/// The operator's plan for a lost key set.
#[derive(Clone, Copy, Debug)]
struct Repair {
    next_command: Time,
    revive_from: Time,
}

impl Disasters {
    pub fn new(seed: u64, features: Features) -> Option<Disasters> {
        let mut rng = Rng::new(seed.rotate_left(23) ^ 0x6469_7361_7374_6572);
        let mut kinds = vec![Feature::Rebuild, Feature::Recover, Feature::Revive];
        kinds.retain(|it| features.has(*it));
        let gap_max = Span::from_millis([4_000, 15_000, 40_000][rng.below(3) as usize]);
        let (next, isolation, repairs) = (None, None, BTreeMap::new());
        (!kinds.is_empty()).then_some(Disasters {
            rng,
            kinds,
            gap_max,
            next,
            isolation,
            repairs,
            next_fencing: Time(0),
        })
    }

    /// Whether members are about to be destroyed.
    pub fn is_isolating(&self) -> bool {
        self.isolation.is_some()
    }

    /// Whether the operator both rebuilds the state and reopens key sets.
    pub fn accepts_host_loss(&self) -> bool {
        self.kinds.contains(&Feature::Rebuild) && self.reopens()
    }

    /// Whether the operator accepts the loss of key sets.
    fn reopens(&self) -> bool {
        self.kinds != [Feature::Rebuild]
    }
}

impl RandomDriver<'_> {
    /// Starts or continues a disaster, if one is due.
    pub(super) fn cause_disaster_if_due(&mut self) {
        let now = self.world.now();
        let Some(disasters) = &mut self.disasters else { return };
        if let Some(isolation) = disasters.isolation {
            if now >= isolation.until {
                disasters.isolation = None;
                self.destroy_all_but(isolation);
            }
            return;
        }
        if self.world.lost_state.is_some() {
            return;
        }
        let (rng, gap_max) = (&mut disasters.rng, disasters.gap_max);
        if now < *disasters.next.get_or_insert_with(|| now + rng.span(Span::ZERO, gap_max)) {
            return;
        }
        // A rebuild must lose nothing if no replica is missing, so wait for that where losses are
        // not accepted.
        if !disasters.reopens() && !self.world.is_at_rest() {
            return;
        }
        if self.is_rollback_pending() {
            return;
        }
        let Some(disasters) = &mut self.disasters else { return };
        disasters.next = None;
        let set = KeySet(disasters.rng.below(self.world.settings.key_sets.into()) as u16);
        match disasters.rng.pick(&disasters.kinds) {
            Some(Feature::Rebuild) => self.lose_metaserver_state(set),
            Some(Feature::Recover) => self.leave_old_replicas(set),
            _ => self
                .members_of(set)
                .into_iter()
                .for_each(|it| self.world.inject(Fault::Destroy(it.server))),
        }
    }

    fn members_of(&self, set: KeySet) -> Vec<Member> {
        let configuration = self.world.truth.configurations.get(&set);
        configuration.iter().flat_map(|it| it.members()).collect()
    }

    /// Loses the metaserver's state, and sometimes a member of `set` with it.
    fn lose_metaserver_state(&mut self, set: KeySet) {
        let members = self.members_of(set);
        let Some(disasters) = &mut self.disasters else { return };
        let may_lose = disasters.reopens();
        self.world.inject(Fault::LoseState { may_lose });
        if may_lose
            && disasters.rng.chance(400_000)
            && let Some(&Member { server, .. }) = disasters.rng.pick(&members)
        {
            self.world.inject(Fault::Destroy(server));
        }
    }

    /// Loses `set` in a way that leaves an old replica: stale, or on the disk of a fenced server.
    fn leave_old_replicas(&mut self, set: KeySet) {
        let (members, now) = (self.members_of(set), self.world.now());
        let Some(disasters) = &mut self.disasters else { return };
        if self.world.settings.durable && disasters.rng.chance(400_000) {
            return members.into_iter().for_each(|it| self.world.inject(Fault::Fence(it)));
        }
        let Some(&Member { server: survivor, .. }) = disasters.rng.pick(&members) else { return };
        let until = now + disasters.rng.span(ISOLATION_MAX.scaled(1, 5), ISOLATION_MAX);
        disasters.isolation = Some(Isolation { set, survivor, until });
        self.world.inject(Fault::Isolate(Node::Server(survivor)));
    }

    fn destroy_all_but(&mut self, Isolation { set, survivor, .. }: Isolation) {
        for server in self.members_of(set).iter().map(|it| it.server).filter(|it| *it != survivor) {
            self.world.inject(Fault::Destroy(server));
        }
        self.world.inject(Fault::MendAll);
    }

    /// A server with an old disk image waits while a key set may need its newest disk. After a
    /// disaster has destroyed the other members, only fencing ends that wait (rule 11).
    fn fence_missing_disks(&mut self) {
        let world = &self.world;
        let is_waiting =
            |it: &Member| world.running(it.server).is_some_and(|it| it.member.is_none());
        let rows = world.meta.disk.sets().filter(|it| it.state != SetState::Lost);
        let configurations = rows.filter_map(|it| it.configuration.as_ref());
        let down = configurations.filter(|it| !it.members().any(|it| world.truth.is_alive(it)));
        let missing: Vec<Member> = down.flat_map(|it| it.members()).filter(is_waiting).collect();
        missing.into_iter().for_each(|it| self.world.inject(Fault::Fence(it)));
    }

    /// Reopens lost key sets. The operator repeats each command until it has taken effect.
    pub(super) fn repair_losses(&mut self) {
        let Some(disasters) = &mut self.disasters else { return };
        self.world.end_disaster_if_replicated();
        if self.script.is_some() {
            return;
        }
        let (now, grace) = (self.world.now(), self.world.settings.timing.grace);
        if !self.world.fault_state.as_ref().is_some_and(|it| it.may_lose_sets) {
            disasters.next_fencing = now + RECOVER_TIMEOUT;
        } else if now >= disasters.next_fencing {
            disasters.next_fencing = now + RECOVER_TIMEOUT;
            return self.fence_missing_disks();
        }
        let rows = self.world.meta.disk.sets().filter(|it| it.state == SetState::Lost);
        let lost: Vec<KeySet> = rows.map(|it| it.set).collect();
        disasters.repairs.retain(|set, _| lost.contains(set));
        let delay = self.lost_server.map_or(Span::ZERO, |_| HOST_LOSS_DELAY);
        for set in lost {
            let Disasters { rng, kinds, repairs, .. } = disasters;
            let repair = repairs.entry(set).or_insert_with(|| {
                let recovers = kinds.contains(&Feature::Recover)
                    && (!kinds.contains(&Feature::Revive) || rng.chance(700_000));
                // No operator is faster than the lease of a deposed primary.
                let next_command = now + grace + grace + delay;
                let revive_from = if recovers { now + RECOVER_TIMEOUT } else { now };
                Repair { next_command, revive_from }
            });
            if now < repair.next_command {
                continue;
            }
            repair.next_command = now + rng.span(Span::ZERO, COMMAND_GAP_MAX);
            if now >= repair.revive_from {
                self.world.inject(Fault::Revive(set));
            } else if let Some(&server) = rng.pick(&self.world.holders_of_old_replica(set)) {
                self.world.inject(Fault::Recover(set, server));
            }
        }
    }
}
