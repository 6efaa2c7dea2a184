//! The lifecycle of connections: dialling, delivery of messages, and how each end detects a
//! disconnect.

use std::rc::Rc;

use tandem_metaserver::effect::MetaInput;
use tandem_protocol::message::{FEATURES, LinkPurpose, ToServer};
use tandem_protocol::time::Span;
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{Incarnation, KeySet, LinkId, Member, Revision, ServerId, WorkerId};
use tandem_protocol::view::View;
use tandem_replication::effect::WorkerInput;
use tandem_session::session::{AttemptId, SessionInput};

use crate::network::{Channel, LinkPhase, Payload, Side};
use crate::world::node::{Host, Input, ServerProcess, Target, Wanted};
use crate::world::{Event, World};
use crate::{ClientId, Node, Process};

impl World {
    /// The process that runs at a node.
    #[must_use]
    pub fn alive_at(&self, node: Node) -> Option<Process> {
        match node {
            Node::Meta if self.lost_state.is_some() => {
                self.lost_state.as_ref()?.running.as_ref().map(|it| it.number)
            }
            Node::Meta | Node::Deposed => self.meta_process(node).map(|it| it.number),
            Node::Metaserver(id) => self.metaserver_process(id).map(|it| it.number),
            Node::Server(server) => self.running(server).map(|it| it.number),
            Node::Client(client) => self.clients.get(&client).map(|it| it.running.number),
        }
    }

    /// The process that runs a server.
    #[must_use]
    pub fn running(&self, server: ServerId) -> Option<&ServerProcess> {
        self.servers.get(&server)?.running.as_ref()
    }

    pub(crate) fn running_mut(&mut self, server: ServerId) -> Option<&mut ServerProcess> {
        self.servers.get_mut(&server)?.running.as_mut()
    }

    pub(crate) fn host_mut(&mut self, node: Node) -> Option<&mut Host> {
        match node {
            Node::Meta => Some(&mut self.meta.host),
            Node::Deposed => self.deposed.as_mut().map(|it| &mut it.host),
            Node::Metaserver(id) => self.metaserver_host(id).map(|it| &mut it.host),
            Node::Server(server) => self.servers.get_mut(&server).map(|it| &mut it.host),
            Node::Client(client) => self.clients.get_mut(&client).map(|it| &mut it.host),
        }
    }

    pub(crate) fn is_frozen(&mut self, node: Node) -> bool {
        self.host_mut(node).is_some_and(|host| host.frozen_until.is_some())
    }

    fn wanted_mut(&mut self, node: Node) -> Option<&mut Wanted> {
        match node {
            Node::Meta | Node::Deposed | Node::Metaserver(_) => None,
            Node::Server(server) => Some(&mut self.running_mut(server)?.wanted),
            Node::Client(client) => Some(&mut self.clients.get_mut(&client)?.running.wanted),
        }
    }

    pub(crate) fn delay(&mut self) -> Span {
        self.network.settings.delay(&mut self.rng)
    }

    /// Whether a server's link to the current metaserver process is up at both ends.
    #[must_use]
    pub fn is_attached(&self, server: ServerId) -> bool {
        let link = self.running(server).and_then(|it| *it.wanted.get(&Target::Meta)?);
        let ends = link.and_then(|link| self.network.links.get(&link));
        ends.is_some_and(|it| {
            let (own, meta) = (it.end(Side::Dialler), it.end(Side::Acceptor));
            own.phase == LinkPhase::Up
                && meta.phase == LinkPhase::Up
                && Some(meta.process) == self.alive_at(Node::Meta)
        })
    }

    /// A link that is down at one end only.
    #[must_use]
    pub fn half_open(&self) -> Option<LinkId> {
        let mut links = self.network.links.iter();
        let half = links.find(|(_, it)| {
            let phases = [it.end(Side::Dialler).phase, it.end(Side::Acceptor).phase];
            phases.contains(&LinkPhase::Up) && phases.contains(&LinkPhase::Down)
        });
        half.map(|(&link, _)| link)
    }

    /// Registers that a process needs a link, and dials it immediately if it is new.
    pub(crate) fn want(&mut self, node: Node, target: Target) {
        let Some(process) = self.alive_at(node) else { return };
        let Some(wanted) = self.wanted_mut(node) else { return };
        if wanted.contains_key(&target) {
            return;
        }
        wanted.insert(target, None);
        self.events.schedule(self.now(), Event::Dial { node, process, target });
    }

