//! The possible actions of a state, and their effects.

use std::rc::Rc;

use tandem_protocol::message::{ReconfigurationRefusal, ToServer};
use tandem_protocol::types::{KeySet, LinkId, Member, RecoveryId};
use tandem_protocol::view::Resignation;
use tandem_replication::effect::WorkerInput;
use tandem_sim::network::Side;

use super::ModelWorld;
use crate::world::abstract_metaserver::PendingChange;
use crate::world::checker::SET;
use crate::world::server::ModelServer;

/// The lane that a message waits in.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum LaneKind {
    Stream,
    Bulk,
    Datagram,
}

/// One possible action. Servers are given by index.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum Action {
    /// Time passes for all machines, by one tick of each clock.
    Tick,
    /// A primary handles its expired timers.
    Wake(usize),
    /// The next message of a lane arrives at one end.
    Arrive {
        link: LinkId,
        to: Side,
        lane: LaneKind,
    },
    /// One end notices that its link is broken.
    Notice {
        link: LinkId,
        side: Side,
    },
    /// A server connects to a peer that it wants a link to.
    Connect {
        server: usize,
        peer: Member,
    },
    /// A server receives the metaserver's next message.
    DeliverFromMeta(usize),
    /// The metaserver installs a configuration without a request.
    Install {
        primary: Member,
        secondaries: Vec<Member>,
    },
    /// A request reaches the metaserver, which grants it if the rules allow that, or refuses it
    /// without a reason.
    Decide(PendingChange),
    Refuse(PendingChange),
    /// A primary's resignation reaches the metaserver.
    Resigned(Resignation),
    /// Orders to the primary.
    OrderCopy(Member),
    OrderCancel(Member),
    OrderHandOver(Member),
    OrderResign,
    /// The exit of a process is proven.
    Prove(Member),
    /// A client tries its write at a server.
    Try {
        client: usize,
        server: usize,
    },
    /// A read begins at a server with a slow store; and the store completes it.
    Read(usize),
    Stored(usize),
    /// Only with the production metaserver: its disk completes a write, it receives a server's
    /// message or heartbeat, a server's control link comes up.
    Written,
    DeliverToMeta(usize),
    Beat(usize),
    Reach(usize),
    /// Faults.
    /// A link breaks, and this end notices first.
    Break {
        link: LinkId,
        side: Side,
    },
    BreakControl(usize),
    RestartMeta,
    Crash(usize),
    Restart(usize),
    Return(usize),
}

impl Action {
    /// Whether the action delivers something that is in flight.
    #[must_use]
    pub fn is_delivery(&self) -> bool {
        matches!(
            self,
            Action::Arrive { .. }
                | Action::Notice { .. }
                | Action::DeliverFromMeta(_)
                | Action::Stored(_)
                | Action::Written
                | Action::DeliverToMeta(_)
                | Action::Beat(_)
        )
    }
}

impl ModelWorld {
    /// All actions that are possible in this state.
    #[must_use]
    pub fn enabled(&self) -> Vec<Action> {
        let mut actions = Vec::new();
        if self.violation.is_some() {
            return actions;
        }
        self.list_deliveries(&mut actions);
        self.list_client_actions(&mut actions);
        if self.metaserver.is_some() {
            self.list_metaserver_actions(&mut actions);
        } else {
            self.list_meta_actions(&mut actions);
        }
        self.list_faults(&mut actions);
        for server in 0..self.slots.len() {
            let leads = self.node(server).is_some_and(ModelServer::is_primary);
            if leads && self.metaserver.is_none() {
                actions.push(Action::Wake(server));
            }
        }
        if self.budget.ticks != Some(0) {
            actions.push(Action::Tick);
        }
        actions
    }

