//! The lifecycle of processes: start, crash, pause, and the state that survives a crash.

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};

use tandem_metaserver::effect::MetaInput;
use tandem_metaserver::{MetaOptions, MetaServer};
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{DiskIdentity, Registration, ToServer};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::settings::ElasticSettings;
use tandem_protocol::space::SpaceThresholds;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::timing::Timing;
use tandem_protocol::types::{Epoch, KeySet, ServerId, WorkerId};
use tandem_protocol::view::{SetState, View};
use tandem_replication::effect::WorkerInput;
use tandem_replication::recovered_replica::WriteLoss;
use tandem_replication::worker::{Worker, WorkerIdentitySource, WorkerSettings};
use tandem_store::MemoryEngine;

use super::node::{Input, MetaProcess, ProcessTriggers, ServerProcess, Target};
use crate::network::unreachable::UnreachablePeers;
use crate::oracle::Fact;
use crate::oracle::primary_only::Uncommitted;
use crate::stats::counts::Count;
use crate::storage::server_disk::{DurableReplica, ServerDisk};
use crate::world::{Event, World};
use crate::{Node, Process, TRAIL_BYTES_MAX};

/// How far wall clocks are ahead of the simulated monotonic clocks.
pub(crate) const WALL_AHEAD_MS: u64 = 1_795_000_000_000;

/// The address of a server. The simulator connects nodes by their ids, so it only has to look like
/// one.
#[must_use]
pub fn address(server: ServerId) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, 7_000 + server.0))
}

impl World {
    /// Starts a process at a node that runs none.
    pub fn start(&mut self, node: Node) {
        match node {
            _ if self.is_dead_for_good(node) => {}
            Node::Meta if self.alive_at(node).is_some() => {}
            Node::Meta if self.lost_state.is_some() => self.start_rebuild(),
            Node::Meta if self.metaservers.is_some() => {
                self.needed_metaserver_nodes().into_iter().for_each(|node| self.start(node));
            }
            Node::Meta => self.start_meta(),
            Node::Metaserver(id) => self.start_standby(id, false),
            Node::Server(server) => {
                if self.running(server).is_none() {
                    self.start_server(server);
                }
                if self.settings.spawn
                    && let Some(process) = self.alive_at(node)
                {
                    let process = process.0;
                    self.deliver_to_meta(MetaInput::ProcessStarted { server, process });
                }
            }
            Node::Deposed | Node::Client(_) => {}
        }
    }

    fn start_server(&mut self, server: ServerId) {
        let number = self.next_process();
        let limits = self.limits();
        let timing = self.settings.timing;
        let (key_sets, durable) = (self.settings.key_sets, self.settings.durable);
        let at = self.events.now();
        let workers = vec![self.registered_address(server)];
        let Some(node) = self.servers.get_mut(&server) else { return };
        let reading = node.host.clock.read(at);
        if durable {
            node.server_disk.get_or_insert_with(|| ServerDisk::new(key_sets, &limits));
        }
        let directory_id = node.directory.directory_id;
        let disk = node
            .server_disk
            .as_ref()
            .map(|it| DiskIdentity { directory_id, generation: it.generation });
        let server_disk = node.server_disk.as_ref().filter(|it| it.incarnation.is_some());
        let registration = Registration {
            server,
            workers,
            cluster: node.directory.cluster,
            highest_epoch: node.directory.highest_epoch,
            inherits: server_disk.and_then(|it| it.incarnation),
            process: number.0,
        };
        let loss = server_disk.and_then(|it| it.write_loss);
        let lost = (0..key_sets).map(KeySet).filter(|_| loss == Some(WriteLoss::Unreported));
        let start = WorkerIdentitySource::register(registration, lost.collect());
        let recovered_replica = server_disk.map(ServerDisk::recovered_replica).unwrap_or_default();
        let engine = server_disk.map(ServerDisk::store);
        let replicas: Vec<_> = server_disk.iter().flat_map(|it| it.replicas()).collect();
        let worker = WorkerId(0);
        let stored = recovered_replica.iter().map(|it| it.stored_after(server, loss)).collect();
        let settings = WorkerSettings {
            worker,
            workers: 1,
            timing,
            limits,
            start,
            recovered_replica,
            disk,
            stored,
            written: None,
        };
        node.running = Some(ServerProcess {
            number,
            worker: Worker::new(settings, reading),
            engine: engine
                .unwrap_or_else(|| MemoryEngine::with_change_log(key_sets, TRAIL_BYTES_MAX)),
            member: None,
            view: View::default(),
            wanted: BTreeMap::new(),
            unreachable: UnreachablePeers::default(),
            unanswered: BTreeMap::new(),
            abandoned: BTreeMap::new(),
            read_arrivals: BTreeMap::new(),
            callers: BTreeMap::new(),
            uncommitted: Uncommitted::default(),
            completions: VecDeque::new(),
            completed_last: Time(0),
            space: None,
            chunks_while_paused: None,
            metaserver_heard: Time(0),
            syncs: VecDeque::new(),
            triggers: ProcessTriggers::default(),
        });
        self.apply_hung_disk(server);
        self.apply_change_log_limit(server);
        self.record(Fact::Started { process: number, server });
        for DurableReplica { set, applied, newest, log } in replicas {
            self.record(Fact::Inherited { process: number, set, applied, newest, log: &log });
        }
        self.want(Node::Server(server), Target::Meta);
        let ahead_ms = self.wall_ahead_ms(Node::Server(server), reading);
        let input = Input::Worker(WorkerInput::WallClock { ahead_ms });
        self.deliver_input(Node::Server(server), number, input);
        if let Some(after) = self.settings.idle_after {
            self.deliver_input(
                Node::Server(server),
                number,
                Input::Worker(WorkerInput::MayIdle { after }),
            );
        }
        if !self.settings.key_rules.0.is_empty() {
            let rules = WorkerInput::FromMeta(ToServer::Keys(self.settings.key_rules.clone()));
            self.deliver_input(Node::Server(server), number, Input::Worker(rules));
        }
        self.measure(server);
        self.measure_intent_space(server);
        self.report_resync_capacity(server);
        self.set_timer(Node::Server(server));
    }

