//! The simulated driver: passes inputs to state machines, and performs their effects in order.
//!
//! A store completes either synchronously, or later and in order, depending on the settings. Only
//! slow reads are overtaken. A process with a planned crash dies between two effects.

use tandem_metaserver::effect::{MetaEffect, MetaEvent, MetaInput};
use tandem_protocol::Machine;
use tandem_protocol::message::{PeerMessage, Refusal, Reply, Request, ToMeta};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::records::MetaRecord;
use tandem_protocol::system::is_system;
use tandem_protocol::time::Span;
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{Key, KeySet, LinkId, Op, ServerId};
use tandem_protocol::view::View;
use tandem_replication::effect::{
    PageLimits, PeerChannel, StoreEffect, StoreRead, WorkerEffect, WorkerEvent, WorkerInput,
};
use tandem_replication::replica::Replica;
use tandem_session::session::{SessionEffect, SessionInput};
use tandem_store::MemoryEngine;

use super::executors::RunId;
use super::node::{Input, Target};
use crate::clients::ClientMachine;
use crate::network::calls::{CALL_LINK, Caller};
use crate::network::{Channel, Payload};
use crate::oracle::returned::{is_plain_read, returned_keys};
use crate::oracle::{Fact, OperationId, TransactionStep, write_id};
use crate::stats::counts::Count;
use crate::stats::coverage::Milestone;
use crate::storage::server_disk::ServerDisk;
use crate::world::{Event, World};
use crate::{ClientId, Node, Process};

/// The longest time that a slow store read takes.
pub const SLOW_READ_MAX: Span = Span::from_millis(200);

impl World {
    pub(crate) fn handle_worker(&mut self, server: ServerId, input: WorkerInput) {
        let node = Node::Server(server);
        let Some(process) = self.alive_at(node) else { return };
        let mut next = Some(input);
        while let Some(input) = next {
            let mut input = self.report_damage_before(server, input);
            self.take_request(server, process, &mut input);
            self.observe_resync_capacity(server, &input);
            self.trace.step(self.events.now(), node, &input);
            let now = self.events.now();
            let (windows, suspended) =
                (self.windows_of_full(server), self.suspended_writes(server));
            let Some(it) = self.servers.get_mut(&server) else { return };
            let reading = it.host.clock.read(now);
            let Some(running) = it.running.as_mut() else { return };
            let mut effects = Vec::new();
            let is_tick = matches!(input, WorkerInput::Tick);
            running.worker.handle(reading, input, &mut effects);
            if is_tick {
                self.probe_waits(server, reading);
            }
            self.probe_slice(server);
            self.probe_new_entries(server, suspended, &effects);
            self.probe_admitted_writes(server, windows);
            for effect in effects {
                if self.reaches_crash_point(node, process) {
                    return self.kill(node);
                }
                self.trace.log(now, || format!("    {node} {effect:?}"));
                self.check_resync_flow(server, &effect);
                self.check_damage(server, &effect);
                self.perform_worker(server, process, effect);
                if self.alive_at(node) != Some(process) {
                    return;
                }
            }
            self.probe_stale_primaries(server);
            next = self.running_mut(server).and_then(|it| it.completions.pop_front());
        }
    }

    /// Counts down to a planned crash; true when the process dies.
    pub(crate) fn reaches_crash_point(&mut self, node: Node, process: Process) -> bool {
        let Some(triggers) = self.triggers_mut(node, process) else { return false };
        match &mut triggers.crash_after {
            None => false,
            Some(0) => self.crashes(node),
            Some(left) => {
                *left -= 1;
                false
            }
        }
    }

    /// Tracks a request until it is answered or its client disconnects.
    fn take_request(&mut self, server: ServerId, process: Process, input: &mut WorkerInput) {
        let sent = if let WorkerInput::Request { request, .. } = input {
            Some(request.clone())
        } else {
            None
        };
        self.apply_key_rules(server, input);
        self.forget_reads_below_write_floor(server);
        let clock = sent.as_ref().and_then(|_| self.ttl_clock(server));
        if let Some(Request { command, .. }) = &sent {
            self.record(Fact::Received { set: command.key_set(self.settings.key_sets), command });
        }
        let Some(running) = self.running_mut(server) else { return };
        match input {
            WorkerInput::Request { handle, request } => {
                if let Some(clock) = clock.filter(|_| is_plain_read(&request.command)) {
                    running.read_arrivals.insert(*handle, clock);
                }
                running.unanswered.extend(sent.map(|request| (*handle, request)));
                self.record(Fact::Requested { process });
            }
            WorkerInput::ClientDisconnected { link } => {
                let gone = running.unanswered.extract_if(.., |handle, _| handle.link == *link);
                let gone: Vec<_> = gone.collect();
                let requests = gone.len();
                running.abandoned.extend(gone.into_iter().filter(|it| it.1.command.is_write()));
                self.record(Fact::Abandoned { process, requests });
            }
            _ => {}
        }
    }

