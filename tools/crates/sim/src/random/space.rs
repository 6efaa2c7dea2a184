//! Space: servers fill up and have room again, at times and to levels that are drawn.
//!
//! A server's level does not depend on what it holds. What matters is which servers are full, which
//! ones know of it, and what the metaserver moves meanwhile. All draws come from a generator of
//! their own, so that runs without measured space do not depend on this file.
//!
//! After the run has healed, the metaserver must know the size of every key set, and must place
//! replicas by those sizes (rule 36).

use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::space::Level;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::ServerId;

use super::driver::Driver;
use crate::faults::Fault;
use crate::rng::Rng;
use crate::space::PERCENT;
use crate::world::World;

/// Long enough for all servers to measure and report, even by a slow clock.
const REPORTED: Span = Span::from_millis(1_500);

/// The levels of servers over a run.
#[derive(Clone, Debug)]
pub(super) struct Filling {
    rng: Rng,
    /// Longest pause between two changes.
    gap_max: Span,
    next: Time,
    begun: bool,
}

impl Filling {
    pub fn new(seed: u64) -> Filling {
        let mut rng = Rng::new(seed.rotate_left(29) ^ 0x6e6f_2072_6f6f_6d21);
        let gap_max = Span::from_millis([60, 400, 2_000][rng.below(3) as usize]);
        Filling { rng, gap_max, next: Time(0), begun: false }
    }
}

impl Driver<'_> {
    /// Lets a server fill up or have room again, if that is due. The first call has all servers
    /// measure their space.
    pub(super) fn fill_in_time(&mut self) {
        let now = self.world.now();
        let servers: Vec<_> = self.world.servers.keys().copied().collect();
        let Some(filling) = &mut self.filling else { return };
        if now < filling.next {
            return;
        }
        filling.next = now + filling.rng.span(Span::ZERO, filling.gap_max);
        if !std::mem::replace(&mut filling.begun, true) {
            for server in servers {
                self.world.strike(Fault::Space(server, Level::Ok));
            }
            return;
        }
        let levels = [Level::Ok, Level::Soft, Level::High, Level::Hard];
        let level = levels[filling.rng.weighted(&[5, 1, 4, 3])];
        if let Some(&server) = filling.rng.pick(&servers) {
            self.world.strike(Fault::Space(server, level));
        }
    }

    /// Checks the reported sizes. Then drains a holder of the large key set: it must go to a server
    /// with room for it although other files fill most of that disk, and not to one without room.
    pub(super) fn check_sizes(&mut self) {
        let is_measured = self.world.siege.as_ref().is_some_and(|it| !it.levels.is_empty());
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
        // The last one has room. With 80 % of other files, the others have room for all key sets
        // but the large one.
        let (Some(&drained), Some(roomy)) = (holders.first(), others.pop()) else { return };
        if let Some(siege) = &mut self.world.siege {
            siege.other_files.extend(others.iter().map(|&it| (it, 80 * PERCENT)));
        }
        self.wait_for(REPORTED);
        let is_unmoved = self.world.meta.disk.set(large).is_some_and(|row| row.target == holders);
        let asked =
            self.world.ask_metaserver(ClusterRequest::Drain { server: drained, drained: true });
        self.wait(self.options.heal_max, |world| {
            (!world.meta.answers.contains_key(&asked)).then(|| "a drain is not answered".to_owned())
        });
        if !matches!(self.world.meta.answers.get(&asked), Some(ClusterAnswer::Moving { .. })) {
            return self.blame("healed", format!("the drain of {drained} is refused"));
        }
        self.wait(self.options.heal_max, |world| {
            let mut configurations =
                world.meta.disk.sets().filter_map(|it| it.configuration.as_ref());
            let holds = configurations.any(|it| it.members().any(|it| it.server == drained));
            holds.then(|| format!("{drained} is not drained, although {roomy} has room"))
        });
        let target = self.world.meta.disk.set(large).map(|row| row.target.clone());
        if let Some(server) = target.iter().flatten().find(|it| is_unmoved && others.contains(it)) {
            self.blame("fits", format!("{large} is placed on {server}, which has no room for it"));
        }
        if let Some(siege) = &mut self.world.siege {
            siege.other_files.clear();
        }
        self.world.strike(Fault::Drain(drained, false));
        self.settle();
    }
}

/// A key set whose size the metaserver does not know as its primary measures it.
fn wrong_size(world: &World) -> Option<String> {
    let meta = &world.meta.running.as_ref()?.machine;
    world.meta.disk.sets().find_map(|row| {
        let real = world.size_at(row.configuration.as_ref()?.primary.server, row.set);
        let known = meta.size_of(row.set);
        (known != real).then(|| format!("{} has {real:?}, the metaserver knows {known:?}", row.set))
    })
}
