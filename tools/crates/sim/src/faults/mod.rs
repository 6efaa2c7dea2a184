//! Fault injection: crashes, pauses, partitions, disk loss and operator commands.
//!
//! A world with a `FaultState` gets its faults from the random driver. There, a fault that would
//! exceed the fault budget is skipped, and every injected fault is counted.

pub(crate) mod clones;
pub mod damage;
pub mod lasting;
pub mod majority;
pub(crate) mod rebuild;
pub mod registration;
mod takeover;
pub mod voter_files;

use std::collections::{BTreeMap, BTreeSet};

use tandem_metaserver::effect::MetaInput;
use tandem_protocol::message::{ClusterRequest, ReplicationChange};
use tandem_protocol::records::RecoveryStep;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{KeySet, LinkId, LossEpoch, Member, ServerId};
use tandem_replication::effect::ResyncCapacity;

use self::damage::DamageFault;
use self::lasting::LastingFault;
use self::majority::MajorityFault;
use super::world::{Event, World};
use super::{Node, Process};
use crate::named_enum::named_enum;
use crate::stats::coverage::{Coverage, CoverageCell, VictimRole};
use crate::world::cluster_settings::SettingsEdit;

/// A fault, the end of a fault, or an operator command. Traces print the variant names.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Fault {
    /// Kills the process. A durable server keeps its synced data.
    Kill(Node),
    /// Kills the process, and erases the server's disk.
    Wipe(ServerId),
    /// Takes an image of the server's disk, for a later `PutBack` or `Clone`.
    TakeImage(ServerId),
    /// Kills the process, and rolls the disk back to the last image.
    PutBack(ServerId),
    /// Kills the process. Its log loses the synced writes since the last image, and the next
    /// process detects that.
    DamageLog(ServerId),
    /// Starts a clone of the machine from the last image, while the original still runs.
    Clone(ServerId),
    /// Damages the server's replica of a key set, compares it, or restores it.
    Damage(ServerId, KeySet, DamageFault),
    /// Kills the process after this many more effects, in the middle of a step.
    KillSoon(Node, u32),
    /// A power cut: kills all servers and the metaserver, and loses unsynced data.
    Power,
    /// Kills the process and restarts its machine, which changes the directory ID (rule 11).
    Reboot(ServerId),
    /// A fault that stays until `World::end_faults`.
    Lasting(LastingFault),
    Start(Node),
    Freeze(Node, Span),
    /// Pauses the active metaserver for this long, while a standby takes over.
    TakeOver(Span),
    /// A fault of metaservers that commit by majority.
    Majority(MajorityFault),
    /// Partitions two nodes in one direction.
    Cut(Node, Node),
    /// Partitions two nodes in both directions.
    CutBoth(Node, Node),
    /// Partitions and heals both directions this many times, each phase for this span.
    Flap(Node, Node, Span, u32),
    /// Partitions the node from all other servers and the metaserver.
    Isolate(Node),
    /// Requests a graceful stop.
    Stop(ServerId),
    /// Delays all completions of the server's store for this long.
    Stall(ServerId, Span),
    Mend(Node, Node),
    MendAll,
    /// Sets the disk usage level that the server measures.
    Space(ServerId, SpaceLevel),
    /// Sets the resync capacity of the server's store.
    ResyncCapacity(ServerId, ResyncCapacity),
    /// The server asks its key sets to evict, for its space or for the size of a cache.
    Evict {
        server: ServerId,
        bytes: u64,
        is_for_size: bool,
    },
    /// An operator drains the server, or cancels the drain.
    Drain(ServerId, bool),
    /// An operator sets the number of replicas.
    Copies(u16),
    /// An operator sets `min_write_copies` or `replicas=all`.
    Replication(ReplicationChange),
    /// Scales to this many servers with replicas; none means all servers.
    Scale(Option<u16>),
    /// Erases the metaserver's state, so that its next process is a rebuild. `may_lose` allows that
    /// rebuild to give up key sets.
    LoseState {
        may_lose: bool,
    },
    /// `Wipe`, even if the server has the last replica of a key set.
    Destroy(ServerId),
    /// An operator kills this incarnation and declares its data gone, even the last replica.
    Fence(Member),
    /// An operator reopens a lost key set from the old replica on this server.
    Recover(KeySet, ServerId),
    /// An operator reopens a lost key set empty.
    Revive(KeySet),
    /// An operator asks to raise all key sets to this loss epoch.
    Raise(LossEpoch),
    /// An operator changes the cluster settings, or a file.
    Settings(SettingsEdit),
}