    /// Closes a link that a process no longer needs.
    pub(crate) fn unwant(&mut self, node: Node, target: Target) {
        let link = self.wanted_mut(node).and_then(|wanted| wanted.remove(&target)).flatten();
        if let Some(link) = link {
            self.close(link, node);
        }
    }

    /// Closes a link at one end. The other end learns of it a little later.
    pub(crate) fn close(&mut self, link: LinkId, node: Node) {
        let Some(side) = self.network.links.get(&link).and_then(|it| it.side_of(node)) else {
            return;
        };
        let now = self.now();
        let delay = self.delay();
        self.events.schedule(now, Event::Down { link, side });
        self.events.schedule(now + delay, Event::Down { link, side: side.other() });
    }

    /// The node that `dialler` reaches at `target`.
    fn node_of(&mut self, dialler: Node, target: Target) -> Option<Node> {
        match target {
            Target::Meta => self.pick_metaserver(dialler),
            Target::Peer(member) | Target::Server(member) => Some(Node::Server(member.server)),
        }
    }

    pub(crate) fn dial(&mut self, node: Node, process: Process, target: Target) {
        if self.alive_at(node) != Some(process) {
            return;
        }
        let Some(wanted) = self.wanted_mut(node) else { return };
        if wanted.get(&target) != Some(&None) {
            return;
        }
        let Some(to) = self.node_of(node, target) else {
            return self.dial_failed(node, process, target);
        };
        let acceptor = self.alive_at(to);
        let cut = self.network.is_cut(node, to) || self.network.is_cut(to, node);
        let (Some(acceptor), false) = (acceptor, cut) else {
            return self.dial_failed(node, process, target);
        };
        let purpose = match target {
            Target::Meta => LinkPurpose::Control,
            Target::Peer(_) => LinkPurpose::Replication,
            Target::Server(_) => LinkPurpose::Client,
        };
        let link = self.network.dial(purpose, (node, process), (to, acceptor));
        if let Some(wanted) = self.wanted_mut(node) {
            wanted.insert(target, Some(link));
        }
        let delay = self.delay() + self.delay() + self.delay();
        self.events.schedule(self.now() + delay, Event::Accept { link });
    }

    /// A server redials after a random delay; a client receives `ConnectFailed`.
    fn dial_failed(&mut self, node: Node, process: Process, target: Target) {
        let longest = self.network.settings.reconnect_max;
        let pause = self.rng.span(Span::from_millis(10), longest.max(Span::from_millis(10)));
        let now = self.now();
        if let (Node::Server(server), Target::Peer(peer)) = (node, target)
            && let Some(running) = self.running_mut(server)
        {
            running.unreachable.on_dial_failed(peer, now);
        }
        match (node, target) {
            (Node::Client(client), Target::Server(peer)) => {
                let at = self.now() + pause;
                self.events.schedule(at, Event::DialFailed { client, process, peer });
            }
            _ => {
                if let Some(wanted) = self.wanted_mut(node)
                    && wanted.contains_key(&target)
                {
                    wanted.insert(target, None);
                    self.events.schedule(self.now() + pause, Event::Dial { node, process, target });
                }
            }
        }
    }

    pub(crate) fn client_dial_failed(&mut self, client: ClientId, process: Process, peer: Member) {
        let node = Node::Client(client);
        if let Some(wanted) = self.wanted_mut(node) {
            wanted.remove(&Target::Server(peer));
        }
        let input = SessionInput::ConnectFailed { peer, worker: WorkerId(0) };
        self.deliver_input(node, process, Input::Client(input));
    }

    /// The dialler of a link, and the target that it dialled.
    fn target_of(&self, link: LinkId) -> Option<(Node, Process, Target)> {
        let end = self.network.links.get(&link)?.end(Side::Dialler);
        let wanted = match end.node {
            Node::Meta | Node::Deposed | Node::Metaserver(_) => return None,
            Node::Server(server) => &self.running(server)?.wanted,
            Node::Client(client) => &self.clients.get(&client)?.running.wanted,
        };
        let (&target, _) = wanted.iter().find(|(_, it)| **it == Some(link))?;
        Some((end.node, end.process, target))
    }

