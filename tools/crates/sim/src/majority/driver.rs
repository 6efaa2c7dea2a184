//! The simulated driver of `MajorityStore`: its timer, its disk and its reports.
//!
//! A report is addressed to the process that runs when it is sent. It may be lost or overtaken, and
//! a cut drops it. The store and `MetaServer` exchange events, as they use channels in production.

use tandem_metaserver::effect::MetaInput;
use tandem_metaserver::majority::{MajorityEffect, MajorityInput};
use tandem_protocol::Machine;
use tandem_protocol::majority::{MetaserverId, VoterDisk, VoterReport};
use tandem_protocol::time::{Span, Time};

use super::MAJORITY;
use super::hosts::MetaserverHost;
use crate::stats::counts::Count;
use crate::world::node::Input;
use crate::world::{Event, World};
use crate::{Node, Process};

/// The longest time for which `MetaServer` runs after the store has ended its term.
const RESTART_DELAY_MAX: Span = Span::from_millis(20);

/// Reports use streams, so they are lost this many times less often than datagrams.
const LOSS_DIVISOR: u64 = 10;

/// An input for a metaserver's process, other than for its `MetaServer`.
#[derive(Clone, Debug, Hash)]
pub enum MetaserverInput {
    /// The deadline of the store or of `MetaServer` has passed.
    Tick,
    Store(MajorityInput),
    /// The process restarts in place, as a standby.
    Restart,
}

impl World {
    pub(crate) fn handle_metaserver(&mut self, id: MetaserverId, input: MetaserverInput) {
        match input {
            MetaserverInput::Tick => self.tick_metaserver(id),
            MetaserverInput::Store(input) => self.handle_store(id, input),
            MetaserverInput::Restart => {
                self.stop_metaserver(id);
                self.start_standby(id, true);
            }
        }
    }

    /// The earlier deadline of the two state machines.
    pub(crate) fn metaserver_deadline(&self, id: MetaserverId) -> Option<Time> {
        let store = self.metaserver_process(id)?.store.deadline();
        let meta = self.meta_process(Node::Metaserver(id)).and_then(|meta| meta.machine.deadline());
        store.into_iter().chain(meta).min()
    }

    fn tick_metaserver(&mut self, id: MetaserverId) {
        let (node, now) = (Node::Metaserver(id), self.now());
        let Some(reading) = self.host_mut(node).map(|host| host.clock.read(now)) else { return };
        let is_due = |deadline: Option<Time>| deadline.is_some_and(|at| at <= reading);
        if self.meta_process(node).is_some_and(|meta| is_due(meta.machine.deadline())) {
            self.handle_meta(node, MetaInput::Tick);
        }
        let Some(store) = self.metaserver_process(id).map(|process| &process.store) else { return };
        if id == MetaserverId::FIRST && store.is_checked() && store.are_all_empty(reading) {
            let origin = now.0 / 1_000_000;
            self.handle_store(id, MajorityInput::Create { origin, rows: Default::default() });
        } else if is_due(store.deadline()) {
            self.handle_store(id, MajorityInput::Tick);
        }
    }

    fn handle_store(&mut self, id: MetaserverId, input: MajorityInput) {
        let (node, now) = (Node::Metaserver(id), self.now());
        self.trace.step(now, node, &without_rows(&input));
        let Some(host) = self.metaserver_host(id) else { return };
        let Some(running) = &mut host.running else { return };
        let (process, mut effects) = (running.number, Vec::new());
        running.store.handle(host.host.clock.read(now), input, &mut effects);
        let has_given_up = |effect: &_| matches!(effect, MajorityEffect::CheckTimedOut(_));
        if host.is_rolled_back && effects.iter().any(has_given_up) {
            // Trusting this disk would exceed the guarantee of rule 66, so the process crashes
            // just before that.
            return self.kill(node);
        }
        if host.is_rolled_back && running.store.is_checked() {
            host.is_rolled_back = false;
        }
        for effect in effects {
            if self.reaches_crash_point(node, process) {
                return self.kill(node);
            }
            self.perform_majority(id, process, effect);
        }
    }