named_enum! {
    /// The kinds of faults, for choosing and for counting.
    #[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
    pub enum FaultCategory {
        Kill = "kill",
        Wipe = "loss of disk",
        Crash = "crash",
        Freeze = "freeze",
        CutOneWay = "cut one way",
        CutBothWays = "cut both ways",
        Flap = "flapping cut",
        Isolate = "isolation",
        Stop = "stop",
        Stall = "store stall",
    }
}

impl Fault {
    /// The kind in the coverage table; none for faults outside that table. `KillSoon` counts when
    /// the crash happens. Power cuts are counted separately.
    #[must_use]
    pub fn kind(self) -> Option<FaultCategory> {
        match self {
            Fault::Kill(_) => Some(FaultCategory::Kill),
            Fault::Wipe(_) => Some(FaultCategory::Wipe),
            Fault::Freeze(..) => Some(FaultCategory::Freeze),
            Fault::Cut(..) => Some(FaultCategory::CutOneWay),
            Fault::CutBoth(..) => Some(FaultCategory::CutBothWays),
            Fault::Flap(..) => Some(FaultCategory::Flap),
            Fault::Isolate(_) => Some(FaultCategory::Isolate),
            Fault::Stop(_) => Some(FaultCategory::Stop),
            Fault::Stall(..) => Some(FaultCategory::Stall),
            _ => None,
        }
    }

    /// The nodes that the fault affects, for the coverage table.
    fn victims(self) -> [Option<Node>; 2] {
        match self {
            Fault::Kill(node)
            | Fault::KillSoon(node, _)
            | Fault::Freeze(node, _)
            | Fault::Isolate(node) => [Some(node), None],
            Fault::Stop(server)
            | Fault::Stall(server, _)
            | Fault::Wipe(server)
            | Fault::DamageLog(server)
            | Fault::PutBack(server) => [Some(Node::Server(server)), None],
            Fault::Cut(from, to) | Fault::CutBoth(from, to) | Fault::Flap(from, to, ..) => {
                [Some(from), Some(to)]
            }
            _ => [None, None],
        }
    }
}

/// The history and the lasting effects of a random driver's faults.
#[derive(Clone, Debug, Default)]
pub struct FaultState {
    /// All faults, and all ends of faults, with their true times.
    pub injected: Vec<(Time, Fault)>,
    pub coverage: Coverage,
    /// The lasting faults that are in force.
    pub lasting: Vec<LastingFault>,
    /// Processes that were asked to stop.
    pub leaving: BTreeSet<Process>,
    /// The disk usage level of each server; empty if the world does not measure space.
    pub levels: BTreeMap<ServerId, SpaceLevel>,
    /// A disk that stays full also fills the space that is kept for draining (rule 16).
    pub exhausts_disks: bool,
    /// Chooses the staged transactions that get further keys, if this world has any.
    pub bulk_writes: Option<crate::rng::Rng>,
    /// Empty if the stores of this world do not limit resyncs.
    pub resync_capacities: BTreeMap<ServerId, ResyncCapacity>,
    /// The size of other files on a disk at level `Ok`, where it differs from the default.
    pub other_files: BTreeMap<ServerId, u64>,
    /// A fault beyond the budget was injected, and replication has not been complete since.
    pub may_lose_sets: bool,
    /// The replica count that the operator has set because a rebuild demanded it. That happens if
    /// every key set has an extra member during a move.
    pub rebuilt_copies: Option<usize>,
}

