//! The production metaserver in a world: its disk, its control links, its clock.
//!
//! This metaserver acts by its clock and by the messages that it receives. So a world with it has
//! few choices: the order of messages, lost heartbeats, the end of disk writes, restarts. The
//! metaserver and the servers handle their ticks with every tick of the world. Lost heartbeats and
//! delayed messages represent a pause.

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;

use tandem_metaserver::effect::{MetaEffect, MetaEvent, MetaInput};
use tandem_metaserver::{MetaOptions, MetaServer};
use tandem_protocol::Machine;
use tandem_protocol::message::{Registration, ToMeta};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::settings::ElasticSettings;
use tandem_protocol::space::SpaceThresholds;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{ClusterId, Epoch, LinkId, Member, WorkerId};
use tandem_replication::effect::WorkerInput;
use tandem_sim::Process;
use tandem_sim::oracle::Fact;

use super::ModelWorld;
use crate::fingerprint::{CLOCK_START, ReferenceClock};
use crate::search::ModelViolation;
use crate::spec::{TICK, WorldSpec};
use crate::world::abstract_metaserver::server_id;
use crate::world::actions::Action;
use crate::world::checker::SET;

/// The process, its disk, and the messages in flight to it.
#[derive(Clone, Debug, Hash)]
pub struct ProductionMetaserver {
    machine: MetaServer,
    /// The newest row for each kind and name.
    disk: Vec<MetaRecord>,
    writing: VecDeque<(u64, Vec<MetaRecord>)>,
    /// For each server: its control link, its messages on that link (none marks the end of the
    /// link), and its newest heartbeat.
    links: Vec<Option<LinkId>>,
    inbox: Vec<VecDeque<(LinkId, Option<Rc<ToMeta>>)>>,
    beats: Vec<Option<Rc<ToMeta>>>,
    links_made: u64,
}

fn settings(spec: &WorldSpec) -> MetaOptions {
    MetaOptions {
        durable: false,
        thresholds: SpaceThresholds::default(),
        timing: spec.timing(),
        servers: (0..spec.servers).map(|server| (server_id(server), false)).collect(),
        zones: BTreeMap::new(),
        everywhere: false,
        elastic: ElasticSettings::default(),
        key_sets: 1,
        copies: spec.members as u16,
        min_write_copies: 1,
        copies_max: 1,
        replace_after: Span(1 << 40),
        new_cluster: ClusterId([1; 16]),
        wall_ahead_ms: 0,
        crash_backoff: Span::ZERO,
    }
}

/// Whether a row replaces another.
fn replaces(new: &MetaRecord, old: &MetaRecord) -> bool {
    match (new, old) {
        (MetaRecord::Cluster(_), MetaRecord::Cluster(_)) => true,
        (MetaRecord::Server(new), MetaRecord::Server(old)) => new.entry.id == old.entry.id,
        (MetaRecord::Set(new), MetaRecord::Set(old)) => new.set == old.set,
        (MetaRecord::Recovery(new), MetaRecord::Recovery(old)) => new.id == old.id,
        (MetaRecord::RecoveryForgotten(new), MetaRecord::Recovery(old)) => *new == old.id,
        _ => false,
    }
}

impl ProductionMetaserver {
    #[must_use]
    pub fn new(spec: &WorldSpec) -> ProductionMetaserver {
        ProductionMetaserver {
            machine: MetaServer::new(settings(spec), Vec::new(), Time(CLOCK_START)),
            disk: Vec::new(),
            writing: VecDeque::new(),
            links: vec![None; spec.servers],
            inbox: vec![VecDeque::new(); spec.servers],
            beats: vec![None; spec.servers],
            links_made: 0,
        }
    }

    /// Sends a message to the metaserver.
    pub fn send_to_meta(&mut self, server: usize, message: ToMeta) {
        if let Some(link) = self.links[server] {
            self.inbox[server].push_back((link, Some(Rc::new(message))));
        }
    }

    /// Sends a datagram to the metaserver.
    pub fn send_datagram_to_meta(&mut self, server: usize, message: ToMeta) {
        if self.links[server].is_some() {
            self.beats[server] = Some(Rc::new(message));
        }
    }

