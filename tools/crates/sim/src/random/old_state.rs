//! A metaserver that starts with an old copy of its state, while servers run on or restart too: it
//! brings its state up to date from what they know.
//!
//! This happens after a run has healed. By then every later decision is on the disks of the servers
//! that it is about, and these servers are back before the metaserver acts on its old state.

use tandem_protocol::time::Span;

use super::driver::Driver;
use super::{absent, healed};
use crate::Node;
use crate::disk::MetaDisk;
use crate::rng::Rng;
use crate::world::World;

/// Long enough for a metaserver to hear all servers twice, and for copies.
const WHOLE: Span = Span::from_millis(20_000);

impl Driver<'_> {
    /// Puts back `state`, and waits until all is whole again.
    pub(super) fn put_state_back(&mut self, seed: u64, state: Option<MetaDisk>) {
        let Some(state) = state.filter(|_| self.world.violation.is_none()) else { return };
        let mut rng = Rng::new(seed.rotate_left(17) ^ 0x6f6c_6420_7374_6174);
        self.world.kill(Node::Meta);
        self.world.meta.disk = state;
        self.world.meta.disk.crash();
        self.world.has_old_state = true;
        let late = self.world.settings.timing.grace;
        let servers: Vec<_> = self.world.servers.keys().copied().collect();
        let share = [0, 500_000, 1_000_000][rng.below(3) as usize];
        for server in servers {
            if rng.chance(share) {
                self.world.kill(Node::Server(server));
                let back = self.world.now() + rng.span(Span::from_millis(1), late);
                self.starts.push((Node::Server(server), back));
            }
        }
        self.world.start(Node::Meta);
        let obstacle = |world: &World| absent(world).or_else(|| healed::obstacle(world));
        self.wait(WHOLE, obstacle);
        self.await_settings();
        self.ask_everywhere();
        self.await_watches();
        self.world.digest_copies();
        if self.world.violation.is_none() {
            self.judge_history();
        }
    }
}