    fn perform_worker(&mut self, server: ServerId, process: Process, effect: WorkerEffect) {
        let node = Node::Server(server);
        match effect {
            WorkerEffect::Connect { peer, .. } => self.want(node, Target::Peer(peer)),
            WorkerEffect::Disconnect { peer } => {
                self.unwant(node, Target::Peer(peer));
                self.on_peer_unwanted(server, peer);
            }
            WorkerEffect::CloseLink { link, reason } => {
                self.record(Fact::Accused { process, reason });
                self.close(link, node);
            }
            WorkerEffect::SendPeer { link, lane, message } => {
                self.send_peer(node, link, lane, message);
            }
            WorkerEffect::SendMeta { message } => {
                if let ToMeta::StaleReplicaKept { set, loss_epoch } = message {
                    self.kept_for_recovery(process, set, loss_epoch);
                }
                if let ToMeta::Left = message {
                    self.record(Fact::Finished { process });
                }
                if let ToMeta::Sealed { seal, .. } | ToMeta::StaleReplicaLossEpoch(seal) = message {
                    self.note_seal(seal);
                }
                if let Some(link) = self.meta_link(server) {
                    self.report_process(link, process, &message);
                    self.send(link, node, Channel::Control, Payload::ToMeta(message));
                }
            }
            WorkerEffect::SendMetaDatagram { message } => {
                if let Some(link) = self.meta_link(server) {
                    self.send_datagram(link, node, Payload::ToMeta(message));
                }
            }
            WorkerEffect::Reply { handle, reply: answer } => {
                self.reply(server, process, handle, answer)
            }
            WorkerEffect::Registered { member, cluster, view, .. } => {
                if let Some(it) = self.servers.get_mut(&server) {
                    it.directory.cluster = Some(cluster);
                    if let Some(server_disk) = &mut it.server_disk {
                        server_disk.set_incarnation(member.incarnation);
                    }
                }
                if let Some(running) = self.running_mut(server) {
                    running.member = Some(member);
                }
                self.record(Fact::Registered { process, member });
                self.check_ttl_clock(server);
                self.queue_damage_reports(server);
                self.view_changed(server, process, view);
            }
            WorkerEffect::ViewChanged { view } => self.view_changed(server, process, view),
            WorkerEffect::Deposed { .. } => {
                self.milestones.push(Milestone::at("deposed", &[node]));
                self.kill(node);
                if !self.settings.spawn {
                    let at = self.now() + self.settings.restart_after;
                    self.events.schedule(at, Event::Start { node });
                }
            }
            WorkerEffect::Call { from: set, to, token, command, .. } => {
                self.call(Caller { server, process, set, token }, to, command);
            }
            WorkerEffect::ToExecutor { run, message } => {
                self.send_to_executor(RunId { server, process, run }, message);
            }
            WorkerEffect::MayExit => self.kill(node),
            // No simulated administrator stops the whole cluster.
            WorkerEffect::StopDelayed { .. } => {}
            WorkerEffect::AdvanceDiskGeneration { .. } => self.advance_disk_generation(server),
            WorkerEffect::Log { note } => self.worker_noted(server, process, note),
            WorkerEffect::Read(read) if self.rng.chance(self.settings.slow_reads_ppm) => {
                let longest = SLOW_READ_MAX.scaled(1, 1 << self.rng.below(8));
                let at = self.now() + self.rng.span(Span::ZERO, longest);
                let event = match self.running(server) {
                    // A slow count returns the state at its start.
                    Some(it) if matches!(read, StoreRead::Count { .. }) => {
                        Event::Input { server, process, input: Box::new(it.engine.read(read)) }
                    }
                    _ => Event::SlowRead { server, process, read },
                };
                self.events.schedule(at, event);
            }
            WorkerEffect::Read(read) => {
                let done = self.read_store(server, read);
                done.into_iter().for_each(|done| self.complete(server, done));
            }
            WorkerEffect::Store(effect) => self.perform_store(server, process, effect),
        }
    }

