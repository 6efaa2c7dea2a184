//! What a driver does: hands inputs to machines, and performs their effects in order.
//!
//! Completions of a store come before anything else happens, or later and in order, as the settings
//! say. A process with a planned crash dies between two effects.

use tandem_metaserver::effect::{MetaEffect, MetaInput, MetaNote};
use tandem_protocol::Machine;
use tandem_protocol::message::{PeerMessage, Refusal, Reply, ToMeta};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::session::{SessionEffect, SessionInput};
use tandem_protocol::time::Span;
use tandem_protocol::types::Ticket;
use tandem_protocol::types::{KeySet, LinkId, ServerId};
use tandem_protocol::view::View;
use tandem_replication::effect::{Lane, Note, StoreEffect, WorkerEffect, WorkerInput};
use tandem_replication::replica::Replica;

use super::counts::Count;
use super::coverage::Moment;
use super::invariants::Violation;
use super::network::{Channel, Payload};
use super::node::Target;
use super::server_disk::ServerDisk;
use super::truth::{Fact, OperationId, write_id};
use super::world::{Event, World};
use super::{ClientId, Node, Process};

impl World {
    pub(super) fn handle_worker(&mut self, server: ServerId, input: WorkerInput) {
        let node = Node::Server(server);
        let Some(process) = self.alive_at(node) else { return };
        let mut next = Some(input);
        while let Some(mut input) = next {
            self.take_request(server, process, &mut input);
            self.trace.step(self.agenda.now(), node, &input);
            let now = self.agenda.now();
            let windows = self.windows_of_full(server);
            let Some(it) = self.servers.get_mut(&server) else { return };
            let reading = it.host.clock.read(now);
            let Some(running) = it.running.as_mut() else { return };
            let mut effects = Vec::new();
            running.worker.handle(reading, input, &mut effects);
            self.look_at_admitted(server, windows);
            for effect in effects {
                if self.burns(node, process) {
                    return self.kill(node);
                }
                self.trace.say(now, || format!("    {node} {effect:?}"));
                self.perform_worker(server, process, effect);
                if self.alive_at(node) != Some(process) {
                    return;
                }
            }
            self.look_for_stale_primaries(server);
            next = self.running_mut(server).and_then(|it| it.completions.pop_front());
        }
    }

    /// Counts down to a planned crash; true when the process dies.
    fn burns(&mut self, node: Node, process: Process) -> bool {
        let Some(fate) = self.fate_mut(node, process) else { return false };
        match &mut fate.fuse {
            None => false,
            Some(0) => self.crashes(node),
            Some(left) => {
                *left -= 1;
                false
            }
        }
    }

    /// Remembers requests until they are answered.
    fn take_request(&mut self, server: ServerId, process: Process, input: &mut WorkerInput) {
        let sent = if let WorkerInput::Request { request, .. } = input {
            Some(request.clone())
        } else {
            None
        };
        self.apply_key_rules(server, input);
        let Some(running) = self.running_mut(server) else { return };
        match input {
            WorkerInput::Request { ticket, .. } => {
                running.unanswered.extend(sent.map(|request| (*ticket, request)));
                self.learn(Fact::Requested { process });
            }
            WorkerInput::ClientGone { link } => {
                let gone = running.unanswered.extract_if(.., |ticket, _| ticket.link == *link);
                let gone: Vec<_> = gone.collect();
                let requests = gone.len();
                running.abandoned.extend(gone.into_iter().filter(|it| it.1.command.is_write()));
                self.learn(Fact::Abandoned { process, requests });
            }
            _ => {}
        }
    }

