//! Histories that diverge: after a power cut a server goes on alone, from a disk that lacks the
//! last committed writes, although its age is the newest.
//!
//! This is beyond every budget: acknowledged writes are gone, and nothing shows that they are
//! missing. So it happens after a run was checked, and only one property is checked afterwards.
//! Once everything is whole again, copies at one position hold the same, whatever each of them held
//! before.

use tandem_protocol::message::Command;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

use super::driver::Driver;
use super::{absent, healed};
use crate::invariants::states_agree::StatesAgree;
use crate::invariants::{Invariant, Violation};
use crate::rng::Rng;
use crate::server_disk::ServerDisk;
use crate::workload::keys_for;
use crate::world::World;
use crate::{ClientId, Node};

/// Keys of each key set: enough for some of them to be written in one of the histories only.
const KEYS: usize = 6;

/// Long enough for the metaserver to go on without the servers that do not come back.
const ALONE: Span = Span::from_millis(8_000);

/// How long a write may take.
const PATIENCE: Span = Span::from_millis(400);

impl Driver<'_> {
    /// Makes histories diverge, and compares the copies afterwards.
    pub(super) fn part_histories(&mut self, seed: u64) {
        let settings = &self.world.settings;
        // A metaserver that starts its servers itself has all of them back at once.
        if self.world.violation.is_some() || settings.spawn || settings.min_write_copies > 1 {
            return;
        }
        // An image from the middle of a move would lack a whole replica, not only its last writes.
        self.settle();
        let mut rng = Rng::new(seed.rotate_left(29) ^ 0x666f_726b);
        let servers: Vec<_> = self.world.servers.keys().copied().collect();
        let Some(&alone) = rng.pick(&servers) else { return };
        self.world.is_judged = false;
        let client = self.world.add_client(None, None);
        self.write(client, &mut rng, (4, 12));
        let Some(mut image) = self.world.servers[&alone].server_disk.clone() else { return };
        image.crash(&mut rng);
        self.write(client, &mut rng, (1, 6));
        self.start_alone(alone, image);
        // About as many writes as are missing: many more would hide the difference.
        self.write(client, &mut rng, (1, 9));
        let running = self.world.running(alone);
        self.parted = running.map_or(0, |it| it.worker.bases().len() as u64);
        let obstacle = |world: &World| absent(world).or_else(|| healed::obstacle(world));
        self.wait(self.options.heal_max, obstacle);
        self.wait_for(PATIENCE);
        self.compare_copies();
    }

    /// Cuts the power. The other servers come back only after `alone` has gone on without them.
    fn start_alone(&mut self, alone: ServerId, mut image: ServerDisk) {
        let servers: Vec<_> = self.world.servers.keys().copied().collect();
        self.world.kill(Node::Meta);
        servers.iter().for_each(|&it| self.world.kill(Node::Server(it)));
        if let Some(node) = self.world.servers.get_mut(&alone) {
            image.age = node.server_disk.as_ref().map_or(image.age, |it| it.age);
            node.server_disk = Some(image);
        }
        let back = self.world.now() + ALONE + PATIENCE;
        let others = servers.into_iter().filter(|&it| it != alone);
        self.starts = others.map(|it| (Node::Server(it), back)).collect();
        self.world.start(Node::Meta);
        self.world.start(Node::Server(alone));
        self.wait_for(ALONE);
    }

    /// Writes from `least` to `most` values for each key set.
    fn write(&mut self, client: ClientId, rng: &mut Rng, (least, most): (u64, u64)) {
        let key_sets = self.world.settings.key_sets;
        let keys = keys_for(key_sets, KEYS);
        for _ in 0..rng.between(least, most) * u64::from(key_sets) {
            let key = rng.pick(&keys).cloned().unwrap_or_default();
            let value = self.world.next_operation().to_string().into_bytes().into();
            self.world.submit(client, Command::Put { key, value }, PATIENCE);
        }
        self.wait_for(PATIENCE);
    }

    fn compare_copies(&mut self) {
        let (at, mut states) = (self.world.now(), StatesAgree::default());
        for fact in self.world.digests() {
            if let Err(words) = states.judge(at, &fact, &self.world.truth)
                && self.world.violation.is_none()
            {
                let invariant = StatesAgree::NAME;
                self.world.violation = Some(Violation { at, invariant, words });
            }
        }
    }
}
