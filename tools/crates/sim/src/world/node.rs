//! Nodes and their processes.
//!
//! A node has a clock, may be paused, and keeps a disk across restarts. A process is a state
//! machine and its driver's volatile state: wanted links, unanswered requests and pending
//! completions.

use std::collections::{BTreeMap, VecDeque};

use tandem_metaserver::MetaServer;
use tandem_metaserver::effect::{MetaEffect, MetaInput};
use tandem_protocol::Machine;
use tandem_protocol::message::{ClusterAnswer, Request, ToMeta};
use tandem_protocol::space::SpaceUsage;
use tandem_protocol::time::Time;
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{Expiry, LinkId, Member};
use tandem_protocol::view::View;
use tandem_replication::effect::WorkerInput;
use tandem_replication::worker::Worker;
use tandem_session::session::SessionInput;
use tandem_store::MemoryEngine;

use super::clock::NodeClock;
use crate::clients::ClientProcess;
use crate::invariants::ages_persisted::UnsavedAges;
use crate::majority::driver::MetaserverInput;
use crate::network::calls::Caller;
use crate::network::unreachable::UnreachablePeers;
use crate::oracle::primary_only::Uncommitted;
use crate::storage::backpressure::ChunksWhilePaused;
use crate::storage::meta_disk::{MetaDisk, StateDirectory};
use crate::storage::server_disk::ServerDisk;
use crate::world::event_queue::EventId;
use crate::{Process, ServerId};

/// An input for the machine that runs at a node.
#[derive(Clone, Debug, Hash)]
pub enum Input {
    Worker(WorkerInput),
    Meta(MetaInput),
    Client(SessionInput),
    Metaserver(MetaserverInput),
}

/// The destination of a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum Target {
    Meta,
    Peer(Member),
    /// A server, dialled by a client. Incarnation 0 matches any process of that server.
    Server(Member),
}

/// The links that a process needs, each with its current attempt or connection.
pub type Wanted = BTreeMap<Target, Option<LinkId>>;

/// The state that all kinds of nodes share.
#[derive(Clone, Debug)]
pub struct Host {
    pub clock: NodeClock,
    /// The node is paused until this time. Meanwhile, inputs wait in `deferred`.
    pub frozen_until: Option<Time>,
    pub deferred: VecDeque<(Process, Input)>,
}

impl Host {
    #[must_use]
    pub fn new(clock: NodeClock) -> Host {
        Host { clock, frozen_until: None, deferred: VecDeque::new() }
    }
}

/// A scheduled tick, and the deadline that it is for.
#[derive(Clone, Copy, Debug)]
pub struct ScheduledTick {
    pub deadline: Time,
    pub event_id: EventId,
}

/// The next timer of a process, and its planned crash.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessTriggers {
    pub next_tick: Option<ScheduledTick>,
    /// The process dies after performing this many more effects.
    pub crash_after: Option<u32>,
}

/// A running server.
#[derive(Clone, Debug)]
pub struct ServerProcess {
    pub number: Process,
    pub worker: Worker,
    pub engine: MemoryEngine,
    pub member: Option<Member>,
    pub view: View,
    pub wanted: Wanted,
    pub unreachable: UnreachablePeers,
    /// Unanswered requests, as their clients sent them.
    pub unanswered: BTreeMap<RequestHandle, Request>,
    /// Unanswered writes whose clients have disconnected. The worker may still acknowledge them.
    pub abandoned: BTreeMap<RequestHandle, Request>,
    /// The TTL clock at the arrival of each unanswered point read.
    pub read_arrivals: BTreeMap<RequestHandle, Expiry>,
    /// The callers of unanswered calls, by request number.
    pub callers: BTreeMap<u64, Caller>,
    pub uncommitted: Uncommitted,
    /// Completions that are due before anything else.
    pub completions: VecDeque<WorkerInput>,
    /// The time of the last delayed completion. Completions keep their order.
    pub completed_last: Time,
    /// For each delayed completion, the last disk write that it makes durable.
    pub syncs: VecDeque<u64>,
    /// The last measurement of its disk.
    pub space: Option<SpaceUsage>,
    /// `None` while its store has capacity for resyncs.
    pub chunks_while_paused: Option<ChunksWhilePaused>,
    /// The reading of its clock since which its metaserver counts as silent.
    pub metaserver_heard: Time,
    pub triggers: ProcessTriggers,
}

/// The node of a server.
#[derive(Clone, Debug)]
pub struct ServerNode {
    pub id: ServerId,
    pub host: Host,
    pub directory: StateDirectory,
    /// The durable log and store; none with the in-memory engine.
    pub server_disk: Option<ServerDisk>,
    /// The last image of that disk.
    pub image: Option<ServerDisk>,
    pub running: Option<ServerProcess>,
}

impl ServerNode {
    /// The member that runs here.
    #[must_use]
    pub fn member(&self) -> Option<Member> {
        self.running.as_ref()?.member
    }
}

/// A running metaserver.
#[derive(Clone, Debug)]
pub struct MetaProcess {
    pub number: Process,
    pub machine: MetaServer,
    pub view: View,
    pub persisted_last: Time,
    pub unsaved_ages: UnsavedAges,
    pub triggers: ProcessTriggers,
}

impl MetaProcess {
    /// Passes an input to the state machine.
    ///
    /// # Errors
    /// The generation of a disk was not persisted in time.
    pub fn handle(
        &mut self,
        now: Time,
        input: MetaInput,
        effects: &mut Vec<MetaEffect>,
    ) -> Result<(), String> {
        let is_age =
            matches!(input, MetaInput::FromServer { message: ToMeta::DiskGeneration { .. }, .. });
        let before: Option<Vec<_>> = is_age.then(|| self.machine.disk_generations().collect());
        self.machine.handle(now, input, effects);
        if let Some(before) = before {
            let raised = self.machine.disk_generations().filter(|it| !before.contains(it));
            raised.for_each(|(server, _)| self.unsaved_ages.raised(now, server));
        }
        self.unsaved_ages.check(now, effects)
    }
}

/// The node of the metaserver.
#[derive(Clone, Debug)]
pub struct MetaNode {
    pub host: Host,
    pub disk: MetaDisk,
    pub running: Option<MetaProcess>,
    /// The replies to `World::ask_metaserver`, by request number.
    pub answers: BTreeMap<u64, ClusterAnswer>,
}

/// The node of a client. Clients live as long as the run.
#[derive(Clone, Debug)]
pub struct ClientNode {
    pub host: Host,
    pub running: ClientProcess,
}