    fn perform_worker(&mut self, server: ServerId, process: Process, effect: WorkerEffect) {
        let node = Node::Server(server);
        match effect {
            WorkerEffect::Connect { peer, .. } => self.want(node, Target::Peer(peer)),
            WorkerEffect::Disconnect { peer } => self.unwant(node, Target::Peer(peer)),
            WorkerEffect::CloseLink { link, reason } => {
                self.learn(Fact::Accused { process, reason });
                self.close(link, node);
            }
            WorkerEffect::SendPeer { link, lane, message } => {
                self.send_peer(node, link, lane, message);
            }
            WorkerEffect::SendMeta { message } => {
                if let ToMeta::Kept { set, loss_epoch } = message {
                    self.kept_for_recovery(process, set, loss_epoch);
                }
                if let ToMeta::Left = message {
                    self.learn(Fact::Finished { process });
                }
                if let ToMeta::Sealed { seal, .. } | ToMeta::OldCopyKept(seal) = message {
                    self.note_seal(seal);
                }
                if let Some(link) = self.meta_link(server) {
                    self.send(link, node, Channel::Control, Payload::ToMeta(message));
                }
            }
            WorkerEffect::SendMetaDatagram { message } => {
                if let Some(link) = self.meta_link(server) {
                    self.send_datagram(link, node, Payload::ToMeta(message));
                }
            }
            WorkerEffect::Reply { ticket, answer } => self.reply(server, process, ticket, answer),
            WorkerEffect::Registered { member, cluster, view, .. } => {
                if let Some(it) = self.servers.get_mut(&server) {
                    it.directory.cluster = Some(cluster);
                    if let Some(server_disk) = &mut it.server_disk {
                        server_disk.incarnation = Some(member.incarnation);
                    }
                }
                if let Some(running) = self.running_mut(server) {
                    running.member = Some(member);
                }
                self.learn(Fact::Registered { process, member });
                self.view_changed(server, process, view);
            }
            WorkerEffect::ViewChanged { view } => self.view_changed(server, process, view),
            WorkerEffect::Deposed { .. } => {
                self.moments.push(Moment::at("deposed", &[node]));
                self.kill(node);
                if !self.settings.spawn {
                    let at = self.now() + self.settings.restart_after;
                    self.agenda.enter(at, Event::Start { node });
                }
            }
            WorkerEffect::MayExit => self.kill(node),
            // No simulated administrator stops the whole cluster.
            WorkerEffect::HeldUp { .. } => {}
            WorkerEffect::GrowOlder { .. } => self.grow_older(server),
            WorkerEffect::Note { note } => self.worker_noted(server, process, note),
            WorkerEffect::Read(read) => {
                let done = self.running(server).map(|it| it.engine.read(read));
                done.into_iter().for_each(|done| self.complete(server, done));
            }
            WorkerEffect::Store(effect) => self.perform_store(server, process, effect),
        }
    }

    fn send_peer(&mut self, node: Node, link: LinkId, lane: Lane, message: PeerMessage) {
        let payload = Payload::Peer(message);
        match lane {
            Lane::Set(set) => self.send(link, node, Channel::Set(set), payload),
            Lane::Bulk(set) => self.send(link, node, Channel::Bulk(set), payload),
            Lane::Datagram => self.send_datagram(link, node, payload),
        }
    }

    pub(super) fn meta_link(&self, server: ServerId) -> Option<LinkId> {
        self.running(server)?.wanted.get(&Target::Meta).copied().flatten()
    }

    fn reply(&mut self, server: ServerId, process: Process, ticket: Ticket, answer: Reply) {
        let request = self.running_mut(server).and_then(|it| it.unanswered.remove(&ticket));
        let Some(request) = request else {
            return self.record_abandoned_reply(server, process, ticket, &answer);
        };
        let set = request.command.key_set(self.settings.key_sets);
        let is_near = request.consistency.is_follower() && answer.position().is_some();
        if is_near && self.is_secondary(server, set) {
            self.moments.push(Moment::at("read at a secondary", &[Node::Server(server)]));
        }
        if let Reply::Refused(Refusal::Full { .. }) = answer {
            self.counts.add(Count::WritesRefusedForSpace, 1);
        }
        self.learn_answer(server, process, &request, &answer);
        let payload = Payload::Reply { number: ticket.request, answer };
        self.send(ticket.link, Node::Server(server), Channel::Control, payload);
    }

