//! Disks that have space for only a few intents (rule 79).
//!
//! That space does not depend on a server's level. A measurement counts the parts in the store, and
//! takes all other data for freed.

use tandem_protocol::space::FreeSpace;
use tandem_protocol::system::{RESIDENT_PREFIX, ResidentKey};
use tandem_protocol::types::{KeySet, ServerId};
use tandem_replication::effect::{PageLimits, WorkerInput};

use crate::Node;
use crate::rng::Rng;
use crate::world::World;
use crate::world::node::Input;

/// The space for intents on the servers of a world.
#[derive(Clone, Copy, Debug)]
pub struct IntentSpace {
    /// The space of the smallest servers.
    pub bytes_min: u64,
}

impl IntentSpace {
    /// Half of the worlds have a limit, which is between a few small parts and a few paged values.
    pub(crate) fn draw(seed: u64) -> Option<IntentSpace> {
        let mut rng = Rng::new(seed.rotate_left(13) ^ 0x696e_7465_6e74_7321);
        rng.chance(500_000).then(|| IntentSpace { bytes_min: 256 << rng.below(6) })
    }

    /// Servers differ, so that a transaction can fit on a primary and not on its secondary.
    #[must_use]
    pub fn free_at(self, server: ServerId) -> FreeSpace {
        let for_writes = self.bytes_min << (3 * (server.0 % 3));
        FreeSpace { for_writes, with_reserve: for_writes + for_writes / 8 }
    }
}

impl World {
    /// Sets the space for intents on all servers. `None` is unlimited.
    pub fn set_intent_space(&mut self, space: Option<IntentSpace>) {
        if std::mem::replace(&mut self.row_invariants.intents_fit.space, space).or(space).is_none()
        {
            return;
        }
        for server in self.server_ids() {
            let unlimited = FreeSpace::default().map(|_| u64::MAX);
            self.give_budget(server, space.map_or(unlimited, |it| it.free_at(server)));
        }
    }

    pub(crate) fn measure_intent_space(&mut self, server: ServerId) {
        if let Some(space) = self.row_invariants.intents_fit.space {
            self.give_budget(server, space.free_at(server));
        }
    }

    fn give_budget(&mut self, server: ServerId, space: FreeSpace) {
        let Some(running) = self.running(server) else { return };
        let rows = (0..self.settings.key_sets).flat_map(|set| {
            running.engine.range(KeySet(set), RESIDENT_PREFIX, None, PageLimits::ALL).records
        });
        let parts = rows.filter(|row| {
            matches!(ResidentKey::decode(&row.key), Some(ResidentKey::IntentPart(..)))
        });
        let stored = parts.map(|row| row.value.len() as u64).sum();
        let written = running.worker.space_claims().written;
        let budget = space.less(stored).map(|bytes| bytes.saturating_add(written));
        let (process, input) = (running.number, Input::Worker(WorkerInput::SpaceBudget(budget)));
        self.deliver_input(Node::Server(server), process, input);
    }
}