    /// A server has exited. Its messages are still in flight.
    pub fn lose(&mut self, server: usize) {
        self.beats[server] = None;
        if let Some(link) = self.links[server].take() {
            self.inbox[server].push_back((link, None));
        }
    }
}

impl ModelWorld {
    /// Bootstraps a world with the production metaserver, from an empty cluster until the key set
    /// is served.
    pub(super) fn bootstrap(&mut self) {
        self.feed_meta(MetaInput::Tick);
        for server in 0..self.slots.len() {
            self.start_unregistered(server);
            self.reach(server);
        }
        for _ in 0..32 {
            self.deliver_all();
            let copies = self.spec.members;
            let configuration = self.checker.truth.configurations.get(&SET);
            let is_complete = configuration.is_some_and(|it| it.copies() == copies);
            let idle = self.metaserver.as_ref().is_some_and(|it| it.writing.is_empty());
            if is_complete && idle && self.slots.iter().any(|it| it.answer.is_some()) {
                return;
            }
            let ticks = self.budget.ticks;
            self.tick();
            self.budget.ticks = ticks;
            self.refresh();
        }
        let message = "the cluster is not served".to_owned();
        self.violated(ModelViolation { property: "birth", message });
    }

    fn meta_now(&self) -> Time {
        Time(CLOCK_START + self.ticks * TICK)
    }

    pub(super) fn meta_clock(&self) -> ReferenceClock {
        ReferenceClock { now: self.meta_now().0, unit: TICK, horizon: self.spec.horizon() + 4 }
    }

    fn metaserver_mut(&mut self) -> Option<&mut ProductionMetaserver> {
        self.metaserver.as_mut().map(Rc::make_mut)
    }

    pub(super) fn registration(server: usize, process: Process) -> Registration {
        let port = server as u16 + 1;
        Registration {
            server: server_id(server),
            workers: vec![SocketAddr::from((Ipv4Addr::LOCALHOST, port))],
            cluster: None,
            highest_epoch: Epoch(0),
            inherits: None,
            process: process.0,
        }
    }

    pub(super) fn list_metaserver_actions(&self, actions: &mut Vec<Action>) {
        let Some(meta) = &self.metaserver else { return };
        if !meta.writing.is_empty() {
            actions.push(Action::Written);
        }
        for server in 0..self.slots.len() {
            if !meta.inbox[server].is_empty() {
                actions.push(Action::DeliverToMeta(server));
            }
            if meta.beats[server].is_some() {
                actions.push(Action::Beat(server));
            }
            let free = meta.links[server].is_none() && meta.inbox[server].is_empty();
            if free && self.slots[server].node.is_some() {
                actions.push(Action::Reach(server));
            }
        }
    }

    /// Passes an input to the metaserver, which at once takes all steps that follow from it.
    pub(super) fn feed_meta(&mut self, input: MetaInput) {
        let now = self.meta_now();
        let Some(meta) = self.metaserver_mut() else { return };
        let mut effects = Vec::new();
        meta.machine.handle(now, input, &mut effects);
        if meta.machine.deadline() == Some(Time(0)) {
            meta.machine.handle(now, MetaInput::Tick, &mut effects);
        }
        for effect in effects {
            self.perform_meta(effect);
        }
    }

    fn perform_meta(&mut self, effect: MetaEffect) {
        let Some(meta) = self.metaserver_mut() else { return };
        match effect {
            MetaEffect::Persist { number, records } => meta.writing.push_back((number, records)),
            MetaEffect::Send { link, message } => {
                if let Some(server) = meta.links.iter().position(|it| *it == Some(link)) {
                    self.send_to_server(server, message);
                }
            }
            MetaEffect::CloseLink { link, .. } => {
                if let Some(server) = meta.links.iter().position(|it| *it == Some(link)) {
                    self.cut_control(server);
                }
            }
            MetaEffect::Log { note: MetaEvent::ProtocolViolation { reason, .. } } => {
                self.record(&Fact::Accused { process: Process(0), reason });
            }
            // An echo only shows a server that its metaserver is alive.
            MetaEffect::SendDatagram { .. }
            | MetaEffect::Reply { .. }
            | MetaEffect::Spawn { .. }
            | MetaEffect::ViewChanged { .. }
            | MetaEffect::MayExit { .. }
            | MetaEffect::SettingsChanged { .. }
            | MetaEffect::Log { .. } => {}
        }
    }