    fn is_secondary(&self, server: ServerId, set: KeySet) -> bool {
        let worker = self.running(server).map(|it| &it.worker);
        worker.and_then(|it| it.replica(set)).is_some_and(Replica::is_secondary)
    }

    fn view_changed(&mut self, server: ServerId, process: Process, view: View) {
        for entry in &view.sets {
            if let Some(configuration) = &entry.configuration {
                let (set, epoch) = (entry.set, configuration.epoch);
                self.learn(Fact::Viewed { process, set, epoch });
                if let Some(it) = self.servers.get_mut(&server) {
                    it.directory.highest_epoch = it.directory.highest_epoch.max(epoch);
                }
            }
        }
        if let Some(running) = self.running_mut(server) {
            running.view = view;
        }
    }

    fn worker_noted(&mut self, server: ServerId, process: Process, note: Note) {
        let node = Node::Server(server);
        let moment = match note {
            Note::Opened { set, epoch } => {
                self.learn(Fact::Opened { process, set, epoch });
                self.look_for_rivals(set, epoch);
                Moment::at("opened", &[node])
            }
            Note::Paused { .. } => Moment::at("paused", &[node]),
            Note::Resigned { .. } => Moment::at("resigned", &[node]),
            Note::Adopted { .. } => Moment::at("adopted", &[node]),
            Note::RunStarted { learner, .. } => {
                Moment::at("run started", &[node, Node::Server(learner.server)])
            }
            Note::RunEnded { learner, .. } => {
                Moment::at("run ended", &[node, Node::Server(learner.server)])
            }
            Note::Unheeded { .. } | Note::Delayed { .. } => return,
            Note::Disowned { .. } => Moment::at("disowned", &[node]),
            Note::Kept { .. } => Moment::at("kept", &[node]),
            Note::Misbehaved { reason, .. } => {
                self.learn(Fact::Accused { process, reason });
                return;
            }
        };
        self.moments.push(moment);
    }

    fn perform_store(&mut self, server: ServerId, process: Process, effect: StoreEffect) {
        let disk = self.servers.get_mut(&server).and_then(|it| it.server_disk.as_mut());
        if let Some(disk) = disk {
            disk.write(&effect);
        }
        if let Some(fact) = Fact::of_store(process, &effect) {
            self.learn(fact);
        }
        if let StoreEffect::StoreChunk { .. } = effect {
            self.moments.push(Moment::at("chunk stored", &[Node::Server(server)]));
        }
        let done = self.running_mut(server).and_then(|it| {
            it.uncommitted.follow(&effect);
            it.engine.perform(effect)
        });
        done.into_iter().for_each(|done| self.complete(server, done));
    }

    /// Gives the disk a new age, once everything that was written before is synced.
    fn grow_older(&mut self, server: ServerId) {
        let Some(server_disk) =
            self.servers.get_mut(&server).and_then(|it| it.server_disk.as_mut())
        else {
            return;
        };
        server_disk.sync_all();
        server_disk.age.0 += 1;
        let age = server_disk.age;
        self.complete(server, WorkerInput::Aged { age, asked: true });
    }

    /// Hands the completion of a store effect to the worker, at once or later.
    fn complete(&mut self, server: ServerId, input: WorkerInput) {
        let longest = self.settings.store_max;
        let now = self.agenda.now();
        let at = now + self.rng.span(Span::ZERO, longest);
        let Some(node) = self.servers.get_mut(&server) else { return };
        let Some(running) = node.running.as_mut() else { return };
        if longest == Span::ZERO && running.completed_last < now {
            running.completions.push_back(input);
            if let Some(server_disk) = &mut node.server_disk {
                server_disk.sync_all();
            }
            return;
        }
        running.syncs.push_back(node.server_disk.as_ref().map_or(0, ServerDisk::written));
        let at = at.max(running.completed_last);
        running.completed_last = at;
        let process = running.number;
        self.agenda.enter(at, Event::Completed { server, process, input });
    }