    /// The limits of servers.
    #[must_use]
    pub fn limits(&self) -> ServerLimits {
        ServerLimits { min_write_copies: self.settings.min_write_copies, ..self.settings.limits }
    }

    fn start_meta(&mut self) {
        let (number, records) = (self.next_process(), self.meta.disk.records());
        self.meta.running =
            self.new_meta_process(Node::Meta, number, self.settings.timing, records.clone());
        self.read_settings_file();
        if self.settings.spawn {
            self.adopt(&records);
        }
        self.deliver_to_meta(MetaInput::Tick);
    }

    /// A `MetaServer` that starts from `records` at a node.
    pub(crate) fn new_meta_process(
        &mut self,
        node: Node,
        number: Process,
        timing: Timing,
        records: Vec<MetaRecord>,
    ) -> Option<MetaProcess> {
        let clock = self.host_mut(node)?.clock;
        let now = clock.read(self.now());
        let servers = self.servers.keys().map(|&server| (server, self.settings.spawn)).collect();
        let settings = MetaOptions {
            timing,
            servers,
            zones: BTreeMap::new(),
            everywhere: false,
            elastic: ElasticSettings::default(),
            key_sets: self.settings.key_sets,
            copies: self.settings.copies,
            min_write_copies: self.settings.min_write_copies,
            copies_max: self.settings.limits.concurrent_copies_max(),
            durable: self.settings.durable,
            thresholds: SpaceThresholds::default(),
            replace_after: self.settings.replace_after,
            crash_backoff: self.settings.crash_backoff,
            new_cluster: self.cluster,
            wall_ahead_ms: self.wall_ahead_ms(node, now),
        };
        Some(MetaProcess {
            number,
            machine: MetaServer::new(settings, records, now),
            unsaved_ages: Default::default(),
            view: View::default(),
            persisted_last: Time(0),
            triggers: ProcessTriggers::default(),
        })
    }

    /// Whether `World::meta` runs elsewhere, so that a `MetaServer` at this node is outdated.
    pub(crate) fn is_deposed(&self, node: Node) -> bool {
        node != Node::Meta && node != self.resolve(Node::Meta)
    }

    /// The `MetaServer` that runs at a node.
    pub(crate) fn meta_process(&self, node: Node) -> Option<&MetaProcess> {
        match node {
            _ if !self.is_deposed(node) => self.meta.running.as_ref(),
            Node::Deposed => self.deposed.as_ref()?.running.as_ref(),
            Node::Metaserver(id) => self.metaserver_process(id)?.deposed.as_ref(),
            Node::Meta | Node::Server(_) | Node::Client(_) => None,
        }
    }