impl FaultState {
    /// How often the power was cut.
    #[must_use]
    pub fn power_cuts(&self) -> u64 {
        self.injected.iter().filter(|(_, fault)| *fault == Fault::Power).count() as u64
    }

    /// How many faults outside the coverage table can cause new configurations.
    #[must_use]
    pub fn other_faults(&self) -> u64 {
        let counts = |fault: Fault| {
            matches!(
                fault,
                Fault::Power
                    | Fault::Reboot(_)
                    | Fault::Lasting(_)
                    | Fault::TakeOver(_)
                    | Fault::Majority(_)
                    | Fault::Damage(.., DamageFault::Restore)
                    | Fault::Drain(..)
                    | Fault::Copies(_)
                    | Fault::Replication(ReplicationChange::Everywhere)
                    | Fault::Scale(_)
                    | Fault::LoseState { .. }
                    | Fault::Destroy(_)
                    | Fault::Fence(_)
                    | Fault::Raise(_)
            )
        };
        self.injected.iter().filter(|&&(_, fault)| counts(fault)).count() as u64
    }
}

impl World {
    /// Schedules a fault.
    pub fn schedule_fault(&mut self, after: Span, fault: Fault) {
        self.events.schedule(self.now() + after, Event::Fault(fault));
    }

    /// Injects a fault now, unless it exceeds the fault budget.
    pub fn inject(&mut self, fault: Fault) {
        let now = self.now();
        if self.fault_state.is_some() {
            if !self.is_within_budget(fault) {
                return;
            }
            let cells = fault.kind().map(|kind| self.cells(kind, fault.victims()));
            if let Some(fault_state) = &mut self.fault_state {
                fault_state.injected.push((now, fault));
                fault_state.may_lose_sets |= matches!(
                    fault,
                    Fault::Destroy(_) | Fault::Fence(_) | Fault::LoseState { may_lose: true }
                );
                if let Some(cells) = cells {
                    fault_state.coverage.fault(cells);
                }
            }
        }
        self.trace.log(now, || format!("*** {fault:?}"));
        match fault {
            Fault::Kill(node) => self.kill(node),
            Fault::Wipe(server) | Fault::Destroy(server) => self.wipe(server),
            Fault::TakeImage(server) => {
                if let Some(it) = self.servers.get_mut(&server) {
                    it.image = it.server_disk.clone();
                }
            }
            Fault::PutBack(server) => self.put_back(server),
            Fault::DamageLog(server) => self.damage_log(server),
            Fault::Clone(server) => self.start_clone(server),
            Fault::Damage(server, set, fault) => self.inject_damage(server, set, fault),
            Fault::KillSoon(node, effects) => self.set_crash_point(node, Some(effects)),
            Fault::Power => self.cut_power(),
            Fault::Reboot(server) => self.reboot(server),
            Fault::Lasting(fault) => self.impose(fault),
            Fault::Start(node) => self.start(node),
            Fault::Freeze(node, span) => self.freeze(node, span),
            Fault::TakeOver(span) => self.take_over(span),
            Fault::Majority(fault) => self.inject_majority_fault(fault),
            Fault::Cut(from, to) => self.cut(from, to),
            Fault::CutBoth(one, other) => self.cut_both(one, other),
            Fault::Flap(one, other, span, times) => self.flap(one, other, span, times),
            Fault::Isolate(node) => self.isolate(&[node]),
            Fault::Stop(server) => {
                if let Some(process) = self.alive_at(Node::Server(server))
                    && let Some(fault_state) = &mut self.fault_state
                {
                    fault_state.leaving.insert(process);
                }
                self.ask_to_stop(server);
            }
            Fault::Stall(server, span) => self.stall(server, span),
            Fault::Mend(one, other) => {
                self.mend(one, other);
                self.mend(other, one);
            }
            Fault::MendAll => self.mend_all(),
            Fault::Space(server, level) => {
                if let Some(fault_state) = &mut self.fault_state {
                    fault_state.levels.insert(server, level);
                }
                self.measure(server);
            }
            Fault::ResyncCapacity(server, capacity) => {
                if let Some(fault_state) = &mut self.fault_state {
                    fault_state.resync_capacities.insert(server, capacity);
                }
                self.report_resync_capacity(server);
            }
            Fault::Evict { server, bytes, is_for_size } => {
                self.request_eviction(server, bytes, is_for_size)
            }
            Fault::Drain(server, drained) => {
                self.ask_metaserver(ClusterRequest::Drain { server, drained });
            }
            Fault::Scale(servers) => drop(self.scale_to(servers)),
            Fault::Settings(edit) => self.edit_settings(edit),
            Fault::Copies(copies) => {
                self.ask_metaserver(ClusterRequest::SetCopies { copies });
            }
            Fault::Replication(change) => {
                self.ask_metaserver(ClusterRequest::SetReplication { change, dry_run: false });
            }
            Fault::LoseState { .. } => self.lose_state(),
            Fault::Fence(member) => self.fence(member),
            Fault::Recover(set, from) => {
                self.ask_metaserver(ClusterRequest::TakeBack { set, from });
            }
            Fault::Raise(floor) => {
                self.ask_metaserver(ClusterRequest::RaiseRevisions { floor });
            }
            Fault::Revive(set) => {
                self.ask_metaserver(ClusterRequest::Revive { sets: vec![set] });
            }
        }
    }