    /// A delayed completion comes: everything that was written before the effect is on the disk.
    pub(super) fn synced(&mut self, server: ServerId, process: Process) {
        let Some(node) = self.servers.get_mut(&server) else { return };
        let Some(running) = node.running.as_mut().filter(|it| it.number == process) else { return };
        if let (Some(through), Some(server_disk)) =
            (running.syncs.pop_front(), &mut node.server_disk)
        {
            server_disk.sync(through);
        }
    }

    /// Hands an input to a metaserver, the active one or one that was deposed.
    pub(super) fn handle_meta(&mut self, node: Node, input: MetaInput) {
        let Some(process) = self.alive_at(node) else { return };
        let now = self.agenda.now();
        self.trace.step(now, node, &input);
        let Some(metaserver) = self.metaserver_mut(node) else { return };
        let reading = metaserver.host.clock.read(now);
        let Some(running) = metaserver.running.as_mut() else { return };
        let mut effects = Vec::new();
        if let Err(words) = running.handle(reading, input, &mut effects) {
            self.violation.get_or_insert(Violation { at: now, invariant: "ages-persisted", words });
        }
        for effect in effects {
            if self.burns(node, process) {
                return self.kill(node);
            }
            self.trace.say(now, || format!("    {node} {effect:?}"));
            if node == Node::Deposed
                && let MetaEffect::Persist { number, records } = effect
            {
                if !planted(Mutant::OldTermWrites) {
                    // The store refuses it, and the process ends.
                    return self.kill(node);
                }
                self.overwrite(records);
                let at = self.now() + self.settings.disk_min;
                self.agenda.enter(at, Event::Overwritten { process, number });
                continue;
            }
            self.perform_meta((node, process), effect);
        }
    }

    fn perform_meta(&mut self, (node, process): (Node, Process), effect: MetaEffect) {
        match effect {
            MetaEffect::Persist { number, records } => {
                self.meta.disk.begin(number, records);
                let (least, most) = (self.settings.disk_min, self.settings.disk_max);
                let at = self.now() + self.rng.span(least, most);
                let Some(running) = self.meta.running.as_mut() else { return };
                let at = at.max(running.persisted_last);
                running.persisted_last = at;
                self.agenda.enter(at, Event::Persisted { process });
                self.moments.push(Moment::at("persisting", &[node]));
            }
            MetaEffect::Send { link, message } => {
                if !self.is_for_clone(link, &message) {
                    self.send(link, node, Channel::Control, Payload::ToServer(message));
                }
            }
            MetaEffect::SendDatagram { link, message } => {
                self.send_datagram(link, node, Payload::ToServer(message));
            }
            MetaEffect::CloseLink { link, .. } => self.close(link, node),
            MetaEffect::Reply { ticket, answer } => {
                self.meta.answers.insert(ticket.request, answer);
            }
            MetaEffect::Spawn { server } => {
                let at = self.now() + Span::from_millis(20);
                self.agenda.enter(at, Event::Start { node: Node::Server(server) });
            }
            MetaEffect::ViewChanged { view } => {
                let metaserver = self.metaserver_mut(node);
                if let Some(running) = metaserver.and_then(|it| it.running.as_mut()) {
                    running.view = view;
                }
            }
            // The servers get the settings by message.
            MetaEffect::SettingsChanged { .. } => {}
            // No simulated administrator stops the whole cluster.
            MetaEffect::MayExit { .. } => {}
            // What it decides now is never written, and so never happens.
            MetaEffect::Note { .. } if node == Node::Deposed => {}
            MetaEffect::Note { note } => self.meta_noted(process, note),
        }
    }