    pub(crate) fn meta_process_mut(&mut self, node: Node) -> Option<&mut MetaProcess> {
        match node {
            _ if !self.is_deposed(node) => self.meta.running.as_mut(),
            Node::Deposed => self.deposed.as_mut()?.running.as_mut(),
            Node::Metaserver(id) => self.metaserver_process_mut(id)?.deposed.as_mut(),
            Node::Meta | Node::Server(_) | Node::Client(_) => None,
        }
    }

    /// Notifies a starting metaserver of the running processes, and of the exited ones in its
    /// records.
    fn adopt(&mut self, records: &[MetaRecord]) {
        for server in self.server_ids() {
            if let Some(process) = self.alive_at(Node::Server(server)) {
                self.deliver_to_meta(MetaInput::ProcessStarted { server, process: process.0 });
            }
        }
        for record in records {
            if let MetaRecord::Server(row) = record
                && self.alive_at(Node::Server(row.entry.id)) != Some(Process(row.process))
            {
                let (server, process) = (row.entry.id, row.process);
                self.deliver_to_meta(MetaInput::ProcessExited { server, process });
            }
        }
    }

    /// Kills the process at a node. Its volatile state and its ends of all links are lost.
    pub fn kill(&mut self, node: Node) {
        let node = self.resolve(node);
        let Some(process) = self.alive_at(node) else { return };
        match node {
            Node::Meta => {
                self.meta.running = None;
                if let Some(lost) = &mut self.lost_state {
                    lost.running = None;
                }
                self.end_clones();
                self.crash_meta_disk();
            }
            Node::Server(server) => {
                if let Some(it) = self.servers.get_mut(&server) {
                    it.running = None;
                    if let Some(server_disk) = &mut it.server_disk {
                        server_disk.crash(&mut self.rng);
                    }
                }
                self.record(Fact::Died { process });
                if self.settings.spawn {
                    let later = self.rng.span(Span::from_millis(1), Span::from_millis(20));
                    let at = self.now() + later;
                    self.events.schedule(at, Event::ExitSeen { server, process });
                }
            }
            Node::Deposed => self.deposed = None,
            Node::Metaserver(id) => self.drop_metaserver_process(id),
            Node::Client(_) => return,
        }
        self.drop_host(node);
        let idle = self.network.settings.idle;
        for link in self.network.links_of(node) {
            let Some(side) = self.network.links.get(&link).and_then(|it| it.side_of(node)) else {
                continue;
            };
            self.network.take_down(link, side);
            let noticed = self.now() + self.rng.span(idle.scaled(1, 4), idle);
            self.events.schedule(noticed, Event::Down { link, side: side.other() });
        }
    }

    /// Kills a server's process, and erases its disk.
    pub fn wipe(&mut self, server: ServerId) {
        self.kill(Node::Server(server));
        if let Some(it) = self.servers.get_mut(&server) {
            it.server_disk = None;
        }
        self.wipe_settings(server);
    }

    /// Kills a server's process, and gives its directory the ID of a new boot.
    pub(crate) fn reboot(&mut self, server: ServerId) {
        self.kill(Node::Server(server));
        if let Some(it) = self.servers.get_mut(&server) {
            it.directory.directory_id.0[0] = it.directory.directory_id.0[0].wrapping_add(1);
        }
    }

    /// Kills a server's process, and rolls its disk back to the last image.
    pub fn put_back(&mut self, server: ServerId) {
        self.kill(Node::Server(server));
        let Some(it) = self.servers.get_mut(&server) else { return };
        if let Some(mut image) = it.image.clone() {
            image.crash(&mut self.rng);
            it.server_disk = Some(image);
            self.counts.add(Count::DisksPutBack, 1);
            // The disk is in another directory now, or the machine was restarted.
            it.directory.directory_id.0[0] = it.directory.directory_id.0[0].wrapping_add(1);
        }
    }

    /// Kills a server's process, and cuts its log where the last image was taken. Without an image,
    /// the whole store is unusable.
    pub fn damage_log(&mut self, server: ServerId) {
        self.kill(Node::Server(server));
        let empty = ServerDisk::new(self.settings.key_sets, &self.limits());
        let Some(it) = self.servers.get_mut(&server) else { return };
        let Some(disk) = &mut it.server_disk else { return };
        let mut prefix = it.image.clone().unwrap_or(empty);
        prefix.crash(&mut self.rng);
        disk.cut_back_to(prefix);
        self.counts.add(Count::LogsDamaged, 1);
    }

    /// Clears the pause of a node whose process has exited.
    pub(crate) fn drop_host(&mut self, node: Node) {
        self.network.thaw(node);
        if let Some(host) = self.host_mut(node) {
            host.frozen_until = None;
            host.deferred.clear();
        }
    }