    /// An administrator first stops the process, which may not have learned its incarnation yet.
    fn fence(&mut self, member: Member) {
        let row = self.meta.disk.server(member.server).filter(|row| row.entry.member() == member);
        let is_issued = row
            .zip(self.running(member.server))
            .is_some_and(|(row, running)| row.process == running.number.0);
        if is_issued || self.truth.is_alive(member) {
            self.kill(Node::Server(member.server));
        }
        self.ask_metaserver(ClusterRequest::FenceAlive { member });
    }

    /// Sends an admin request, and returns its number. The reply appears in `meta.answers` under
    /// that number, unless the metaserver is down.
    pub fn ask_metaserver(&mut self, request: ClusterRequest) -> u64 {
        self.asked_last += 1;
        let handle = RequestHandle { link: LinkId(u64::MAX), request: self.asked_last };
        self.deliver_to_meta(MetaInput::Request { handle, request, admin: true });
        self.asked_last
    }

    /// Ends all faults: heals partitions, frees disk space and cancels scheduled faults.
    pub fn end_faults(&mut self) {
        self.end_lasting_faults();
        // Nodes that are down must still start.
        let is_fault = |event: &Event| match event {
            Event::Fault(fault) => !matches!(fault, Fault::Start(_)),
            _ => false,
        };
        let due = self.events.iter().filter(|(_, event)| is_fault(event));
        let due: Vec<_> = due.map(|(event_id, _)| event_id).collect();
        for event_id in due {
            self.events.cancel(event_id);
        }
        let servers: Vec<_> = self.servers.keys().copied().map(Node::Server).collect();
        for node in servers.into_iter().chain(self.metaserver_nodes()) {
            self.set_crash_point(node, None);
        }
        let levels = self.fault_state.iter().flat_map(|fault_state| &fault_state.levels);
        let full: Vec<_> = levels.filter(|it| *it.1 > SpaceLevel::Ok).map(|it| *it.0).collect();
        for server in full {
            self.inject(Fault::Space(server, SpaceLevel::Ok));
        }
        self.set_intent_space(None);
        let capacities = self.fault_state.iter().flat_map(|it| &it.resync_capacities);
        for server in Vec::from_iter(capacities.map(|it| *it.0)) {
            self.inject(Fault::ResyncCapacity(server, ResyncCapacity::Available(1)));
        }
        self.end_lost_replies();
        self.complete_file_edits();
        self.inject(Fault::MendAll);
        self.end_clones();
    }

    pub(crate) fn cut_power(&mut self) {
        let servers: Vec<_> = self.servers.keys().copied().map(Node::Server).collect();
        self.metaserver_nodes().into_iter().chain(servers).for_each(|node| self.kill(node));
    }

