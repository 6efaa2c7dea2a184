//! Disk rollbacks: a server or its clone starts from an earlier image of the server's disk. A
//! damaged log also returns to an image, but its server detects that (rule 75).
//!
//! Images are taken at any time, like a hypervisor's snapshots. A disk is rolled back only if every
//! key set has another member with a complete disk, running or not.

use tandem_protocol::time::Span;

use super::driver::RandomDriver;
use super::schedule::Schedule;
use crate::Node;
use crate::faults::Fault;
use crate::rng::Rng;

/// The images of a run.
#[derive(Clone, Debug)]
pub(super) struct Images {
    schedule: Schedule,
    /// A disk was rolled back, and replication has not been complete since.
    open: bool,
}

impl Images {
    pub fn new(seed: u64) -> Images {
        let rng = Rng::new(seed.rotate_left(41) ^ 0x6f6c_6420_6469_736b);
        Images { schedule: Schedule::new(rng, [100, 800, 3_000]), open: false }
    }
}

impl RandomDriver<'_> {
    /// Whether a disk was rolled back and has not been replaced yet. Only the metaserver's state
    /// and the other replicas reveal a rollback, so losing them now is beyond the guarantees.
    pub(super) fn is_rollback_pending(&self) -> bool {
        self.images.as_ref().is_some_and(|it| it.open) && !self.world.is_fully_replicated()
    }

    /// After some power cuts, damages the log of a server, which then starts before the others.
    pub(super) fn damage_log_after_power_cut(&mut self) {
        let now = self.world.now();
        let servers = self.world.server_ids();
        let is_disaster_due = self.disasters.as_ref().is_some_and(|it| it.is_isolating());
        let Some(images) = self.images.as_mut() else { return };
        let rng = &mut images.schedule.rng;
        let Some(&victim) = rng.pick(&servers) else { return };
        if images.open
            || is_disaster_due
            || self.world.lost_state.is_some()
            || !rng.chance(500_000)
            || !self.world.is_within_budget(Fault::DamageLog(victim))
        {
            return;
        }
        images.open = true;
        self.world.inject(Fault::DamageLog(victim));
        // The metaserver waits a few seconds for the other servers.
        let late = rng.span(Span::ZERO, Span::from_millis(9_000));
        self.starts.retain(|(node, _)| !matches!(node, Node::Server(_)));
        let start = |&it| (Node::Server(it), if it == victim { now } else { now + late });
        self.starts.extend(servers.iter().map(start));
    }

    /// Takes or restores an image, if that is due.
    pub(super) fn restore_image_if_due(&mut self) {
        let now = self.world.now();
        let servers = self.world.server_ids();
        let is_disaster_due = self.disasters.as_ref().is_some_and(|it| it.is_isolating());
        let Some(images) = &mut self.images else { return };
        let Some(rng) = images.schedule.poll(now) else { return };
        let Some(&server) = rng.pick(&servers) else { return };
        if rng.chance(500_000) {
            return self.world.inject(Fault::TakeImage(server));
        }
        // See `is_rollback_pending`.
        if self.world.lost_state.is_some() || is_disaster_due {
            images.open = true;
            return;
        }
        if rng.chance(300_000) {
            return self.world.inject(Fault::Clone(server));
        }
        images.open &= !self.world.is_fully_replicated();
        let is_damage = rng.chance(500_000);
        let fault = if is_damage { Fault::DamageLog(server) } else { Fault::PutBack(server) };
        if !images.open && self.world.is_within_budget(fault) {
            images.open = true;
            self.world.inject(fault);
            if self.world.alive_at(Node::Server(server)).is_none() {
                // Other servers may be back before this one, or after it.
                let away = rng.span(Span::from_millis(2), Span::from_millis(900));
                self.starts.retain(|(node, _)| *node != Node::Server(server));
                self.starts.push((Node::Server(server), now + away));
            }
        }
    }
}