    /// Like the durable engine, a slow read returns the state at its completion.
    pub(crate) fn run_slow_read(&mut self, server: ServerId, process: Process, read: StoreRead) {
        let running = self.servers[&server].running.as_ref();
        let Some(running) = running.filter(|it| it.number == process) else { return };
        if let StoreRead::Range { set, .. } | StoreRead::Changes { set, .. } = read
            && let Some(position) = running.worker.replica(set).map(Replica::position)
        {
            let latest = self.slow_pages.entry(set).or_default();
            *latest = position.revision().max(*latest);
        }
        let Some(done) = self.read_store(server, read).map(Input::Worker) else { return };
        self.counts.add(Count::SlowReads, 1);
        self.deliver_input(Node::Server(server), process, done);
    }

    fn read_store(&mut self, server: ServerId, read: StoreRead) -> Option<WorkerInput> {
        let engine = &self.running(server)?.engine;
        let done = engine.read(read.clone());
        if let StoreRead::Range { set, ref prefix, .. } = read
            && let WorkerInput::RangeDone { records, through: Some(through), .. } = &done
            && is_followed_by_damage(engine, set, through)
        {
            self.record(match records.iter().rfind(|row| !is_system(&row.key)) {
                Some(last) => Fact::PageCutByDamage { set, prefix, last },
                None => Fact::EmptyReadCutByDamage { set, through },
            });
        }
        Some(done)
    }

    fn send_peer(&mut self, node: Node, link: LinkId, lane: PeerChannel, message: PeerMessage) {
        let payload = Payload::Peer(message);
        match lane {
            PeerChannel::Set(set) => self.send(link, node, Channel::Set(set), payload),
            PeerChannel::Bulk(set) => self.send(link, node, Channel::Bulk(set), payload),
            PeerChannel::Datagram => self.send_datagram(link, node, payload),
        }
    }

    pub(crate) fn meta_link(&self, server: ServerId) -> Option<LinkId> {
        self.running(server)?.wanted.get(&Target::Meta).copied().flatten()
    }

    fn reply(&mut self, server: ServerId, process: Process, handle: RequestHandle, answer: Reply) {
        let request = self.running_mut(server).and_then(|it| it.unanswered.remove(&handle));
        let Some(request) = request else {
            return self.record_abandoned_reply(server, process, handle, &answer);
        };
        let set = request.command.key_set(self.settings.key_sets);
        let is_follower_read = request.consistency.is_follower() && answer.position().is_some();
        if is_follower_read && self.is_secondary(server, set) {
            self.milestones.push(Milestone::at("read at a secondary", &[Node::Server(server)]));
        }
        if let Reply::Refused(Refusal::Full { .. }) = answer {
            self.counts.add(Count::WritesRefusedForSpace, 1);
        }
        let arrival = self.running_mut(server).and_then(|it| it.read_arrivals.remove(&handle));
        if let Some(clock) = arrival.min(self.ttl_clock(server))
            && !self.is_below_write_floor(server, set)
        {
            for (key, revision) in returned_keys(&request.command, &answer) {
                self.record(Fact::Returned { set, key, revision, clock });
            }
        }
        self.record_reply(server, process, &request, &answer);
        if handle.link == CALL_LINK {
            return self.reply_to_call(server, handle, answer);
        }
        self.repeat_request(set, &request, &answer);
        let payload = Payload::Reply { number: handle.request, answer };
        self.send(handle.link, Node::Server(server), Channel::Control, payload);
    }

    /// A key set that cannot delete serves its expired keys (rule 43). Such a reply may then wait
    /// for a commit, until the key set has enough replicas again.
    fn forget_reads_below_write_floor(&mut self, server: ServerId) {
        let Some(running) = self.running(server).filter(|it| it.worker.write_floor() > 1) else {
            return;
        };
        let is_exempt = |handle: &RequestHandle| {
            running.unanswered.get(handle).is_some_and(|it| {
                self.is_below_write_floor(server, it.command.key_set(self.settings.key_sets))
            })
        };
        let exempt = Vec::from_iter(running.read_arrivals.keys().copied().filter(is_exempt));
        if let Some(running) = self.running_mut(server) {
            running.read_arrivals.retain(|handle, _| !exempt.contains(handle));
        }
    }