    /// A random prefix of the pending transactions becomes durable, and the others are lost.
    pub(crate) fn crash_meta_disk(&mut self) {
        while self.meta.disk.pending() > 0 && self.rng.chance(500_000) {
            self.finish_transaction();
        }
        self.meta.disk.crash();
    }

    /// Makes the metaserver's oldest transaction durable; returns its number.
    pub(crate) fn finish_transaction(&mut self) -> Option<u64> {
        let (number, records) = self.meta.disk.finish()?;
        self.written(&records);
        Some(number)
    }

    /// Stores rows immediately: those of a rebuild or, with a planted bug, of a deposed metaserver.
    pub(crate) fn overwrite(&mut self, records: Vec<MetaRecord>) {
        self.written(&records);
        self.meta.disk.overwrite(records);
    }

    /// Adds durable rows to the ground truth.
    pub(crate) fn written(&mut self, records: &[MetaRecord]) {
        for record in records {
            if let MetaRecord::Settings(row) = record {
                self.settings_written(&row.current);
            }
            if let MetaRecord::Causes(row) = record {
                for (&member, &outcome) in &row.outcomes {
                    self.record(Fact::Reported { member, outcome });
                }
            }
            if let MetaRecord::Set(row) = record
                && let Some(configuration) = &row.configuration
                && !self.is_outdated(row.set, configuration.epoch)
            {
                if row.state != SetState::Lost {
                    self.note_loss_epoch(row.set, configuration.loss_epoch);
                }
                self.record(Fact::Configured { set: row.set, configuration });
            }
        }
    }

    /// Whether a metaserver with an old state is persisting a stale configuration. Servers ignore
    /// such a configuration.
    fn is_outdated(&self, set: KeySet, epoch: Epoch) -> bool {
        let newest = self.truth.configurations.get(&set);
        self.has_old_state && newest.is_some_and(|newest| newest.epoch >= epoch)
    }

    pub(crate) fn persisted(&mut self, process: Process) {
        if self.alive_at(Node::Meta) != Some(process) {
            return;
        }
        if let Some(number) = self.finish_transaction() {
            self.deliver_to_meta(MetaInput::Persisted { number });
        }
    }

    /// Pauses a node for `span`. Its clock keeps running.
    pub fn freeze(&mut self, node: Node, span: Span) {
        let now = self.now();
        let Some(host) = self.host_mut(node) else { return };
        if host.frozen_until.is_some() {
            return;
        }
        host.frozen_until = Some(now + span);
        self.network.freeze(node, now);
        self.events.schedule(now + span, Event::Thaw { node });
        self.check_idle_later(node);
    }

    pub(crate) fn thaw(&mut self, node: Node) {
        let now = self.now();
        let Some(host) = self.host_mut(node) else { return };
        if host.frozen_until.is_none_or(|until| until > now) {
            return;
        }
        host.frozen_until = None;
        let deferred = std::mem::take(&mut host.deferred);
        self.network.thaw(node);
        for (process, input) in deferred {
            self.deliver_input(node, process, input);
        }
    }

    /// Cuts one direction between two nodes.
    pub fn cut(&mut self, from: Node, to: Node) {
        self.network.cut(from, to, self.events.now());
        self.check_idle_later(from);
    }

    fn check_idle_later(&mut self, node: Node) {
        let at = self.now() + self.network.settings.idle;
        for link in self.network.links_of(node) {
            self.events.schedule(at, Event::IdleCheck { link });
        }
    }

    /// Heals one directed cut.
    pub fn mend(&mut self, from: Node, to: Node) {
        self.network.mend(from, to);
        for link in self.network.links_between(from, to) {
            self.resume_link(link, Span::from_millis(20));
        }
    }

    /// Heals all cuts.
    pub fn mend_all(&mut self) {
        self.network.mend_all();
        // Lanes that a cut has stalled resume, unless their connection has closed.
        let links: Vec<_> = self.network.links.keys().copied().collect();
        for link in links {
            self.resume_link(link, Span::from_millis(20));
        }
    }

    /// Requests a graceful stop of a server.
    pub fn ask_to_stop(&mut self, server: ServerId) {
        if let Some(process) = self.alive_at(Node::Server(server)) {
            let input = super::node::Input::Worker(WorkerInput::Stop);
            self.deliver_input(Node::Server(server), process, input);
        }
    }

    /// Whether two nodes have a live connection.
    #[must_use]
    pub fn connected(&self, one: Node, other: Node) -> bool {
        !self.network.links_between(one, other).is_empty()
    }
}
