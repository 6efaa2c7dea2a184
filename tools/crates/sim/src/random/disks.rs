//! Disks that go back in time: a server starts from an earlier image of its disk, or a clone of it
//! does.
//!
//! Images are taken at any moment, as a hypervisor takes them. An image is put back only if every
//! key set has another member whose disk is complete, whether its server runs or not. All draws
//! come from a generator of their own, so that runs without images do not depend on this file.

use tandem_protocol::time::{Span, Time};

use super::driver::Driver;
use crate::Node;
use crate::faults::Fault;
use crate::rng::Rng;

/// The images of a run.
#[derive(Clone, Debug)]
pub(super) struct Images {
    rng: Rng,
    /// Longest pause between two images or restorations.
    gap_max: Span,
    next: Time,
    /// A disk was put back, and redundancy has not been whole since.
    open: bool,
}

impl Images {
    pub fn new(seed: u64) -> Images {
        let mut rng = Rng::new(seed.rotate_left(41) ^ 0x6f6c_6420_6469_736b);
        let gap_max = Span::from_millis([100, 800, 3_000][rng.below(3) as usize]);
        Images { rng, gap_max, next: Time(0), open: false }
    }
}

impl Driver<'_> {
    /// Whether a disk was rolled back and has not been replaced yet. Only the metaserver's state
    /// and the other replicas reveal a rollback, so losing them now is beyond the guarantees.
    pub(super) fn is_rollback_pending(&self) -> bool {
        self.images.as_ref().is_some_and(|it| it.open) && !self.world.is_whole()
    }

    /// Takes an image or puts one back, if it is time for that.
    pub(super) fn restore_in_time(&mut self) {
        let now = self.world.now();
        let servers: Vec<_> = self.world.servers.keys().copied().collect();
        let is_disaster_due = self.disasters.as_ref().is_some_and(|it| it.is_isolating());
        let Some(images) = &mut self.images else { return };
        if now < images.next {
            return;
        }
        images.next = now + images.rng.span(Span::ZERO, images.gap_max);
        let Some(&server) = images.rng.pick(&servers) else { return };
        if images.rng.chance(500_000) {
            return self.world.strike(Fault::TakeImage(server));
        }
        // See `is_rollback_pending`.
        if self.world.lost_state.is_some() || is_disaster_due {
            images.open = true;
            return;
        }
        if images.rng.chance(300_000) {
            return self.world.strike(Fault::Clone(server));
        }
        images.open &= !self.world.is_whole();
        if !images.open && self.world.is_within_budget(Fault::PutBack(server)) {
            images.open = true;
            self.world.strike(Fault::PutBack(server));
            if self.world.alive_at(Node::Server(server)).is_none() {
                // Other servers may be back before this one, or after it.
                let away = images.rng.span(Span::from_millis(2), Span::from_millis(900));
                self.starts.retain(|(node, _)| *node != Node::Server(server));
                self.starts.push((Node::Server(server), now + away));
            }
        }
    }
}