    /// Breaks a server's control link, and loses its messages.
    fn cut_control(&mut self, server: usize) {
        self.slots[server].control.clear();
        let Some(meta) = self.metaserver_mut() else { return };
        meta.links[server] = None;
        meta.inbox[server].clear();
        meta.beats[server] = None;
        self.feed(server, WorkerInput::MetaDown);
    }

    /// Brings up a server's control link.
    pub(super) fn reach(&mut self, server: usize) -> bool {
        let Some(member) = self.node(server).map(|it| it.member) else { return false };
        let Some(meta) = self.metaserver_mut() else { return false };
        meta.links_made += 1;
        let link = LinkId(meta.links_made);
        meta.links[server] = Some(link);
        self.feed_meta(MetaInput::ServerUp { link, member, worker: WorkerId(0) });
        self.feed(server, WorkerInput::MetaUp);
        true
    }

    /// Makes the oldest transaction durable.
    pub(super) fn written(&mut self) -> bool {
        let Some(meta) = self.metaserver_mut() else { return false };
        let Some((number, records)) = meta.writing.pop_front() else { return false };
        for record in &records {
            meta.disk.retain(|old| !replaces(record, old));
            if !matches!(record, MetaRecord::RecoveryForgotten(_)) {
                meta.disk.push(record.clone());
            }
        }
        for record in &records {
            if let MetaRecord::Set(row) = record
                && let Some(configuration) = &row.configuration
            {
                self.record(&Fact::Configured { set: row.set, configuration });
            }
        }
        self.feed_meta(MetaInput::Persisted { number });
        true
    }

    /// The metaserver receives a server's next message, or the end of its link.
    pub(super) fn deliver_to_meta(&mut self, server: usize) -> bool {
        let Some(meta) = self.metaserver_mut() else { return false };
        let Some((link, next)) = meta.inbox[server].pop_front() else { return false };
        self.feed_meta(match next {
            Some(message) => MetaInput::FromServer { link, message: Rc::unwrap_or_clone(message) },
            None => MetaInput::ServerDown { link },
        });
        true
    }

    /// The metaserver receives a heartbeat.
    pub(super) fn beat(&mut self, server: usize) -> bool {
        let Some(meta) = self.metaserver_mut() else { return false };
        let (Some(message), Some(link)) = (meta.beats[server].take(), meta.links[server]) else {
            return false;
        };
        let message = Rc::unwrap_or_clone(message);
        self.feed_meta(MetaInput::FromServer { link, message });
        true
    }

    /// The process exits, and a new one starts with the disk.
    pub(super) fn restart_metaserver(&mut self) {
        for server in 0..self.slots.len() {
            self.cut_control(server);
        }
        let (now, settings) = (self.meta_now(), settings(&self.spec));
        let Some(meta) = self.metaserver_mut() else { return };
        meta.writing.clear();
        meta.machine = MetaServer::new(settings, meta.disk.clone(), now);
        self.feed_meta(MetaInput::Tick);
    }

    /// Time passes for the metaserver, and for all servers in this world.
    pub(super) fn tick_metaserver(&mut self) {
        let Some(meta) = self.metaserver_mut() else { return };
        meta.beats.fill(None);
        for server in 0..self.slots.len() {
            self.wake(server);
        }
        self.feed_meta(MetaInput::Tick);
    }

    /// The process on a server learns its incarnation.
    pub(super) fn registered(&mut self, server: usize, process: Process, member: Member) {
        if let Some(node) = self.node_mut(server) {
            node.member = member;
        }
        self.record(&Fact::Registered { process, member });
    }
}
