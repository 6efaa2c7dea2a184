//! Diverging histories: after a power cut, one server continues alone from a disk that lacks the
//! last committed writes, although it has the newest generation.
//!
//! This exceeds every budget: acknowledged writes are lost undetectably. So it happens after the
//! run's other checks, and only convergence is checked afterwards: once the cluster has healed,
//! replicas at the same position have the same data.

use std::ops::RangeInclusive;

use tandem_protocol::message::Command;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

use super::driver::RandomDriver;
use super::restart_obstacle;
use crate::clients::workload::keys_for;
use crate::invariants::Invariant;
use crate::invariants::states_agree::StatesAgree;
use crate::rng::Rng;
use crate::storage::server_disk::ServerDisk;
use crate::{ClientId, Node};

/// Keys of each key set: enough for some of them to be written in one of the histories only.
const KEYS: usize = 6;

/// Long enough for the metaserver to continue without the servers that stay down, and without a
/// second wall clock (rule 78).
const ALONE: Span = Span::from_millis(20_000);

/// How long a write may take.
const WRITE_TIMEOUT: Span = Span::from_millis(400);

impl RandomDriver<'_> {
    /// Makes histories diverge, and compares the replicas after healing.
    pub(super) fn diverge_histories(&mut self, seed: u64) {
        let settings = &self.world.settings;
        // A metaserver that spawns its servers restarts all of them immediately.
        if self.world.violation.is_some() || settings.spawn || settings.min_write_copies > 1 {
            return;
        }
        // An image from the middle of a move would lack an entire replica, not only its last
        // writes.
        self.settle();
        let mut rng = Rng::new(seed.rotate_left(29) ^ 0x666f_726b);
        let servers = self.world.server_ids();
        let Some(&alone) = rng.pick(&servers) else { return };
        self.world.is_checked = false;
        let client = self.world.add_client(None, None);
        self.write(client, &mut rng, 4..=12);
        let Some(mut image) = self.world.servers[&alone].server_disk.clone() else { return };
        image.crash(&mut rng);
        self.write(client, &mut rng, 1..=6);
        self.start_alone(alone, image);
        // About as many writes as are missing: many more would hide the difference.
        self.write(client, &mut rng, 1..=9);
        let running = self.world.running(alone);
        self.diverged = running.map_or(0, |it| it.worker.bases().len() as u64);
        self.wait(self.options.heal_max, restart_obstacle);
        self.wait_for(WRITE_TIMEOUT);
        self.compare_replicas();
    }

    /// Cuts the power. The other servers restart only after `alone` has continued without them.
    fn start_alone(&mut self, alone: ServerId, mut image: ServerDisk) {
        self.world.cut_power();
        if let Some(node) = self.world.servers.get_mut(&alone) {
            image.generation =
                node.server_disk.as_ref().map_or(image.generation, |it| it.generation);
            node.server_disk = Some(image);
        }
        let back = self.world.now() + ALONE + WRITE_TIMEOUT;
        let others = self.world.server_ids().into_iter().filter(|&it| it != alone);
        self.starts = others.map(|it| (Node::Server(it), back)).collect();
        self.world.start(Node::Meta);
        self.world.start(Node::Server(alone));
        self.wait_for(ALONE);
    }

    /// Writes a random number of values, within `count`, per key set.
    fn write(&mut self, client: ClientId, rng: &mut Rng, count: RangeInclusive<u64>) {
        let key_sets = self.world.settings.key_sets;
        let keys = keys_for(key_sets, KEYS);
        for _ in 0..rng.between(*count.start(), *count.end()) * u64::from(key_sets) {
            let key = rng.pick(&keys).cloned().unwrap_or_default();
            let value = self.world.next_operation().to_string().into_bytes().into();
            self.world.submit(client, Command::Put { key, value }, WRITE_TIMEOUT);
        }
        self.wait_for(WRITE_TIMEOUT);
    }

    fn compare_replicas(&mut self) {
        let at = self.world.now();
        let mut states = StatesAgree::default();
        for fact in self.world.digests() {
            if let Err(message) = states.check(at, &fact, &self.world.truth) {
                self.world.violate(StatesAgree::NAME, message);
            }
        }
    }
}
