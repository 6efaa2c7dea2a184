//! A metaserver restarts from an old backup of its state, and must catch up from the servers, which
//! keep running or restart too.
//!
//! This happens after a run has healed. By then, every later decision is on the disks of the
//! affected servers, and those servers are back before the metaserver acts on its old state.

use tandem_protocol::time::Span;

use super::driver::RandomDriver;
use super::restart_obstacle;
use crate::Node;
use crate::rng::Rng;
use crate::storage::meta_disk::MetaDisk;

/// Long enough for the metaserver to hear from all servers twice, and to copy replicas.
const HEAL_TIMEOUT: Span = Span::from_millis(20_000);

impl RandomDriver<'_> {
    /// Restores `state`, and waits until the cluster has healed.
    pub(super) fn restore_old_state(&mut self, seed: u64, state: Option<MetaDisk>) {
        let Some(state) = state.filter(|_| self.world.violation.is_none()) else { return };
        let mut rng = Rng::new(seed.rotate_left(17) ^ 0x6f6c_6420_7374_6174);
        self.world.stop_and_empty_metaservers();
        self.world.meta.disk = state;
        self.world.meta.disk.crash();
        self.world.has_old_state = true;
        let late = self.world.settings.timing.grace;
        let servers = self.world.server_ids();
        let share = [0, 500_000, 1_000_000][rng.below(3) as usize];
        for server in servers {
            if rng.chance(share) {
                self.world.kill(Node::Server(server));
                let back = self.world.now() + rng.span(Span::from_millis(1), late);
                self.starts.push((Node::Server(server), back));
            }
        }
        self.world.start(Node::Meta);
        self.wait(HEAL_TIMEOUT, restart_obstacle);
        self.await_settings();
        self.check_final_state();
    }
}