    fn is_below_write_floor(&self, server: ServerId, set: KeySet) -> bool {
        let Some(worker) = self.running(server).map(|it| &it.worker) else { return false };
        let copies = worker.replica(set).and_then(Replica::configuration).map(|it| it.copies());
        copies.is_some_and(|it| it < usize::from(worker.write_floor()))
    }

    fn is_secondary(&self, server: ServerId, set: KeySet) -> bool {
        let worker = self.running(server).map(|it| &it.worker);
        worker.and_then(|it| it.replica(set)).is_some_and(Replica::is_secondary)
    }

    fn view_changed(&mut self, server: ServerId, process: Process, view: View) {
        for entry in &view.sets {
            if let Some(configuration) = &entry.configuration {
                let (set, epoch) = (entry.set, configuration.epoch);
                self.record(Fact::Viewed { process, set, epoch });
                if let Some(it) = self.servers.get_mut(&server) {
                    it.directory.highest_epoch = it.directory.highest_epoch.max(epoch);
                }
            }
        }
        if let Some(running) = self.running_mut(server) {
            running.view = view;
        }
    }

    fn worker_noted(&mut self, server: ServerId, process: Process, note: WorkerEvent) {
        let node = Node::Server(server);
        let milestone = match note {
            WorkerEvent::Opened { set, epoch } => {
                self.record(Fact::Opened { process, set, epoch });
                self.probe_rival_primaries(set, epoch);
                Milestone::at("opened", &[node])
            }
            WorkerEvent::Paused { .. } => Milestone::at("paused", &[node]),
            WorkerEvent::Resigned { .. } => Milestone::at("resigned", &[node]),
            WorkerEvent::Adopted { .. } => Milestone::at("adopted", &[node]),
            WorkerEvent::ResyncStarted { learner, .. } => {
                Milestone::at("run started", &[node, Node::Server(learner.server)])
            }
            WorkerEvent::ResyncEnded { learner, .. } => {
                Milestone::at("run ended", &[node, Node::Server(learner.server)])
            }
            WorkerEvent::RangeRepaired { source, .. } => {
                Milestone::at("repaired", &[node, Node::Server(source.server)])
            }
            WorkerEvent::DataInvalidated { .. } => Milestone::at("disowned", &[node]),
            WorkerEvent::IntentOutlivedLossEpoch { .. } => {
                Milestone::at("intent-outlived", &[node])
            }
            WorkerEvent::Kept { .. } => Milestone::at("kept", &[node]),
            WorkerEvent::ProtocolViolation { reason, .. } => {
                self.record(Fact::Accused { process, reason });
                return;
            }
            _ => return,
        };
        self.milestones.push(milestone);
    }

    fn perform_store(&mut self, server: ServerId, process: Process, effect: StoreEffect) {
        let disk = self.servers.get_mut(&server).and_then(|it| it.server_disk.as_mut());
        if let Some(disk) = disk {
            disk.write(&effect);
        }
        if let Some(fact) = Fact::of_store(process, &effect) {
            self.record(fact);
        }
        // A server that has left a key set deletes its replica once the others suffice (rule 19).
        if let StoreEffect::Clear { set, at: Op(0), .. } = effect
            && let Some(configuration) = self.truth.configurations.get(&set)
            && self.truth.surplus_notices.get(&(set, server)) == Some(&configuration.epoch)
            && configuration.copies() >= self.settings.copies.into()
            && configuration.members().all(|member| member.server != server)
        {
            self.truth.surplus_removals.insert((set, server));
        }
        if let StoreEffect::StoreChunk { .. } | StoreEffect::StoreChanges { .. } = effect {
            self.milestones.push(Milestone::at("chunk stored", &[Node::Server(server)]));
        }
        let done = self.running_mut(server).and_then(|it| {
            it.uncommitted.follow(&effect);
            it.engine.perform(effect)
        });
        done.into_iter().for_each(|done| self.complete(server, done));
    }

    /// Syncs the disk, and then increments its generation.
    fn advance_disk_generation(&mut self, server: ServerId) {
        let Some(server_disk) =
            self.servers.get_mut(&server).and_then(|it| it.server_disk.as_mut())
        else {
            return;
        };
        server_disk.sync_all();
        server_disk.generation.0 += 1;
        let generation = server_disk.generation;
        self.complete(server, WorkerInput::DiskGenerationSynced { generation, asked: true });
    }