    fn list_deliveries(&self, actions: &mut Vec<Action>) {
        for link in &self.links {
            for to in [Side::Dialler, Side::Acceptor] {
                let inbound = link.to(to);
                let id = link.id;
                if !inbound.stream.is_empty() {
                    actions.push(Action::Arrive { link: id, to, lane: LaneKind::Stream });
                }
                if !inbound.bulk.is_empty() {
                    actions.push(Action::Arrive { link: id, to, lane: LaneKind::Bulk });
                }
                if inbound.datagram.is_some() {
                    actions.push(Action::Arrive { link: id, to, lane: LaneKind::Datagram });
                }
                if inbound.attached && !link.to(to.other()).attached {
                    actions.push(Action::Notice { link: id, side: to });
                }
            }
        }
        for (server, slot) in self.slots.iter().enumerate() {
            if !slot.control.is_empty() {
                actions.push(Action::DeliverFromMeta(server));
            }
            let Some(node) = &slot.node else { continue };
            if !node.reading.is_empty() {
                actions.push(Action::Stored(server));
            }
            for &peer in &node.wanted {
                let linked = self.links.iter().any(|it| {
                    it.dialler == server && it.to(Side::Dialler).attached && it.peer_member == peer
                });
                if !linked && self.server_of(peer).is_some() {
                    actions.push(Action::Connect { server, peer });
                }
            }
        }
    }

    fn list_meta_actions(&self, actions: &mut Vec<Action>) {
        let (budget, abstract_meta) = (&self.budget, &self.abstract_meta);
        for request in &abstract_meta.inbox {
            actions.push(Action::Decide(*request));
            if budget.refusals > 0 && abstract_meta.validate(request).is_ok() {
                actions.push(Action::Refuse(*request));
            }
        }
        actions.extend(abstract_meta.pending_resignations.iter().map(|&it| Action::Resigned(it)));
        if budget.installs > 0 {
            let choices = abstract_meta.choices().into_iter().filter(|(primary, secondaries)| {
                self.spec.allows(budget.installs, primary, secondaries)
            });
            actions.extend(
                choices.map(|(primary, secondaries)| Action::Install { primary, secondaries }),
            );
        }
        let now = &abstract_meta.configuration;
        let primary = self.server_of(now.primary);
        if primary.is_some() {
            let outsiders = (0..self.slots.len()).map(|server| abstract_meta.member(server));
            let outsiders = outsiders.filter(|it| now.members().all(|m| m.server != it.server));
            for member in outsiders {
                if budget.copies > 0 && self.server_of(member).is_some() {
                    actions.push(Action::OrderCopy(member));
                }
                if budget.cancels > 0 && budget.copies < self.spec.budget.copies {
                    actions.push(Action::OrderCancel(member));
                }
            }
            if budget.handovers > 0 {
                actions.extend(now.secondaries.iter().map(|&it| Action::OrderHandOver(it)));
            }
            if budget.resigns > 0 {
                actions.push(Action::OrderResign);
            }
        }
        for (server, slot) in self.slots.iter().enumerate() {
            let member = abstract_meta.member(server);
            if slot.node.is_none() && !abstract_meta.is_dead(member) {
                actions.push(Action::Prove(member));
            }
        }
    }

    /// The state after an action; none if the action changes nothing.
    #[must_use]
    pub fn step(&self, action: &Action) -> Option<ModelWorld> {
        let mut world = self.clone();
        let happened = match action {
            Action::Tick => world.tick(),
            Action::Wake(server) => {
                world.wake(*server);
                true
            }
            Action::Arrive { link, to, lane } => world.arrive(*link, *to, *lane),
            Action::Notice { link, side } => world.notice(*link, *side),
            Action::Connect { server, peer } => {
                let up = world.connect(*server, *peer);
                up.is_some_and(|input| {
                    world.feed(*server, input);
                    true
                })
            }
            Action::DeliverFromMeta(server) => world.deliver_from_meta(*server),
            Action::Install { primary, secondaries } => {
                world.budget.installs -= 1;
                world.install(*primary, secondaries.clone());
                true
            }
            Action::Decide(request) => world.decide(request, None),
            Action::Refuse(request) => {
                world.budget.refusals -= 1;
                world.decide(request, Some(ReconfigurationRefusal::NotAllowed))
            }
            Action::Resigned(resignation) => {
                let update =
                    Rc::make_mut(&mut world.abstract_meta).receive_resignation(*resignation);
                update.iter().for_each(|it| world.broadcast(it));
                true
            }
            Action::OrderCopy(_)
            | Action::OrderCancel(_)
            | Action::OrderHandOver(_)
            | Action::OrderResign => world.order(action),
            Action::Prove(member) => world.prove(*member),
            Action::Try { client, server } => world.attempt(*client, *server),
            Action::Read(server) => world.read_slowly(*server),
            Action::Stored(server) => world.stored(*server),
            Action::Written => world.written(),
            Action::DeliverToMeta(server) => world.deliver_to_meta(*server),
            Action::Beat(server) => world.beat(*server),
            Action::Reach(server) => world.reach(*server),
            Action::Break { link, side } => world.break_link(*link, *side),
            Action::BreakControl(server) => {
                world.budget.control_breaks -= 1;
                world.break_control(*server);
                true
            }
            Action::RestartMeta => world.restart_meta(),
            Action::Crash(server) => world.crash(*server),
            Action::Restart(server) => world.restart(*server),
            Action::Return(server) => world.return_with_disk(*server),
        };
        if !happened {
            return None;
        }
        world.take_independent_steps();
        world.refresh();
        Some(world)
    }

