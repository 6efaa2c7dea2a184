//! Nodes: where a process runs, with its clock, its pauses, and what outlives the process.
//!
//! A process is a machine and what its driver keeps for it: the links that it needs, the requests
//! that it has not answered, the completions that are due. All of that is gone with the process.

use std::collections::{BTreeMap, VecDeque};

use tandem_metaserver::MetaServer;
use tandem_metaserver::effect::{MetaEffect, MetaInput};
use tandem_protocol::Machine;
use tandem_protocol::message::{ClusterAnswer, Request, ToMeta};
use tandem_protocol::session::SessionInput;
use tandem_protocol::space::Space;
use tandem_protocol::time::Time;
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{LinkId, Member};
use tandem_protocol::view::View;
use tandem_replication::effect::WorkerInput;
use tandem_replication::worker::Worker;
use tandem_store::MemoryEngine;

use super::agenda::Entered;
use super::clients::ClientProcess;
use super::clock::NodeClock;
use super::disk::{MetaDisk, StateDirectory};
use super::invariants::ages_persisted::UnsavedAges;
use super::primary_only::Uncommitted;
use super::server_disk::ServerDisk;
use super::{Process, ServerId};

/// An input for the machine that runs at a node.
#[derive(Clone, Debug, Hash)]
pub enum Input {
    Worker(WorkerInput),
    Meta(MetaInput),
    Client(SessionInput),
}

/// What a process needs a connection to.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub enum Target {
    Meta,
    Peer(Member),
    /// As a client; incarnation 0 = any process of that server.
    Server(Member),
}

/// Links that a process needs, each with the present attempt or connection.
pub type Wanted = BTreeMap<Target, Option<LinkId>>;

/// What every node has, whatever runs there.
#[derive(Clone, Debug)]
pub struct Host {
    pub clock: NodeClock,
    /// Frozen until then: inputs wait in `deferred`.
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
pub struct Wake {
    pub deadline: Time,
    pub entered: Entered,
}

/// The next timer of a process, and its planned crash.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fate {
    pub wake: Option<Wake>,
    /// The process dies after performing this many more effects.
    pub fuse: Option<u32>,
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
    /// Requests as their clients sent them.
    pub unanswered: BTreeMap<Ticket, Request>,
    /// Unanswered writes whose clients have disconnected. The worker may still acknowledge them.
    pub abandoned: BTreeMap<Ticket, Request>,
    pub uncommitted: Uncommitted,
    /// Completions that are due before anything else.
    pub completions: VecDeque<WorkerInput>,
    /// When the last delayed completion comes: they keep their order.
    pub completed_last: Time,
    /// What each delayed completion syncs on the server's disk.
    pub syncs: VecDeque<u64>,
    /// The last measurement of its disk.
    pub space: Option<Space>,
    pub fate: Fate,
}

/// The node of a server.
#[derive(Clone, Debug)]
pub struct ServerNode {
    pub id: ServerId,
    pub host: Host,
    pub directory: StateDirectory,
    /// Its log and store on disk; none if they end with the process.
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
    pub fate: Fate,
}

impl MetaProcess {
    /// Hands an input to the machine.
    ///
    /// # Errors
    /// The age of a disk has not been persisted in time.
    pub fn handle(
        &mut self,
        now: Time,
        input: MetaInput,
        effects: &mut Vec<MetaEffect>,
    ) -> Result<(), String> {
        let is_age = matches!(input, MetaInput::FromServer { message: ToMeta::Aged { .. }, .. });
        let before: Option<Vec<_>> = is_age.then(|| self.machine.disk_ages().collect());
        self.machine.handle(now, input, effects);
        if let Some(before) = before {
            let raised = self.machine.disk_ages().filter(|it| !before.contains(it));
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
    /// Answers to the questions that the world itself asked, by number.
    pub answers: BTreeMap<u64, ClusterAnswer>,
}

/// The node of a client. Clients live as long as the run.
#[derive(Clone, Debug)]
pub struct ClientNode {
    pub host: Host,
    pub running: ClientProcess,
}
