//! Liveness: within a bounded time after the last fault, every key set is available and fully
//! replicated.
//!
//! This check inspects the entire world. Every key set has its target number of members. All
//! members are alive and act in the same configuration, and the primary would serve a read now. The
//! metaserver has a link to every server, no link is half-open, and every recovery is complete.
//! With the majority store, all listed metaservers vote in the active term.

use tandem_protocol::records::RecoveryStep;
use tandem_protocol::types::{KeySet, Member, ServerId};
use tandem_protocol::view::SetState;

use crate::Node;
use crate::world::World;

/// Why the world has not healed yet; none if it has.
#[must_use]
pub fn obstacle(world: &World) -> Option<String> {
    world
        .majority_obstacle()
        .or_else(|| unavailable(world))
        .or_else(|| under_replicated(world))
        .or_else(|| unfinished(world))
        .or_else(|| super::damage_repaired::obstacle(world))
}

/// Finds a server without a control link, a half-open link or a recovery in progress. Each of them
/// leads to further changes.
fn unfinished(world: &World) -> Option<String> {
    let running = world.servers.values().filter(|it| it.running.is_some());
    let mut unheard = running.filter(|it| !world.is_attached(it.id));
    if let Some(server) = unheard.next() {
        return Some(format!("{} has no link to the metaserver", server.id));
    }
    if let Some(link) = world.half_open() {
        return Some(format!("one end of link {} has not heard that it is down", link.0));
    }
    let mut open = world.meta.disk.recoveries().filter(|it| it.step != RecoveryStep::Done);
    open.next().map(|it| format!("recovery {} of {} is at {:?}", it.id.0, it.failed, it.step))
}

/// Finds a key set without a serving primary.
#[must_use]
pub fn unavailable(world: &World) -> Option<String> {
    if world.meta.running.is_none() {
        return Some("the metaserver is down".to_owned());
    }
    for set in 0..world.settings.key_sets {
        let set = KeySet(set);
        let Some(row) = world.meta.disk.set(set) else { return Some(format!("{set} is unborn")) };
        let Some(configuration) = &row.configuration else {
            return Some(format!("{set} has no configuration"));
        };
        if row.state == SetState::Lost {
            return Some(format!("{set} is lost"));
        }
        if !world.truth.is_alive(configuration.primary) {
            return Some(format!("{set}: its primary {} is dead", configuration.primary));
        }
        if !serves(world, set, configuration.primary) {
            return Some(format!("{set}: its primary {} does not serve", configuration.primary));
        }
    }
    None
}

/// Whether `primary` would serve a read of `set` now, or after the read wakes it from idle.
pub(super) fn serves(world: &World, set: KeySet, primary: Member) -> bool {
    let Some(node) = world.servers.get(&primary.server) else { return false };
    let reading = node.host.clock.read(world.now());
    let running = node.running.as_ref().filter(|it| it.member == Some(primary));
    let replica = running.and_then(|it| it.worker.replica(set));
    let is_idle = running.is_some_and(|it| it.worker.is_idle());
    replica.is_some_and(|it| {
        it.serves_reads(reading, &world.settings.timing) || is_idle && it.is_primary()
    })
}

/// Finds a key set whose live members differ from its target.
#[must_use]
pub fn under_replicated(world: &World) -> Option<String> {
    let alive = world.servers.keys().filter(|&&id| world.alive_at(Node::Server(id)).is_some());
    let alive = alive.count();
    let copies = usize::from(world.settings.copies).min(alive);
    for row in world.meta.disk.sets() {
        let set = row.set;
        let Some(configuration) = &row.configuration else { continue };
        let dead = configuration.members().find(|&member| !world.truth.is_alive(member));
        if let Some(dead) = dead {
            return Some(format!("{set}: its member {dead} is dead"));
        }
        if configuration.copies() < copies {
            return Some(format!("{set} has {} copies of {copies}", configuration.copies()));
        }
        let measured =
            world.fault_state.as_ref().is_some_and(|fault_state| !fault_state.levels.is_empty());
        let raised = world.fault_state.as_ref().and_then(|fault_state| fault_state.rebuilt_copies);
        if measured && configuration.copies() > raised.unwrap_or(copies) {
            return Some(format!("{set} has {} copies of {copies}", configuration.copies()));
        }
        if !world.members_agree(set, configuration) {
            return Some(format!("{set}: its members do not all act in {}", configuration.epoch));
        }
        let is_missing = |server: &&ServerId| {
            let runs = world.alive_at(Node::Server(**server)).is_some();
            runs && configuration.members().all(|member| member.server != **server)
        };
        if let Some(server) = row.target.iter().find(is_missing) {
            return Some(format!("{set}: {server} should hold it, and does not"));
        }
        let is_down = |it: &&ServerId| world.alive_at(Node::Server(**it)).is_none();
        if let Some(server) = row.target.iter().find(is_down).filter(|_| row.target.len() <= alive)
        {
            return Some(format!("{set}: {server} is down, and no other server has taken over"));
        }
        if row.target.first() != Some(&configuration.primary.server) {
            return Some(format!("{set}: {} is not its preferred primary", configuration.primary));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    //! Goal: `obstacle` finds that a world is not healed.
    //! Method: a world in which nothing was started.

    use super::*;
    use crate::WorldSettings;
    use crate::trace::Trace;

    #[test]
    fn a_world_that_never_started_is_not_healed() {
        let mut world = World::new(WorldSettings::quiet(3, 2, 4), 1, Trace::default());
        assert!(obstacle(&world).is_some());
        world.start(Node::Meta);
        assert!(obstacle(&world).is_some());
    }
}
