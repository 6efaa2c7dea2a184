//! Faults: links that break, servers that crash and start again, a metaserver that restarts.

use std::collections::VecDeque;
use std::rc::Rc;

use tandem_protocol::message::{PeerMessage, ToServer};
use tandem_protocol::mutants::Mutant;
use tandem_protocol::types::{Incarnation, LinkId, Member};
use tandem_protocol::view::{ServerEntry, ViewUpdate};
use tandem_replication::effect::WorkerInput;
use tandem_sim::network::Side;
use tandem_sim::oracle::Fact;

use super::ModelWorld;
use crate::world::abstract_metaserver::index_of;
use crate::world::actions::Action;
use crate::world::checker::SET;

impl ModelWorld {
    pub(super) fn list_faults(&self, actions: &mut Vec<Action>) {
        let budget = &self.budget;
        for link in &self.links {
            let is_complete =
                [Side::Dialler, Side::Acceptor].iter().all(|&it| link.to(it).attached);
            if budget.breaks > 0 && is_complete {
                let sides = [Side::Dialler, Side::Acceptor];
                actions.extend(sides.map(|side| Action::Break { link: link.id, side }));
            }
        }
        for (server, slot) in self.slots.iter().enumerate() {
            if slot.node.is_some() {
                if budget.crashes > 0 {
                    actions.push(Action::Crash(server));
                }
                if budget.control_breaks > 0 {
                    actions.push(Action::BreakControl(server));
                }
            } else {
                if budget.restarts > 0 {
                    actions.push(Action::Restart(server));
                }
                if budget.returns > 0 && slot.server_disk.is_some() {
                    actions.push(Action::Return(server));
                }
            }
        }
        if budget.meta_restarts > 0 {
            actions.push(Action::RestartMeta);
        }
    }

    /// A server drops its link to a peer that it does not need.
    pub(super) fn disconnect(
        &mut self,
        server: usize,
        peer: Member,
        inputs: &mut VecDeque<WorkerInput>,
    ) {
        if let Some(node) = self.node_mut(server) {
            node.wanted.remove(&peer);
        }
        for link in &mut self.links {
            let ours = link.dialler == server && link.peer_member == peer;
            if ours && link.to(Side::Dialler).attached {
                link.detach(Side::Dialler);
                inputs.push_back(WorkerInput::PeerDown { link: link.id });
            }
        }
        self.links.retain(|it| !it.is_over());
    }

    pub(super) fn notice(&mut self, link: LinkId, side: Side) -> bool {
        let Some(it) = self.links.iter_mut().find(|it| it.id == link) else { return false };
        it.detach(side);
        let server = it.server(side);
        self.links.retain(|it| !it.is_over());
        self.feed(server, WorkerInput::PeerDown { link });
        true
    }

    /// An acceptor notices a closed link immediately if no message is in flight to it. The timing
    /// is unobservable, because an acceptor only replies to messages.
    fn close_drained_links(&mut self) {
        while let Some(link) = self.links.iter().find(|it| {
            let inbound = it.to(Side::Acceptor);
            inbound.attached && inbound.is_empty() && !it.to(Side::Dialler).attached
        }) {
            self.notice(link.id, Side::Acceptor);
        }
    }

    /// A partial-order reduction: eagerly takes the steps that are independent of all others.
    pub(super) fn take_independent_steps(&mut self) {
        for server in 0..self.slots.len() {
            while self.has_stale_update(server) {
                self.deliver_from_meta(server);
            }
        }
        for index in 0..self.links.len() {
            for to in [Side::Dialler, Side::Acceptor] {
                while let Some(message) = self.links[index].to(to).stream.front()
                    && self.is_ignored(self.links[index].server(to), message)
                {
                    self.links[index].to_mut(to).stream.pop_front();
                }
                if let Some(message) = &self.links[index].to(to).datagram
                    && self.is_ignored(self.links[index].server(to), message)
                {
                    self.links[index].to_mut(to).datagram = None;
                }
            }
        }
        self.close_drained_links();
    }

    /// Whether the next message of the metaserver only has configurations that this server knows or
    /// has passed.
    fn has_stale_update(&self, server: usize) -> bool {
        let Some(ToServer::Update(update)) = self.slots[server].control.front().map(|it| &**it)
        else {
            return false;
        };
        let Some(replica) = self.node(server).and_then(|it| it.worker.replica(SET)) else {
            return false;
        };
        let only_sets =
            update.dead.is_empty() && update.servers.is_empty() && update.resigned.is_empty();
        let mut configurations = update.sets.iter().filter_map(|it| it.configuration.as_ref());
        only_sets && configurations.all(|it| it.epoch <= replica.epoch())
    }