    /// Time passes, and all datagrams in flight are lost. A slower datagram would only give a
    /// shorter lease for a longer promise. (Streams may take any time.)
    pub(super) fn tick(&mut self) -> bool {
        self.ticks += 1;
        if let Some(left) = &mut self.budget.ticks {
            *left -= 1;
        }
        for link in &mut self.links {
            link.lose_datagrams();
        }
        for slot in &mut self.slots {
            slot.stale = true;
        }
        self.tick_metaserver();
        true
    }

    fn arrive(&mut self, link: LinkId, to: Side, lane: LaneKind) -> bool {
        let Some(it) = self.links.iter_mut().find(|it| it.id == link) else { return false };
        let server = it.server(to);
        let inbound = it.to_mut(to);
        let message = match lane {
            LaneKind::Stream => inbound.stream.pop_front(),
            LaneKind::Bulk => inbound.bulk.pop_front(),
            LaneKind::Datagram => inbound.datagram.take(),
        };
        let Some(message) = message else { return false };
        let message = Rc::unwrap_or_clone(message);
        self.feed(server, WorkerInput::FromPeer { link, message });
        true
    }

    pub(super) fn deliver_from_meta(&mut self, server: usize) -> bool {
        let Some(message) = self.slots[server].control.pop_front() else { return false };
        self.feed(server, WorkerInput::FromMeta(Rc::unwrap_or_clone(message)));
        true
    }

    /// A request reaches the metaserver.
    fn decide(&mut self, request: &PendingChange, refusal: Option<ReconfigurationRefusal>) -> bool {
        let abstract_meta = Rc::make_mut(&mut self.abstract_meta);
        abstract_meta.inbox.remove(request);
        let outcome = match (abstract_meta.validate(request), refusal) {
            (Ok(_), Some(refusal)) | (Err(refusal), _) => {
                if refusal != ReconfigurationRefusal::WrongEpoch {
                    abstract_meta.refuse(request);
                }
                Err(refusal)
            }
            (Ok((primary, secondaries)), None) => {
                self.install(primary, secondaries);
                Ok(self.abstract_meta.configuration.clone())
            }
        };
        if let Some(server) = self.server_of(request.id.member) {
            self.send_to_server(server, ToServer::Changed { id: request.id, set: SET, outcome });
        }
        true
    }

    /// The metaserver gives an order to the primary.
    fn order(&mut self, action: &Action) -> bool {
        let now = &self.abstract_meta.configuration;
        let Some(server) = self.server_of(now.primary) else { return false };
        let sets: Vec<(KeySet, _)> = vec![(SET, now.epoch)];
        let budget = &mut self.budget;
        let message = match *action {
            Action::OrderCopy(learner) => {
                budget.copies -= 1;
                ToServer::Copy { recovery: RecoveryId(1), learner, sets }
            }
            Action::OrderCancel(learner) => {
                budget.cancels -= 1;
                ToServer::CancelCopy { learner, sets: vec![SET] }
            }
            Action::OrderHandOver(to) => {
                budget.handovers -= 1;
                ToServer::HandOver { to, sets }
            }
            _ => {
                budget.resigns -= 1;
                ToServer::Resign { sets }
            }
        };
        self.send_to_server(server, message);
        true
    }
}