    fn perform_majority(&mut self, id: MetaserverId, process: Process, effect: MajorityEffect) {
        let now = self.now();
        match &effect {
            // The trace shows these as inputs.
            MajorityEffect::Send { .. } | MajorityEffect::Sync(_) => {}
            MajorityEffect::Activated { .. } => {}
            effect => self.trace.log(now, || format!("    m{id} {effect:?}")),
        }
        match effect {
            MajorityEffect::Send { to, report } => self.send_report(id, to, report),
            MajorityEffect::Sync(disk) => self.start_sync(id, process, disk),
            MajorityEffect::Voters(voters) => self.on_voters_committed(id, voters),
            MajorityEffect::Activated { rows } => self.on_activated(id, rows.to_vec()),
            MajorityEffect::Committed { number } => self.on_batch_committed(id, number),
            MajorityEffect::Deposed(_) => {
                let at = now + self.rng.span(Span::ZERO, RESTART_DELAY_MAX);
                self.schedule_input(at, id, Input::Metaserver(MetaserverInput::Restart));
            }
            MajorityEffect::CheckTimedOut(_) => self.counts.add(Count::StartupCheckTimeouts, 1),
            MajorityEffect::ForeignState(_) => {
                self.violate(MAJORITY, "two first snapshots exist".to_owned());
            }
            // The next sync stores the new ID.
            MajorityEffect::DiskIdReplaced => {}
            // No simulated administrator stops the whole cluster.
            MajorityEffect::ClusterStopped => {}
        }
    }

    fn start_sync(&mut self, id: MetaserverId, process: Process, disk: VoterDisk) {
        let (now, latency) = (self.now(), self.meta_disk_latency());
        let Some(host) = self.metaserver_host(id) else { return };
        let Some(running) = &mut host.running else { return };
        running.syncing = Some(disk);
        let at = now.max(host.stalled_until) + latency;
        self.events.schedule(at, Event::VoterSynced { id, process });
    }

    pub(crate) fn on_voter_synced(&mut self, id: MetaserverId, process: Process) {
        let Some(host) = self.metaserver_host(id) else { return };
        let running = host.running.as_mut().filter(|running| running.number == process);
        let Some(disk) = running.and_then(|running| running.syncing.take()) else { return };
        host.disk = disk;
        let input = Input::Metaserver(MetaserverInput::Store(MajorityInput::Synced));
        self.deliver_input(Node::Metaserver(id), process, input);
    }

    fn send_report(&mut self, from: MetaserverId, to: MetaserverId, report: Box<VoterReport>) {
        let Some(MetaserverHost { disk, .. }) = self.metaserver_host(from) else { return };
        if report.vote.promise > disk.promise || report.vote.stamp > disk.stamp() {
            self.violate(MAJORITY, format!("metaserver {from} reports more than its disk has"));
        }
        self.send_to_store(from, to, MajorityInput::Report(report));
    }

    fn send_to_store(&mut self, from: MetaserverId, to: MetaserverId, input: MajorityInput) {
        if !self.network.is_cut(Node::Metaserver(from), Node::Metaserver(to))
            && !self.rng.chance(self.network.settings.drop_ppm / LOSS_DIVISOR)
        {
            let at = self.now() + self.delay();
            self.schedule_input(at, to, Input::Metaserver(MetaserverInput::Store(input)));
        }
    }

    /// Schedules an input for the process that runs at a host now.
    pub(crate) fn schedule_input(&mut self, at: Time, id: MetaserverId, input: Input) {
        if let Some(process) = self.alive_at(Node::Metaserver(id)) {
            self.events.schedule(at, Event::MetaserverInput { id, process, input: input.into() });
        }
    }

    /// Ends a process gracefully: the nodes that it can reach learn of that immediately.
    pub(crate) fn stop_metaserver(&mut self, id: MetaserverId) {
        let node = Node::Metaserver(id);
        if self.alive_at(node).is_none() {
            return;
        }
        for link in self.network.links_of(node) {
            self.hang_up(link, node);
        }
        self.kill(node);
        for peer in self.metaserver_nodes() {
            if let Node::Metaserver(peer) = peer {
                self.send_to_store(id, peer, MajorityInput::PeerStopped(id));
            }
        }
    }
}

/// An input as the trace shows it. Rows grow with every batch, and their stamp identifies them.
fn without_rows(input: &MajorityInput) -> MajorityInput {
    let mut input = input.clone();
    match &mut input {
        MajorityInput::Commit { rows, .. } => rows.clear(),
        MajorityInput::Report(report) => report.snapshot.iter_mut().for_each(|it| it.rows.clear()),
        _ => {}
    }
    input
}