    /// Whether the receiver ignores this message at any time: epochs only grow, and roles change
    /// with them.
    fn is_ignored(&self, server: usize, message: &PeerMessage) -> bool {
        let Some(replica) = self.node(server).and_then(|it| it.worker.replica(SET)) else {
            return false;
        };
        let known = replica.epoch();
        let counts_always = self.spec.mutant == Some(Mutant::AcksOfAnyEpoch);
        let answers_nothing =
            |epoch| (epoch < known && !counts_always) || (epoch <= known && !replica.is_primary());
        match message {
            PeerMessage::Ack { epoch, .. } => answers_nothing(*epoch),
            PeerMessage::Grant { sets, .. } => sets.iter().all(|it| answers_nothing(it.1)),
            PeerMessage::Fenced { configuration, .. } => configuration.epoch <= known,
            _ => false,
        }
    }

    /// Breaks a link. One end notices first; the messages that it sent may still arrive before the
    /// other end notices too.
    pub(super) fn break_link(&mut self, link: LinkId, side: Side) -> bool {
        self.budget.breaks -= 1;
        self.notice(link, side)
    }

    /// A server's control link breaks, reconnects, and delivers the full state.
    pub(super) fn break_control(&mut self, server: usize) {
        let Some(member) = self.node(server).map(|it| it.member) else { return };
        self.slots[server].control.clear();
        Rc::make_mut(&mut self.abstract_meta).lose(member);
        self.feed(server, WorkerInput::MetaDown);
        self.send_to_server(server, ToServer::Update(self.abstract_meta.greeting()));
        self.feed(server, WorkerInput::MetaUp);
    }

    /// Restarts the metaserver: it knows its durable state, and all servers connect again.
    pub(super) fn restart_meta(&mut self) -> bool {
        self.budget.meta_restarts -= 1;
        if self.metaserver.is_some() {
            self.restart_metaserver();
            return true;
        }
        for server in 0..self.slots.len() {
            self.break_control(server);
        }
        true
    }

    /// A server crashes. Its messages are still in flight, and its peers notice later.
    pub(super) fn crash(&mut self, server: usize) -> bool {
        self.budget.crashes -= 1;
        self.end(server)
    }

    /// Terminates a process.
    pub(super) fn end(&mut self, server: usize) -> bool {
        if let Some(metaserver) = &mut self.metaserver {
            Rc::make_mut(metaserver).lose(server);
        }
        self.slots[server].stale = true;
        self.slots[server].control.clear();
        let Some(node) = self.slots[server].node.take() else { return false };
        let node = Rc::unwrap_or_clone(node);
        self.slots[server].server_disk = node.server_disk.map(Rc::new);
        self.record(&Fact::Died { process: node.process });
        self.forget_attempts(node.unanswered.keys().copied());
        for link in &mut self.links {
            if let Some(side) = link.side_of(server) {
                link.detach(side);
            }
        }
        self.links.retain(|it| !it.is_over());
        true
    }

    /// A server starts again without data: its registration proves its predecessor dead.
    pub(super) fn restart(&mut self, server: usize) -> bool {
        self.budget.restarts -= 1;
        self.slots[server].server_disk = None;
        if self.metaserver.is_some() {
            self.start_unregistered(server);
            return true;
        }
        self.register(server, self.spec.mutant == Some(Mutant::EmptyHeir));
        self.start(server, None);
        true
    }

    /// A server starts again with its disk. It replaces its predecessor in the configuration,
    /// unless the predecessor was proven dead before.
    pub(super) fn return_with_disk(&mut self, server: usize) -> bool {
        self.budget.returns -= 1;
        let Some(server_disk) = self.slots[server].server_disk.take() else { return false };
        let dead = self.abstract_meta.is_dead(self.abstract_meta.member(server));
        self.register(server, !dead);
        self.start(server, Some(Rc::unwrap_or_clone(server_disk)));
        true
    }

    /// The metaserver issues the next incarnation of a server, and informs all servers.
    fn register(&mut self, server: usize, inherits: bool) {
        let abstract_meta = Rc::make_mut(&mut self.abstract_meta);
        let predecessor = abstract_meta.member(server);
        let last = abstract_meta.latest.iter().map(|it| it.0).max().unwrap_or_default();
        abstract_meta.latest[server] = Incarnation(last + 1);
        let recovered = abstract_meta.member(server);
        let servers = vec![ServerEntry {
            id: recovered.server,
            incarnation: recovered.incarnation,
            workers: Vec::new(),
        }];
        self.broadcast(&ToServer::Update(ViewUpdate { servers, ..ViewUpdate::default() }));
        let now = &self.abstract_meta.configuration;
        if inherits && now.contains(predecessor) {
            let stand_in = |it: Member| if it == predecessor { recovered } else { it };
            let secondaries = now.secondaries.iter().copied().map(stand_in).collect();
            self.install(stand_in(now.primary), secondaries);
        }
    }

    /// The metaserver gets a proof that an incarnation is dead.
    pub(super) fn prove(&mut self, member: Member) -> bool {
        debug_assert!(self.slots[index_of(member.server)].node.is_none(), "only the dead are");
        Rc::make_mut(&mut self.abstract_meta).dead.insert(member);
        let dead = vec![member];
        self.broadcast(&ToServer::Update(ViewUpdate { dead, ..ViewUpdate::default() }));
        true
    }
}