    /// Whether the process at `node` is the dialler's intended target.
    fn is_intended(&self, node: Node, target: Target) -> bool {
        match (node, target) {
            (Node::Server(server), Target::Peer(member) | Target::Server(member)) => {
                let any = matches!(target, Target::Server(_)) && member.incarnation.0 == 0;
                any || self.running(server).and_then(|it| it.member) == Some(member)
            }
            (Node::Meta | Node::Deposed | Node::Metaserver(_), Target::Meta) => true,
            _ => false,
        }
    }

    pub(crate) fn accept(&mut self, link: LinkId) {
        let Some(known) = self.network.links.get(&link) else { return };
        let (dialler, acceptor) = (known.end(Side::Dialler), known.end(Side::Acceptor));
        let purpose = known.purpose;
        let target = self.target_of(link).map(|(_, _, target)| target);
        let fits = target.is_some_and(|target| self.is_intended(acceptor.node, target));
        let alive = self.alive_at(acceptor.node) == Some(acceptor.process)
            && dialler.phase == LinkPhase::Dialling
            && acceptor.phase == LinkPhase::Dialling;
        let cut = self.network.is_cut(dialler.node, acceptor.node);
        let is_paused = self.is_frozen(acceptor.node) || self.has_unread_registration(dialler.node);
        if !fits || !alive || cut || is_paused {
            let delay = self.delay();
            self.events.schedule(self.now(), Event::Down { link, side: Side::Acceptor });
            self.events.schedule(self.now() + delay, Event::Down { link, side: Side::Dialler });
            return;
        }
        if let Some(it) = self.network.links.get_mut(&link) {
            it.end_mut(Side::Acceptor).phase = LinkPhase::Up;
        }
        let member = self.member_at(dialler.node);
        let input = match purpose {
            LinkPurpose::Replication => {
                Some(Input::Worker(WorkerInput::PeerAccepted { peer: member, link }))
            }
            LinkPurpose::Control | LinkPurpose::FencedControl(_) => {
                let worker = WorkerId(0);
                Some(Input::Meta(MetaInput::ServerUp { link, member, worker }))
            }
            LinkPurpose::Client | LinkPurpose::Bulk | LinkPurpose::Calls | LinkPurpose::Voters => {
                None
            }
        };
        if let Some(input) = input {
            self.deliver_input(acceptor.node, acceptor.process, input);
        }
        let delay = self.delay();
        self.events.schedule(self.now() + delay, Event::Up { link });
    }

    /// Whether a paused server has yet to read its registration. A real server reads its previous
    /// link to the end before it dials, so it never states an outdated identity in a handshake.
    fn has_unread_registration(&mut self, node: Node) -> bool {
        let is_registration = |(_, input): &(Process, Input)| {
            matches!(input, Input::Worker(WorkerInput::FromMeta(ToServer::Registered { .. })))
        };
        self.host_mut(node).is_some_and(|host| host.deferred.iter().any(is_registration))
    }

    /// The member that runs at a server's node; incarnation 0 before its registration.
    fn member_at(&self, node: Node) -> Member {
        match node {
            Node::Server(server) => {
                let unregistered = Member { server, incarnation: Incarnation(0) };
                self.running(server).and_then(|it| it.member).unwrap_or(unregistered)
            }
            Node::Meta | Node::Deposed | Node::Metaserver(_) | Node::Client(_) => Member::default(),
        }
    }

    pub(crate) fn up(&mut self, link: LinkId) {
        let Some(known) = self.network.links.get(&link) else { return };
        let (dialler, acceptor) = (known.end(Side::Dialler), known.end(Side::Acceptor));
        if dialler.phase != LinkPhase::Dialling || acceptor.phase == LinkPhase::Down {
            self.events.schedule(self.now(), Event::Down { link, side: Side::Dialler });
            return;
        }
        if self.network.is_cut(acceptor.node, dialler.node) {
            self.events.schedule(self.now() + Span::from_millis(10), Event::Up { link });
            return;
        }
        let Some((_, _, target)) = self.target_of(link) else {
            return self.close(link, dialler.node);
        };
        if let Some(it) = self.network.links.get_mut(&link) {
            it.end_mut(Side::Dialler).phase = LinkPhase::Up;
        }
        let input = match target {
            Target::Meta => Input::Worker(WorkerInput::MetaUp),
            Target::Peer(peer) => Input::Worker(WorkerInput::PeerUp { peer, link }),
            Target::Server(peer) => {
                let bases = self.bases_at(acceptor.node);
                let worker = WorkerId(0);
                Input::Client(SessionInput::LinkUp { peer, worker, link, bases })
            }
        };
        if let Target::Peer(peer) = target {
            if let Node::Server(server) = dialler.node
                && let Some(running) = self.running_mut(server)
            {
                running.unreachable.on_connected(peer);
            }
            let features = Input::Worker(WorkerInput::PeerFeatures { peer, features: FEATURES });
            self.deliver_input(dialler.node, dialler.process, features);
        }
        self.deliver_input(dialler.node, dialler.process, input);
        self.resume_link(link, Span::ZERO);
    }

