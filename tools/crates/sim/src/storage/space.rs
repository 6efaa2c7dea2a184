//! Simulated measurements of disk usage and of replica sizes.
//!
//! Workloads write little, so each key set's size includes ballast in addition to its real data.
//! One key set has much more than all others together. Other files occupy most of every disk, and
//! determine its level.

use tandem_protocol::space::{DataSize, SpaceLevel, SpaceUsage};
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, ServerId};
use tandem_replication::effect::WorkerInput;

use crate::Node;
use crate::Process;
use crate::world::node::Input;
use crate::world::{Event, World};

/// One percent of every disk.
pub(crate) const PERCENT: u64 = 10_000_000;

/// The ballast of the large key set, and the most that any other one has.
pub(crate) const LARGE_BYTES: u64 = 12 * PERCENT;
const SMALL_BYTES_MAX: u64 = PERCENT / 4;

/// The default size of other files on a disk at level `Ok`.
const OTHER_FILES: u64 = 60 * PERCENT;

const MEASURE_EVERY: Span = Span::from_millis(500);

impl World {
    pub(crate) fn large_set(&self) -> KeySet {
        KeySet(u16::from(self.cluster.0[0]) % self.settings.key_sets)
    }

    /// The size of a server's replica of `set`, with its ballast.
    pub(crate) fn size_at(&self, server: ServerId, set: KeySet) -> Option<DataSize> {
        let drawn = u64::from(self.cluster.0[1 + usize::from(set.0) % 7]);
        let ballast =
            if set == self.large_set() { LARGE_BYTES } else { SMALL_BYTES_MAX * drawn / 256 };
        let real = self.running(server)?.engine.set_stats(set);
        Some(DataSize { bytes: real.bytes + ballast, ..real })
    }

    /// Lets a running server measure its disk, if this world measures space. From then on the
    /// process measures periodically.
    pub(crate) fn measure(&mut self, server: ServerId) {
        let Some(fault_state) = &self.fault_state else { return };
        let Some((&level, running)) = fault_state.levels.get(&server).zip(self.running(server))
        else {
            return;
        };
        let replicas = running.worker.replicas().iter();
        let held = replicas.filter(|it| it.is_primary() || it.is_secondary() || it.is_learner());
        let data: DataSize = held.filter_map(|it| self.size_at(server, it.set())).sum();
        let was_full = running.space.is_some_and(|space| space.level == SpaceLevel::Hard);
        let percent = match level {
            SpaceLevel::Ok => {
                (fault_state.other_files.get(&server).unwrap_or(&OTHER_FILES) + data.footprint())
                    / PERCENT
            }
            SpaceLevel::Soft => 86,
            SpaceLevel::High => 92,
            SpaceLevel::Hard if fault_state.exhausts_disks && was_full => 99,
            SpaceLevel::Hard => 97,
        };
        let space = SpaceUsage {
            level,
            used: percent * PERCENT,
            capacity: 100 * PERCENT,
            ..SpaceUsage::default()
        };
        let process = running.number;
        let before = self.running_mut(server).and_then(|it| it.space.replace(space));
        if before.is_none() {
            self.events.schedule(self.now() + MEASURE_EVERY, Event::Measure { server, process });
        }
        if before != Some(space) {
            self.deliver_input(
                Node::Server(server),
                process,
                Input::Worker(WorkerInput::from(space)),
            );
        }
    }

    pub(crate) fn measure_periodically(&mut self, server: ServerId, process: Process) {
        let Some(node) = self.servers.get(&server) else { return };
        if self.alive_at(Node::Server(server)) != Some(process) {
            return;
        }
        let is_frozen = node.host.frozen_until.is_some();
        self.events.schedule(self.now() + MEASURE_EVERY, Event::Measure { server, process });
        if !is_frozen {
            let sets = (0..self.settings.key_sets).map(KeySet);
            let sizes = sets.filter_map(|set| Some((set, self.size_at(server, set)?))).collect();
            self.deliver_input(
                Node::Server(server),
                process,
                Input::Worker(WorkerInput::Sizes { sizes }),
            );
            self.measure(server);
            self.measure_intent_space(server);
        }
    }
}