    /// Delivers the completion of a store effect to the worker, immediately or after a delay.
    fn complete(&mut self, server: ServerId, input: WorkerInput) {
        let longest = self.settings.store_max;
        let now = self.events.now();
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
        self.events.schedule(at, Event::Completed { server, process, input });
    }

    /// Handles a delayed completion: all writes up to its effect become durable.
    pub(crate) fn synced(&mut self, server: ServerId, process: Process) {
        let Some(node) = self.servers.get_mut(&server) else { return };
        let Some(running) = node.running.as_mut().filter(|it| it.number == process) else { return };
        if let (Some(through), Some(server_disk)) =
            (running.syncs.pop_front(), &mut node.server_disk)
        {
            server_disk.sync(through);
        }
    }

    /// Passes an input to the active or the deposed metaserver.
    pub(crate) fn handle_meta(&mut self, node: Node, input: MetaInput) {
        let Some(process) = self.alive_at(node) else { return };
        let now = self.events.now();
        self.trace.step(now, node, &input);
        let Some(reading) = self.host_mut(node).map(|host| host.clock.read(now)) else { return };
        let Some(running) = self.meta_process_mut(node) else { return };
        let mut effects = Vec::new();
        if let Err(message) = running.handle(reading, input, &mut effects) {
            self.violate("ages-persisted", message);
        }
        for effect in effects {
            if self.reaches_crash_point(node, process) || self.crashes_before_reply(node, &effect) {
                return self.kill(node);
            }
            self.trace.log(now, || format!("    {node} {effect:?}"));
            if node == Node::Deposed
                && let MetaEffect::Persist { number, records } = effect
            {
                if !planted(Mutant::OldTermWrites) {
                    // The store rejects the transaction, and the process exits.
                    return self.kill(node);
                }
                self.overwrite(records);
                let at = self.now() + self.settings.disk_min;
                self.events.schedule(at, Event::Overwritten { process, number });
                continue;
            }
            self.perform_meta(node, process, effect);
        }
    }

    fn perform_meta(&mut self, node: Node, process: Process, effect: MetaEffect) {
        match effect {
            MetaEffect::Persist { number, records } => {
                match node {
                    Node::Metaserver(id) => self.propose_batch(id, number, records),
                    _ => self.begin_transaction(process, number, records),
                }
                self.milestones.push(Milestone::at("persisting", &[node]));
            }
            MetaEffect::Send { link, message } => {
                if self.is_for_clone(link, &message) {
                    return;
                }
                if self.loses_reply(&message) {
                    return self.close(link, node);
                }
                self.send(link, node, Channel::Control, Payload::ToServer(message));
            }
            MetaEffect::SendDatagram { link, message } => {
                self.send_datagram(link, node, Payload::ToServer(message));
            }
            MetaEffect::CloseLink { link, .. } => self.close(link, node),
            MetaEffect::Reply { handle, answer } => {
                self.meta.answers.insert(handle.request, answer);
            }
            MetaEffect::Spawn { server } => {
                let at = self.now() + Span::from_millis(20);
                self.events.schedule(at, Event::Start { node: Node::Server(server) });
            }
            MetaEffect::ViewChanged { view } => {
                if let Some(running) = self.meta_process_mut(node) {
                    running.view = view;
                }
            }
            // The servers get the settings by message.
            MetaEffect::SettingsChanged { .. } => {}
            // No simulated administrator stops the whole cluster.
            MetaEffect::MayExit { .. } => {}
            // A deposed metaserver's decisions are never persisted, so they have no effect.
            MetaEffect::Log { .. } if self.is_deposed(node) => {}
            MetaEffect::Log { note } => self.meta_noted(process, note),
        }
    }

    fn begin_transaction(&mut self, process: Process, number: u64, records: Vec<MetaRecord>) {
        self.meta.disk.begin(number, records);
        let at = self.now() + self.meta_disk_latency();
        let Some(running) = self.meta.running.as_mut() else { return };
        let at = at.max(running.persisted_last);
        running.persisted_last = at;
        self.events.schedule(at, Event::Persisted { process });
    }

    pub(crate) fn meta_disk_latency(&mut self) -> Span {
        self.rng.span(self.settings.disk_min, self.settings.disk_max) + self.slow_sync_delay()
    }