    /// The commit points that a server sends to a connecting client.
    fn bases_at(&self, node: Node) -> Vec<(KeySet, Revision)> {
        match node {
            Node::Server(server) => {
                self.running(server).map(|it| it.worker.bases()).unwrap_or_default()
            }
            Node::Meta | Node::Deposed | Node::Metaserver(_) | Node::Client(_) => Vec::new(),
        }
    }

    /// Schedules the messages on lanes that were stalled.
    pub(crate) fn resume_link(&mut self, link: LinkId, after_max: Span) {
        for (to, channel) in self.network.stalled(link) {
            let pause = self.rng.span(Span::ZERO, after_max);
            self.events.schedule(self.now() + pause, Event::Lane { link, to, channel });
        }
    }

    pub(crate) fn down(&mut self, link: LinkId, side: Side) {
        let Some(known) = self.network.links.get(&link) else { return };
        let (end, purpose) = (known.end(side), known.purpose);
        if end.phase == LinkPhase::Down {
            return;
        }
        let target = match side {
            Side::Dialler => self.target_of(link),
            Side::Acceptor => None,
        };
        let was_up = self.network.take_down(link, side);
        let input = match (purpose, side) {
            (LinkPurpose::Control, Side::Dialler) => Input::Worker(WorkerInput::MetaDown),
            (LinkPurpose::Control, Side::Acceptor) => Input::Meta(MetaInput::ServerDown { link }),
            (LinkPurpose::FencedControl(_) | LinkPurpose::Voters, _) => return,
            (LinkPurpose::Client, Side::Dialler) => Input::Client(SessionInput::LinkDown { link }),
            (LinkPurpose::Client, Side::Acceptor) => {
                Input::Worker(WorkerInput::ClientDisconnected { link })
            }
            (LinkPurpose::Replication | LinkPurpose::Bulk | LinkPurpose::Calls, _) => {
                Input::Worker(WorkerInput::PeerDown { link })
            }
        };
        if was_up {
            self.deliver_input(end.node, end.process, input);
        }
        match target {
            Some((node @ Node::Client(_), _, target)) if was_up => {
                if let Some(wanted) = self.wanted_mut(node) {
                    wanted.remove(&target);
                }
            }
            Some((node, process, target)) => self.dial_failed(node, process, target),
            None => {}
        }
    }

    /// Closes a connection if one of its ends has been unreachable for the idle timeout.
    pub(crate) fn idle_check(&mut self, link: LinkId) {
        let Some(known) = self.network.links.get(&link) else { return };
        let ends = [Side::Dialler, Side::Acceptor].map(|side| (side, known.end(side)));
        let idle = self.network.settings.idle;
        for (side, end) in ends {
            let from = ends[usize::from(side == Side::Dialler)].1.node;
            let silent = self
                .network
                .blocked_since(from, end.node)
                .is_some_and(|since| self.now().since(since) >= idle);
            if silent && end.phase != LinkPhase::Down {
                let later = self.rng.span(Span::ZERO, idle);
                self.events.schedule(self.now(), Event::Down { link, side });
                self.events.schedule(self.now() + later, Event::Down { link, side: side.other() });
            }
        }
    }

    pub(crate) fn lane_due(&mut self, link: LinkId, to: Side, channel: Channel) {
        let now = self.now();
        let (payload, next) = self.network.arrive(link, to, channel, now);
        if let Some(at) = next {
            self.events.schedule(at, Event::Lane { link, to, channel });
        }
        if let Some(payload) = payload {
            self.arrived(link, to, payload);
        }
    }

