//! Damaged tables and comparisons in a random world (rules 76 and 77).
//!
//! Damage has no budget: any replica of any server can lose rows, and the other faults may then
//! remove the last member that has them. Such a loss lasts for a while, and is then undone by
//! `DamageFault::Restore`. All other damage is left to the servers to repair.

use std::collections::BTreeMap;

use tandem_protocol::damage::KeyRange;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{KeySet, ServerId};
use tandem_replication::replica::{Comparison, Replica};

use super::driver::RandomDriver;
use super::options::one_of;
use crate::faults::Fault;
use crate::faults::damage::DamageFault;
use crate::invariants::damage_repaired;
use crate::rng::Rng;
use crate::stats::counts::Count;
use crate::world::World;

/// The longest time for the comparison of one page in a healed world.
const PAGE_TIMEOUT: Span = Span::from_millis(20_000);

#[derive(Clone, Debug)]
pub(super) struct DamageFaults {
    rng: Rng,
    /// The longest time between two losses of rows.
    gap_max: Span,
    /// The probability that a second server loses rows of the same key set at once.
    double_ppm: u64,
    /// How long keys stay lost on all members.
    loss_span: Span,
    next_loss: Time,
    next_comparison: Time,
    /// When the lost keys of each key set are restored.
    restorations: BTreeMap<KeySet, Time>,
    /// A key set that is not restored before this server, which has its keys, has registered.
    pub awaited: Option<(KeySet, ServerId)>,
}

impl DamageFaults {
    pub fn new(seed: u64, world: &mut World) -> DamageFaults {
        world.use_damage();
        let mut rng = Rng::new(seed ^ u64::from_be_bytes(*b"badblock"));
        DamageFaults {
            gap_max: Span::from_millis(one_of(&mut rng, [100, 600, 3_000])),
            double_ppm: one_of(&mut rng, [0, 50_000, 300_000]),
            loss_span: Span::from_millis(one_of(&mut rng, [0, 100, 1_000])),
            next_loss: Time(0),
            next_comparison: Time(0),
            restorations: BTreeMap::new(),
            awaited: None,
            rng,
        }
    }
}

/// The servers that have rows of `set`, in any role, running or not. Learners are listed three
/// times, because resyncs are short.
fn candidates(world: &World, set: KeySet) -> Vec<ServerId> {
    let weight = |server| match world.replica_at(server, set) {
        _ if world.rows_of(server, set).is_empty() => 0,
        Some(replica) if replica.is_learner() => 3,
        Some(_) | None => 1,
    };
    world.servers.keys().flat_map(|&it| std::iter::repeat_n(it, weight(it))).collect()
}

impl RandomDriver<'_> {
    pub(super) fn damage_if_due(&mut self) {
        let (now, world) = (self.world.now(), &mut self.world);
        let Some(faults) = &mut self.damage else { return };
        let rng = &mut faults.rng;
        let set = KeySet(rng.below(world.settings.key_sets.into()) as u16);
        if faults.next_loss <= now {
            faults.next_loss = now + rng.span(Span::ZERO, faults.gap_max);
            // A key set that loses keys all the time would never be fully replicated again.
            let is_spared = world.was_lost_recently(set) && rng.chance(900_000);
            let servers = if is_spared { Vec::new() } else { candidates(world, set) };
            for _ in 0..=u8::from(rng.chance(faults.double_ppm)) {
                let Some(&server) = rng.pick(&servers) else { break };
                let fault = DamageFault::LoseRows { seed: rng.next_u64() };
                world.inject(Fault::Damage(server, set, fault));
            }
        }
        if faults.next_comparison <= now {
            faults.next_comparison = now + rng.span(Span::ZERO, faults.gap_max.scaled(1, 4));
            if let Some(&server) = rng.pick(&secondaries(world, set)) {
                let fault = DamageFault::Compare { seed: rng.next_u64() };
                world.inject(Fault::Damage(server, set, fault));
            }
        }
    }

    /// Ends the losses of keys on all members that have lasted long enough.
    pub(super) fn restore_lost_keys(&mut self) {
        let (now, world) = (self.world.now(), &mut self.world);
        let Some(faults) = &mut self.damage else { return };
        faults.awaited.take_if(|(_, server)| world.servers[server].member().is_some());
        for set in (0..world.settings.key_sets).map(KeySet) {
            if !world.note_lost_keys(set) || faults.awaited.is_some_and(|it| it.0 == set) {
                faults.restorations.remove(&set);
                continue;
            }
            let due = *faults.restorations.entry(set).or_insert(now + faults.loss_span);
            let members = world.members_with_data(set, &world.truth.configurations[&set]);
            if let Some(&server) = members.first().filter(|_| due <= now && self.script.is_none()) {
                world.inject(Fault::Damage(server, set, DamageFault::Restore));
            }
        }
    }

    /// Changes rows of a secondary in a healed world, and requires that a complete comparison
    /// repairs them. A follower read or a failover would serve those rows, so there are none.
    pub(super) fn check_comparison(&mut self) {
        let world = &mut self.world;
        let Some(faults) = self.damage.as_mut().filter(|_| world.violation.is_none()) else {
            return;
        };
        let rng = &mut faults.rng;
        let set = KeySet(rng.below(world.settings.key_sets.into()) as u16);
        let Some(&server) = rng.pick(&secondaries(world, set)) else { return };
        let keys = world.draw_range(server, set, rng);
        let rows = world.draw_remains(server, set, &keys, rng);
        world.diverge_rows(server, set, keys, rows);

        let mut unchecked = Some(KeyRange::ALL);
        let end = world.now() + self.options.heal_max;
        while let Some(keys) = unchecked.clone().filter(|_| self.world.violation.is_none()) {
            let state =
                |world: &World| world.replica_at(server, set).map(|it| it.comparison().clone());
            self.world.compare_page(server, set, keys.after);
            self.wait(PAGE_TIMEOUT, |world| {
                let is_running = state(world) == Some(Comparison::Running);
                is_running.then(|| format!("{server} still compares a page of {set}"))
            });
            if let Some(Comparison::Done { through, .. }) = state(&self.world) {
                self.world.counts.add(Count::ComparedPages, 1);
                unchecked = through.map(|key| KeyRange { after: Some(key), through: None });
            } else if self.world.now() < end {
                self.wait_for(Span::from_millis(10));
            } else {
                let message = format!("{server} cannot compare {set}");
                self.world.violate(damage_repaired::NAME, message);
            }
        }
        if let Err(message) = self.world.check_rows(server, set) {
            self.world.violate(damage_repaired::NAME, message);
        }
        // The real store syncs a repair at once, and this disk only with the next write. A crash
        // before that would bring back the changed rows, which only a comparison can find.
        let disk = self.world.servers.get_mut(&server).and_then(|it| it.server_disk.as_mut());
        disk.into_iter().for_each(|disk| disk.sync_all());
    }
}

fn secondaries(world: &World, set: KeySet) -> Vec<ServerId> {
    let is_secondary =
        |it: &ServerId| world.replica_at(*it, set).is_some_and(Replica::is_secondary);
    world.servers.keys().copied().filter(is_secondary).collect()
}
