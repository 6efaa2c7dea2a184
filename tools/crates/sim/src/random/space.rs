//! Disk space faults: servers reach random usage levels at random times.
//!
//! A server's level does not depend on its data. What matters is which servers are full, which
//! servers know that, and what the metaserver moves meanwhile.
//!
//! After the run has healed, the metaserver must know the size of every key set, and must place
//! replicas by those sizes (rule 51).

use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

use super::driver::RandomDriver;
use super::features::Feature;
use super::schedule::Schedule;
use crate::faults::Fault;
use crate::rng::Rng;
use crate::storage::space::PERCENT;
use crate::world::World;

/// Long enough for all servers to measure and report, even by a slow clock.
const REPORTED: Span = Span::from_millis(1_500);

/// The levels of servers over a run.
#[derive(Clone, Debug)]
pub(super) struct SpaceFaults {
    schedule: Schedule,
    begun: bool,
}

impl SpaceFaults {
    pub fn new(seed: u64) -> SpaceFaults {
        let rng = Rng::new(seed.rotate_left(29) ^ 0x6e6f_2072_6f6f_6d21);
        SpaceFaults { schedule: Schedule::new(rng, [60, 400, 2_000]), begun: false }
    }
}

impl RandomDriver<'_> {
    /// Changes a server's usage level, if that is due. The first call makes all servers measure
    /// their space.
    pub(super) fn change_space_if_due(&mut self) {
        let now = self.world.now();
        let Some(space_faults) = &mut self.space_faults else { return };
        let Some(rng) = space_faults.schedule.poll(now) else { return };
        let servers = self.world.server_ids();
        if !std::mem::replace(&mut space_faults.begun, true) {
            if let Some(fault_state) = &mut self.world.fault_state {
                fault_state.exhausts_disks = self.features.has(Feature::Draining);
            }
            for server in servers {
                self.world.inject(Fault::Space(server, SpaceLevel::Ok));
            }
            return;
        }
        let levels = [SpaceLevel::Ok, SpaceLevel::Soft, SpaceLevel::High, SpaceLevel::Hard];
        let level = levels[rng.weighted(&[5, 1, 4, 3])];
        if let Some(&server) = rng.pick(&servers) {
            self.world.inject(Fault::Space(server, level));
        }
    }

    /// Checks the reported sizes. Then drains a holder of the large key set, which must move to the
    /// only server with enough free space, although other files fill most of that disk.
    pub(super) fn check_sizes(&mut self) {
        let is_measured = self.world.fault_state.as_ref().is_some_and(|it| !it.levels.is_empty());
        if !is_measured || self.world.violation.is_some() {
            return;
        }
        self.wait(self.options.heal_max, wrong_size);
        let large = self.world.large_set();
        let Some(holders) = self.world.meta.disk.set(large).map(|row| row.target.clone()) else {
            return;
        };
        let others = self.world.servers.keys().copied().filter(|it| !holders.contains(it));
        let mut others: Vec<ServerId> = others.collect();
        // The last server has enough space. With 80 % of other files, the others have space for all
        // key sets but the large one.
        let (Some(&drained), Some(spacious)) = (holders.first(), others.pop()) else { return };
        if let Some(fault_state) = &mut self.world.fault_state {
            fault_state.other_files.extend(others.iter().map(|&it| (it, 80 * PERCENT)));
        }
        self.wait_for(REPORTED);
        let is_unmoved = self.world.meta.disk.set(large).is_some_and(|row| row.target == holders);
        let asked =
            self.world.ask_metaserver(ClusterRequest::Drain { server: drained, drained: true });
        self.wait(self.options.heal_max, |world| {
            (!world.meta.answers.contains_key(&asked)).then(|| "a drain is not answered".to_owned())
        });
        if !matches!(self.world.meta.answers.get(&asked), Some(ClusterAnswer::Moving { .. })) {
            return self.world.violate("healed", format!("the drain of {drained} is refused"));
        }
        self.wait(self.options.heal_max, |world| {
            let mut configurations =
                world.meta.disk.sets().filter_map(|it| it.configuration.as_ref());
            let holds = configurations.any(|it| it.members().any(|it| it.server == drained));
            holds.then(|| format!("{drained} is not drained, although {spacious} has room"))
        });
        let target = self.world.meta.disk.set(large).map(|row| row.target.clone());
        if let Some(server) = target.iter().flatten().find(|it| is_unmoved && others.contains(it)) {
            let message = format!("{large} is placed on {server}, which has no room for it");
            self.world.violate("fits", message);
        }
        if let Some(fault_state) = &mut self.world.fault_state {
            fault_state.other_files.clear();
        }
        self.world.inject(Fault::Drain(drained, false));
        self.settle();
    }
}

/// Finds a key set whose size on the metaserver differs from its primary's measurement.
fn wrong_size(world: &World) -> Option<String> {
    let meta = &world.meta.running.as_ref()?.machine;
    world.meta.disk.sets().find_map(|row| {
        let real = world.size_at(row.configuration.as_ref()?.primary.server, row.set);
        let known = meta.size_of(row.set);
        (known != real).then(|| format!("{} has {real:?}, the metaserver knows {known:?}", row.set))
    })
}