    fn meta_noted(&mut self, process: Process, note: MetaEvent) {
        let server = Node::Server;
        let milestone = match note {
            MetaEvent::Registered { member } => {
                Milestone::at("registered", &[server(member.server)])
            }
            MetaEvent::Suspected { member } => Milestone::at("suspected", &[server(member.server)]),
            MetaEvent::Dead { member } | MetaEvent::Stopped { member } => {
                Milestone::at("dead", &[server(member.server)])
            }
            MetaEvent::Promoted { primary, .. } => {
                Milestone::at("promoted", &[server(primary.server)])
            }
            MetaEvent::Removed { member, .. } => Milestone::at("removed", &[server(member.server)]),
            MetaEvent::SurplusRemoved { set, member, .. } => {
                self.truth.surplus_removals.insert((set, member.server));
                Milestone::at("let go", &[server(member.server)])
            }
            MetaEvent::Added { member, .. } => Milestone::at("added", &[server(member.server)]),
            MetaEvent::HandedOver { to, .. } => Milestone::at("handed over", &[server(to.server)]),
            MetaEvent::Moving { from, to, .. } => {
                Milestone::at("moving", &[server(from), server(to)])
            }
            MetaEvent::Replaced { server: gone, .. } | MetaEvent::Vacated { server: gone, .. } => {
                Milestone::at("replaced", &[server(gone)])
            }
            MetaEvent::Lost { .. } => Milestone::at("lost", &[]),
            MetaEvent::RecoveryStarted { .. } | MetaEvent::PlannedStarted { .. } => {
                Milestone::at("recovery started", &[Node::Meta])
            }
            MetaEvent::RecoveryStep { .. } => Milestone::at("recovery step", &[Node::Meta]),
            MetaEvent::RecoveryDone { .. } => Milestone::at("recovery done", &[Node::Meta]),
            MetaEvent::ProtocolViolation { reason, .. } => {
                self.record(Fact::Accused { process, reason });
                return;
            }
            MetaEvent::WritesLost { set, .. } => {
                self.record(Fact::LossReported { set });
                return;
            }
            _ => return,
        };
        self.milestones.push(milestone);
    }

    pub(crate) fn handle_client(&mut self, client: ClientId, input: SessionInput) {
        let now = self.events.now();
        self.trace.step(now, Node::Client(client), &input);
        let Some(node) = self.clients.get_mut(&client) else { return };
        let reading = node.host.clock.read(now);
        let effects = node.running.handle(reading, input);
        self.perform_client_effects(client, effects);
    }

    pub(crate) fn perform_client_effects(&mut self, client: ClientId, effects: Vec<SessionEffect>) {
        for effect in effects {
            self.trace.log(self.events.now(), || format!("    c{} {effect:?}", client.0));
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
                // A repeater resends old writes, which may equal one that is in flight.
                if let Some(origin) = request.origin.filter(|it| running.sent.insert(it.number)) {
                    // A sidecar has equal writes in flight, which only their calls tell apart.
                    let call = match &mut running.machine {
                        ClientMachine::Session(session) => session.call_of_attempt(attempt),
                        _ => None,
                    };
                    let fits = running.in_flight.iter_mut().find(|(id, in_flight)| {
                        in_flight.write.is_none()
                            && call.is_none_or(|call| call.0 == id.0)
                            && in_flight.operation == request.command
                    });
                    if let Some((_, in_flight)) = fits {
                        in_flight.write = Some(write_id(origin));
                        if let Some((transaction, _)) = in_flight.coordinator {
                            let step = TransactionStep::Sent(write_id(origin));
                            self.record(Fact::Transacted { transaction, step });
                        }
                    }
                }
                if !self.strand_request(link, &request) {
                    let payload = Payload::Request { number: attempt.0, request };
                    self.send(link, node, Channel::Control, payload);
                }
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

/// Whether a damaged range starts right after the key `through`, or has the next row. A deleted row
/// may show through that range, and so end a full page.
fn is_followed_by_damage(engine: &MemoryEngine, set: KeySet, through: &Key) -> bool {
    let next_row = || engine.range(set, b"", Some(through), PageLimits::new(1, 1)).records.pop();
    engine.damage(set).iter().any(|range| {
        range.keys.after.as_ref() == Some(through)
            || next_row().is_some_and(|row| range.keys.contains(&row.key))
    })
}
