//! The choice of a run's lasting faults.
//!
//! Most runs draw them independently. The other scenarios are combinations that independent draws
//! would hardly ever produce.

use tandem_protocol::damage::KeyRange;
use tandem_protocol::majority::MetaserverId;
use tandem_protocol::message::Command;
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, ServerId};

use crate::Node;
use crate::clients::workload::key_in;
use crate::faults::Fault;
use crate::faults::lasting::{LastingFault, STALL_PERIOD};
use crate::invariants::healed;
use crate::random::driver::RandomDriver;
use crate::random::options::one_of;
use crate::rng::Rng;
use crate::stats::counts::Count;

/// A slow resync has at least this many chunks.
const CHUNKS_MIN: usize = 30;

/// How long a rebooted machine may take to start its server. It exceeds every `replace_after`.
const BOOT_MAX: Span = Span::from_millis(5_000);

impl RandomDriver<'_> {
    /// Imposes the lasting faults. Those that exceed the fault budget are left out.
    pub(super) fn impose_lasting_faults(&mut self, rng: &mut Rng) {
        let settings = &self.world.settings;

        // A metaserver that spawns its servers is on their machine, and starts them at once.
        let can_reboot = settings.durable && !settings.spawn;
        let shares = [
            6,
            u64::from(self.has_small_chunks()),
            2 * u64::from(self.space_faults.is_some() && settings.durable),
            4 * u64::from(self.damage.is_some() && can_reboot),
        ];
        match rng.weighted(&shares) {
            0 => (0..one_of(rng, [1, 1, 2, 2, 3])).for_each(|_| self.impose_any(rng)),
            1 => self.stall_a_long_resync(rng),
            2 => self.restart_among_full_servers(rng),
            _ => self.reboot_the_only_intact_replica(rng),
        }
    }

    pub(super) fn has_small_chunks(&self) -> bool {
        let limits = self.world.settings.limits;
        limits.chunk_items_max <= 2 || limits.chunk_bytes_max <= 16
    }

    fn impose(&mut self, fault: LastingFault) {
        self.world.inject(Fault::Lasting(fault));
    }

    fn draw_server(&self, rng: &mut Rng) -> ServerId {
        ServerId(rng.between(1, self.world.settings.servers.into()) as u16)
    }

    fn draw_key_set(&self, rng: &mut Rng) -> KeySet {
        KeySet(rng.below(self.world.settings.key_sets.into()) as u16)
    }

    fn impose_any(&mut self, rng: &mut Rng) {
        let (server, servers) = (self.draw_server(rng), self.world.settings.servers);
        let other = ServerId((server.0 + rng.below(u64::from(servers) - 1) as u16) % servers + 1);
        let has_levels = u64::from(self.space_faults.is_some());
        match rng.weighted(&[3, 1, 1, 3, 3 * has_levels, 1, 1]) {
            0 => {
                self.impose(LastingFault::Cut(server, other));
                self.impose(LastingFault::Cut(other, server));
            }
            1 => self.impose(LastingFault::Cut(server, other)),
            2 => self.impose(LastingFault::CutFromMetaservers(server)),
            3 => self.lose_host_of(server),
            4 => self.impose(LastingFault::FullDisk(server)),
            5 => self.impose(LastingFault::HungDisk(server)),
            _ => self.impose(LastingFault::StallingDisk(server)),
        }
        if rng.chance(200_000) {
            self.world.inject(Fault::Reboot(other));
        }
    }

    /// Kills a server, and the metaserver with its number if a majority remains.
    fn lose_host_of(&mut self, server: ServerId) {
        self.impose(LastingFault::DeadServer(server));
        if self.world.metaserver_nodes().contains(&Node::Metaserver(MetaserverId(server.0))) {
            self.impose(LastingFault::DeadMetaserver(MetaserverId(server.0)));
        }
    }

    /// A key set needs a server whose disk stalls, and its copy takes longer than the period of the
    /// stalls. It finishes only if it resumes after each of them.
    fn stall_a_long_resync(&mut self, rng: &mut Rng) {
        let set = self.draw_key_set(rng);
        let limits = self.world.settings.limits;
        let chunk_rows = if limits.chunk_bytes_max <= 16 { 1 } else { limits.chunk_items_max };
        self.revert_moves();
        self.settle();
        self.add_keys(set, CHUNKS_MIN * chunk_rows as usize);
        self.wait(self.options.heal_max, healed::obstacle);
        let Some(configuration) = self.world.truth.configurations.get(&set) else { return };
        let members = Vec::from_iter(configuration.members().map(|member| member.server));
        let mut others = self.world.server_ids();
        others.retain(|server| !members.contains(server));
        let (Some(learner), Some(&failed)) = (others.pop(), rng.pick(&members)) else { return };
        let rows = self.world.running(failed).map_or(0, |it| it.engine.set_stats(set).keys);
        let chunks = (rows / u64::from(chunk_rows)).max(CHUNKS_MIN as u64);
        // The learner must have no earlier copy, to which it could add only the changes.
        self.world.inject(Fault::Wipe(learner));
        self.impose(LastingFault::SlowResync(learner, set, STALL_PERIOD.scaled(6, 5 * chunks)));
        self.impose(LastingFault::StallingDisk(learner));
        self.impose(LastingFault::DeadServer(failed));
        for spare in others {
            self.impose(LastingFault::DeadServer(spare));
        }
        self.world.counts.add(Count::StalledResyncs, 1);
    }

    fn add_keys(&mut self, set: KeySet, count: usize) {
        let client = self.world.add_client(None, None);
        for index in 0..count {
            let name = format!("{}/resynced{index}", set.0);
            let key = key_in(set, self.world.settings.key_sets, &name);
            let value = self.world.next_operation().to_string().into_bytes().into();
            self.world.submit(client, Command::Put { key, value }, self.options.heal_max);
        }
        self.wait(self.options.heal_max, |world| {
            let written = world.clients[&client].running.outcomes.len();
            (written < count).then(|| format!("{set} has answered {written} of {count} writes"))
        });
    }

    /// All disks are full, and one server restarts: it must get its own replicas back.
    fn restart_among_full_servers(&mut self, rng: &mut Rng) {
        // Below the write floor, the entry that identifies a new member's copy is logged only at
        // the primary's next tick after it has joined (rule 5).
        for _ in 0..50 {
            let configurations = self.world.truth.configurations.clone();
            self.wait_for(Span::from_millis(250));
            if self.world.truth.configurations == configurations {
                break;
            }
        }
        for server in self.world.server_ids() {
            self.impose(LastingFault::FullDisk(server));
        }
        let server = self.draw_server(rng);
        self.world.inject(one_of(rng, [Fault::Stop(server), Fault::Reboot(server)]));
        self.delay_start(server, rng);
    }

    /// After a power cut, a key set's primary starts late, and has the only intact rows. Its
    /// registration and the opening of its successor must not wait for each other (rule 11).
    fn reboot_the_only_intact_replica(&mut self, rng: &mut Rng) {
        self.revert_moves();
        self.settle();
        let set = self.draw_key_set(rng);
        let Some(configuration) = self.world.truth.configurations.get(&set).cloned() else {
            return;
        };
        self.world.inject(Fault::Power);
        for server in self.world.server_ids() {
            self.world.inject(Fault::Reboot(server));
        }
        for secondary in &configuration.secondaries {
            self.world.lose_rows(secondary.server, set, KeyRange::ALL, Vec::new());
        }
        if let Some(damage) = &mut self.damage {
            damage.awaited = Some((set, configuration.primary.server));
        }
        self.delay_start(configuration.primary.server, rng);
    }

    fn delay_start(&mut self, server: ServerId, rng: &mut Rng) {
        let (node, at) = (Node::Server(server), self.world.now() + rng.span(Span::ZERO, BOOT_MAX));
        self.starts.retain(|&(known, _)| known != node);
        self.starts.push((node, at));
    }
}