    fn meta_noted(&mut self, process: Process, note: MetaNote) {
        let server = Node::Server;
        let moment = match note {
            MetaNote::Registered { member } => Moment::at("registered", &[server(member.server)]),
            MetaNote::Suspected { member } => Moment::at("suspected", &[server(member.server)]),
            MetaNote::Heard { .. }
            | MetaNote::Decided { .. }
            | MetaNote::SettingsChanged { .. }
            | MetaNote::SettingsRejected { .. }
            | MetaNote::SettingsFileIgnored { .. }
            | MetaNote::LostWrite { .. }
            | MetaNote::Failed { .. }
            | MetaNote::Born { .. }
            | MetaNote::Unfit { .. }
            | MetaNote::NeverIssued { .. }
            | MetaNote::Delayed { .. }
            | MetaNote::WentBack { .. }
            | MetaNote::TakenBack { .. }
            | MetaNote::Raised { .. }
            | MetaNote::Outdated { .. }
            | MetaNote::StaysOutdated { .. }
            | MetaNote::CaughtUp { .. }
            | MetaNote::StopEntered { .. } => return,
            MetaNote::Dead { member } | MetaNote::Stopped { member } => {
                Moment::at("dead", &[server(member.server)])
            }
            MetaNote::Promoted { primary, .. } => Moment::at("promoted", &[server(primary.server)]),
            MetaNote::Removed { member, .. } => Moment::at("removed", &[server(member.server)]),
            MetaNote::LetGo { member, .. } => Moment::at("let go", &[server(member.server)]),
            MetaNote::Added { member, .. } => Moment::at("added", &[server(member.server)]),
            MetaNote::HandedOver { to, .. } => Moment::at("handed over", &[server(to.server)]),
            MetaNote::Moving { from, to, .. } => Moment::at("moving", &[server(from), server(to)]),
            MetaNote::Replaced { server: gone, .. } | MetaNote::Vacated { server: gone, .. } => {
                Moment::at("replaced", &[server(gone)])
            }
            MetaNote::Lost { .. } => Moment::at("lost", &[]),
            MetaNote::RecoveryStarted { .. } | MetaNote::PlannedStarted { .. } => {
                Moment::at("recovery started", &[Node::Meta])
            }
            MetaNote::RecoveryStep { .. } => Moment::at("recovery step", &[Node::Meta]),
            MetaNote::RecoveryDone { .. } => Moment::at("recovery done", &[Node::Meta]),
            MetaNote::Misbehaved { reason, .. } => {
                self.learn(Fact::Accused { process, reason });
                return;
            }
            MetaNote::Gone { set, .. } => {
                self.learn(Fact::LossTold { set });
                return;
            }
        };
        self.moments.push(moment);
    }

    pub(super) fn handle_client(&mut self, client: ClientId, input: SessionInput) {
        let now = self.agenda.now();
        self.trace.step(now, Node::Client(client), &input);
        let Some(node) = self.clients.get_mut(&client) else { return };
        let reading = node.host.clock.read(now);
        let mut effects = Vec::new();
        node.running.machine.handle(reading, input, &mut effects);
        for effect in effects {
            self.trace.say(now, || format!("    c{} {effect:?}", client.0));
            self.perform_client(client, effect);
        }
    }

    fn perform_client(&mut self, client: ClientId, effect: SessionEffect) {
        let node = Node::Client(client);
        let Some(it) = self.clients.get_mut(&client) else { return };
        let running = &mut it.running;
        match effect {
            SessionEffect::Connect { peer, .. } => self.want(node, Target::Server(peer)),
            SessionEffect::Send { link, attempt, request } => {
                if let Some(origin) = request.origin {
                    let fits = running.flying.values_mut().find(|it| {
                        it.operation == request.command
                            && it.write.is_none_or(|write| write == write_id(origin))
                    });
                    if let Some(in_flight) = fits {
                        in_flight.write = Some(write_id(origin));
                    }
                }
                let payload = Payload::Request { number: attempt.0, request };
                self.send(link, node, Channel::Control, payload);
            }
            SessionEffect::FetchView => {
                if !std::mem::replace(&mut running.asking, true) {
                    self.ask_view(client, Span::ZERO);
                }
            }
            SessionEffect::Complete { call, outcome } => {
                let operation = OperationId(call.0);
                self.ended(client, operation, &outcome);
                self.watch_call_ended(client, operation, outcome);
            }
        }
    }
}