    pub(crate) fn datagram_due(&mut self, link: LinkId, to: Side, payload: Payload) {
        let Some(known) = self.network.links.get(&link) else { return };
        let cut = self.network.is_cut(known.end(to.other()).node, known.end(to).node);
        if known.end(to).phase == LinkPhase::Up && !cut {
            self.arrived(link, to, payload);
        }
    }

    fn arrived(&mut self, link: LinkId, to: Side, payload: Payload) {
        let Some(end) = self.network.links.get(&link).map(|it| it.end(to)) else { return };
        let input = match payload {
            Payload::Peer(message) => Input::Worker(WorkerInput::FromPeer { link, message }),
            Payload::ToServer(message) => Input::Worker(WorkerInput::FromMeta(message)),
            Payload::ToMeta(message) => Input::Meta(MetaInput::FromServer { link, message }),
            Payload::Request { number, request } => {
                let handle = RequestHandle { link, request: number };
                Input::Worker(WorkerInput::Request { handle, request })
            }
            Payload::Reply { number, answer } => {
                let attempt = AttemptId(number);
                Input::Client(SessionInput::Reply { link, attempt, answer })
            }
        };
        self.deliver_input(end.node, end.process, input);
    }

    /// Puts a message on a lane.
    pub(crate) fn send(&mut self, link: LinkId, from: Node, channel: Channel, payload: Payload) {
        let Some(known) = self.network.links.get(&link) else { return };
        let Some(side) = known.side_of(from) else { return };
        let to = known.end(side.other()).node;
        self.record_milestone(from, to, &payload);
        let delay = match channel {
            Channel::Bulk(_) => self.delay() + self.delay(),
            Channel::Control | Channel::Set(_) => self.delay(),
        };
        let arrives = self.pace(link, side.other(), &payload, self.now() + delay);
        if let Some(at) = self.network.send(link, side, channel, payload, arrives) {
            self.events.schedule(at, Event::Lane { link, to: side.other(), channel });
        }
    }

    /// Sends a datagram, which may be lost, duplicated or reordered.
    pub(crate) fn send_datagram(&mut self, link: LinkId, from: Node, payload: Payload) {
        let Some(known) = self.network.links.get(&link) else { return };
        let Some(side) = known.side_of(from) else { return };
        let to = side.other();
        let cut = self.network.is_cut(from, known.end(to).node);
        let up = known.end(side).phase == LinkPhase::Up;
        if !up || cut || self.rng.chance(self.network.settings.drop_ppm) {
            return;
        }
        let again = self.rng.chance(self.network.settings.duplicate_ppm);
        for _ in 0..1 + u8::from(again) {
            let at = self.now() + self.delay();
            self.events.schedule(at, Event::Datagram { link, to, payload: payload.clone() });
        }
    }

    pub(crate) fn view_asked(&mut self, client: ClientId, node: Node) {
        let (from, node) = (Node::Client(client), self.resolve(node));
        let cut = self.network.is_cut(from, node) || self.network.is_cut(node, from);
        let view = match node {
            Node::Meta | Node::Deposed | Node::Metaserver(_) => {
                self.meta_process(node).map(|it| it.view.clone())
            }
            Node::Server(server) => self.running(server).map(|it| it.view.clone()),
            Node::Client(_) => None,
        };
        match view.filter(|view| !cut && !view.sets.is_empty()) {
            Some(view) if !self.is_frozen(node) => {
                let delay = self.delay();
                self.events.schedule(self.now() + delay, Event::ViewGiven { client, view });
            }
            Some(_) | None => self.ask_view(client, Span::from_millis(100)),
        }
    }

    /// Schedules a client's request for the view, to a random node.
    pub(crate) fn ask_view(&mut self, client: ClientId, pause: Span) {
        let mut nodes: Vec<_> = self.servers.keys().copied().map(Node::Server).collect();
        nodes.push(Node::Meta);
        let Some(&node) = self.rng.pick(&nodes) else { return };
        let at = self.now() + pause + self.delay();
        self.events.schedule(at, Event::ViewAsked { client, node });
    }

    pub(crate) fn view_given(&mut self, client: ClientId, view: View) {
        let Some(node) = self.clients.get_mut(&client) else { return };
        node.running.asking = false;
        let process = node.running.number;
        let input = Input::Client(SessionInput::ViewLearned(Rc::new(view)));
        self.deliver_input(Node::Client(client), process, input);
    }
}