    /// Partitions these nodes from all other servers and metaservers.
    pub(crate) fn isolate(&mut self, nodes: &[Node]) {
        let servers = self.servers.keys().copied().map(Node::Server);
        let others: Vec<_> = servers.chain(self.metaserver_nodes()).collect();
        for other in others.into_iter().filter(|it| !nodes.contains(it)) {
            for &node in nodes {
                self.cut_both(node, other);
            }
        }
    }

    fn cut_both(&mut self, one: Node, other: Node) {
        self.cut(one, other);
        self.cut(other, one);
    }

    fn flap(&mut self, one: Node, other: Node, span: Span, times: u32) {
        self.cut_both(one, other);
        self.schedule_fault(span, Fault::Mend(one, other));
        if times > 1 {
            self.schedule_fault(span + span, Fault::Flap(one, other, span, times - 1));
        }
    }

    /// Delays the completions of a server's store.
    fn stall(&mut self, server: ServerId, span: Span) {
        let until = self.now() + span;
        if let Some(running) = self.running_mut(server) {
            running.completed_last = running.completed_last.max(until);
        }
    }

    /// Arms a crash of the process at `node` after this many effects, or disarms it.
    fn set_crash_point(&mut self, node: Node, effects: Option<u32>) {
        if let Some(process) = self.alive_at(node)
            && let Some(triggers) = self.triggers_mut(node, process)
        {
            triggers.crash_after = effects;
        }
    }

    /// Whether the fault budget allows a crash that is due. If not, the crash is disarmed.
    pub(super) fn crashes(&mut self, node: Node) -> bool {
        if self.fault_state.is_none() {
            return true;
        }
        if !self.is_within_budget(Fault::Kill(node)) {
            self.set_crash_point(node, None);
            return false;
        }
        let cells = self.cells(FaultCategory::Crash, [Some(node), None]);
        if let Some(fault_state) = &mut self.fault_state {
            fault_state.coverage.fault(cells);
        }
        true
    }

    /// The cells that a fault of `kind` hits now.
    fn cells(&self, kind: FaultCategory, victims: [Option<Node>; 2]) -> Vec<CoverageCell> {
        let mut steps: Vec<Option<RecoveryStep>> = self
            .meta
            .disk
            .recoveries()
            .map(|recovery| recovery.step)
            .filter(|&step| step != RecoveryStep::Done)
            .map(Some)
            .collect();
        steps.sort_unstable();
        steps.dedup();
        if steps.is_empty() {
            steps.push(None);
        }
        let mut roles: Vec<VictimRole> =
            victims.into_iter().flatten().flat_map(|it| self.roles(it)).collect();
        roles.sort_unstable();
        roles.dedup();
        let cells = roles.into_iter().flat_map(|role| {
            let steps = &steps;
            steps.iter().map(move |&step| (kind, role, step))
        });
        cells.collect()
    }

    /// The roles that a node has in its key sets.
    #[must_use]
    pub fn roles(&self, node: Node) -> BTreeSet<VictimRole> {
        let server = match node {
            Node::Meta | Node::Deposed | Node::Metaserver(_) => {
                return BTreeSet::from([VictimRole::Metaserver]);
            }
            Node::Server(server) => server,
            Node::Client(_) => return BTreeSet::new(),
        };
        let Some(running) = self.running(server) else { return BTreeSet::new() };
        let roles: BTreeSet<_> = running
            .worker
            .replicas()
            .iter()
            .filter_map(|replica| {
                let held = [
                    (replica.is_primary(), VictimRole::Primary),
                    (replica.is_secondary(), VictimRole::Secondary),
                    (replica.is_learner(), VictimRole::Learner),
                ];
                held.into_iter().find(|(holds, _)| *holds).map(|(_, role)| role)
            })
            .collect();
        if roles.is_empty() { BTreeSet::from([VictimRole::Outsider]) } else { roles }
    }
}
