//! Probes that inspect running state machines: their leases, admitted writes and data.
//!
//! Only a primary of a stale epoch can serve a wrong read. So all servers are probed when a primary
//! opens, and a worker with a stale primary is probed after every input. The writes that a full
//! server admits are probed after every input too. Replicas are digested when the driver requests
//! it.

use std::rc::Rc;

use tandem_protocol::message::{Action, Command, Outcome, Reply, Step, StepAction, Update};
use tandem_protocol::row::length_of;
use tandem_protocol::space::SpaceLevel;
use tandem_protocol::system::is_system;
use tandem_protocol::types::Key;
use tandem_protocol::types::{Epoch, Expiry, KeySet, Op, ReplicationLogEntry, Revision, ServerId};
use tandem_replication::effect::{PageLimits, WorkerEffect};
use tandem_replication::replica::SuspendedWrite;
use tandem_replication::replica::log::ReplicaLog;

use crate::oracle::Fact;
use crate::stats::counts::Count;
use crate::trace::stable_hash;
use crate::world::World;
use crate::world::node::ServerProcess;

/// By how much a slice may exceed twice its size. A part of one element can decode and change a
/// path in each tree of a collection, and sweep an index.
const SLICE_OVERRUN_MAX: u64 = 600;

/// A key set, its primary's prepared point, and the writes in its window.
type Window = (KeySet, Op, Vec<Rc<ReplicationLogEntry>>);

impl World {
    /// A primary opened: finds every other replica that would still answer reads of `set`.
    pub(crate) fn probe_rival_primaries(&mut self, set: KeySet, epoch: Epoch) {
        let latest = self.opened.entry(set).or_default();
        *latest = epoch.max(*latest);
        let servers = self.server_ids();
        for server in servers {
            self.probe_lease(server, set);
        }
    }

    /// Probes a worker that has just handled an input, if it has a primary of a stale epoch.
    pub(crate) fn probe_stale_primaries(&mut self, server: ServerId) {
        let Some(running) = self.running(server) else { return };
        let stale = |set: KeySet, epoch| self.opened.get(&set).is_some_and(|it| epoch < *it);
        let mut replicas = running.worker.replicas().iter();
        let found = replicas.find(|it| it.is_primary() && stale(it.set(), it.epoch()));
        if let Some(set) = found.map(|it| it.set()) {
            self.probe_lease(server, set);
        }
    }

    fn probe_lease(&mut self, server: ServerId, set: KeySet) {
        let (now, timing) = (self.events.now(), self.settings.timing);
        let Some(node) = self.servers.get(&server) else { return };
        let Some(running) = &node.running else { return };
        let Some(replica) = running.worker.replica(set) else { return };
        let reading = node.host.clock.read(now);
        if replica.serves_reads(reading, &timing) {
            let (process, epoch) = (running.number, replica.epoch());
            let until = replica.leased_until(timing.lease);
            let left = until.map(|until| node.host.clock.when(until).since(now));
            self.record(Fact::Serving { process, set, epoch, left });
        }
    }

    /// The TTL clock of a server.
    pub(crate) fn ttl_clock(&self, server: ServerId) -> Option<Expiry> {
        let node = self.servers.get(&server)?;
        node.running.as_ref()?.worker.ttl_time(node.host.clock.read(self.now()))
    }

    /// The invariant `bounded-slices`: an input and its store reads do a bounded amount of work for
    /// batches (rule 48).
    pub(crate) fn probe_slice(&mut self, server: ServerId) {
        let work = self.running(server).map_or(0, |it| it.worker.slice_work());
        let size = self.settings.limits.slice_work_max;
        if work > 2 * size + SLICE_OVERRUN_MAX {
            self.violate("bounded-slices", format!("{server} did {work} in a slice of {size}"));
        }
    }

    /// The writes that a server has started to evaluate, before it handles an input.
    pub(crate) fn suspended_writes(&self, server: ServerId) -> Vec<(KeySet, SuspendedWrite)> {
        let replicas = self.running(server).into_iter().flat_map(|it| it.worker.replicas());
        replicas.flat_map(|it| it.suspended_writes().map(|write| (it.set(), write))).collect()
    }

    /// Notes the TTL clock for the entries that a server's primaries have just added. A write that
    /// was `suspended` has used the clock of its first step, unless that attempt was refused.
    pub(crate) fn probe_new_entries(
        &mut self,
        server: ServerId,
        mut suspended: Vec<(KeySet, SuspendedWrite)>,
        effects: &[WorkerEffect],
    ) {
        suspended.retain(|(_, write)| {
            !effects.iter().any(|it| {
                matches!(it, WorkerEffect::Reply { handle, reply: Reply::Refused(_) }
                    if *handle == write.handle)
            })
        });
        let Some(running) = self.running(server) else { return };
        let mut new = Vec::new();
        for replica in running.worker.replicas().iter().filter(|it| it.is_primary()) {
            let ids = replica.log().window().rev().map(|it| (replica.set(), it.id(), it.origin));
            new.extend(ids.take_while(|it| {
                it.1.epoch == replica.epoch()
                    && !self.truth.commits.clocks.contains_key(&(it.0, it.1))
            }));
        }
        for (set, id, origin) in new {
            let write = suspended.iter().find(|it| it.0 == set && Some(it.1.origin) == origin);
            let Some(clock) = write.map(|it| it.1.clock).or(self.ttl_clock(server)) else { return };
            self.record(Fact::Logged { set, id, clock });
        }
    }

    /// The windows of a full server's primaries, before it handles an input.
    pub(crate) fn windows_of_full(&self, server: ServerId) -> Vec<Window> {
        let running = self.running(server);
        let full = running.filter(|it| it.worker.level() >= Some(SpaceLevel::Hard));
        let replicas = full.into_iter().flat_map(|it| it.worker.replicas());
        let window = |log: &ReplicaLog| log.window().cloned().collect();
        replicas
            .filter(|it| it.is_primary())
            .map(|it| (it.set(), it.log().prepared(), window(it.log())))
            .collect()
    }

    /// Inspects the writes that a full server has admitted since `before`.
    pub(crate) fn probe_admitted_writes(&mut self, server: ServerId, before: Vec<Window>) {
        let (mut found, mut puts, mut draining) = (Vec::new(), Vec::new(), 0);
        for (set, prepared, mut window) in before {
            let Some(running) = self.running(server) else { return };
            let Some(replica) = running.worker.replica(set).filter(|it| it.is_primary()) else {
                continue;
            };
            for entry in replica.log().window().filter(|it| it.op > prepared) {
                // Resolutions and the grants of locks are exempt from the check for space.
                // A script may increment or move keys that its command does not show.
                let is_script = matches!(entry.outcome(), Some(Outcome::Script { .. }));
                let is_checked = entry.origin.is_some() && !is_script;
                let keys = entry.changes().map(|it| it.key).filter(|_| is_checked);
                for key in keys.filter(|it| !is_system(it)) {
                    let old = match window.iter().rev().find_map(|it| it.change_of(key)) {
                        Some(last) => last.value.cloned(),
                        None => {
                            let stored = running.engine.get(set, key);
                            // The store may have lost the row after the primary had read it.
                            let revision = stored.as_ref().map(|it| it.revision);
                            if running.engine.damage(set).hides(key, revision) {
                                continue;
                            }
                            stored.map(|it| it.value)
                        }
                    };
                    // A pop may enlarge a header, so collections are compared by their elements.
                    let kind = entry.change_of(key).map(|it| it.kind).unwrap_or_default();
                    let length = old.map(|it| length_of(kind, &it) as usize);
                    let command = command_of(running, entry);
                    if command.is_some_and(is_draining) && !running.worker.is_exhausted() {
                        draining += 1;
                    } else if !command.is_some_and(|command| {
                        length.is_some() && increments(command, key) || moves_to(command, key)
                    }) {
                        found.push((running.number, set, entry.clone(), key.clone(), length));
                    }
                }
                let command = entry.origin.and_then(|_| command_of(running, entry));
                let is_put = matches!(command, Some(Command::Put { .. }));
                let stores = entry.changes().any(|change| change.value.is_some());
                if is_put && stores && self.settings.durable && running.worker.is_exhausted() {
                    let (process, op) = (running.number, entry.op);
                    puts.push(Fact::AdmittedPutWhileExhausted { process, set, op });
                }
                window.push(entry.clone());
            }
        }
        self.counts.add(Count::DrainingWrites, draining);
        for (process, set, entry, key, before) in found {
            self.record(Fact::Admitted { process, set, entry: &entry, key: &key, before });
        }
        puts.into_iter().for_each(|put| self.record(put));
    }

    /// Records the digest of every replica whose data corresponds exactly to its position.
    pub fn digest_replicas(&mut self) {
        for digested in self.digests() {
            self.record(digested);
        }
    }

    /// The digests of those replicas, as facts.
    pub(crate) fn digests(&self) -> Vec<Fact<'static>> {
        let mut found = Vec::new();
        for node in self.servers.values() {
            let Some(running) = &node.running else { continue };
            for replica in running.worker.replicas() {
                let (process, set) = (running.number, replica.set());
                let tracked = self.truth.replicas.get(&(process, set));
                let settled = tracked
                    .filter(|tracked| tracked.run.is_none() && tracked.newest <= tracked.applied);
                let member = replica.is_primary() || replica.is_secondary();
                let is_intact = running.engine.damage(set).is_empty();
                let (Some(tracked), true) = (settled, member && is_intact) else { continue };
                let loss_epoch = replica.position().loss_epoch;
                let at = Revision { loss_epoch, op: tracked.applied };
                // A new member may still apply entries that are older than its copy. They can bring
                // back a deleted row until it applies the delete.
                let is_behind_its_copy = replica.position().op < at.op;
                if is_behind_its_copy || self.slow_pages.get(&set).is_some_and(|it| at < *it) {
                    continue;
                }
                let page = running.engine.range(set, &[], None, PageLimits::ALL);
                let digest = stable_hash(&page.records);
                found.push(Fact::Digested { process, set, at, digest });
            }
        }
        found
    }
}

fn command_of<'a>(running: &'a ServerProcess, entry: &ReplicationLogEntry) -> Option<&'a Command> {
    let mut requests = running.unanswered.values().chain(running.abandoned.values());
    requests.find(|it| it.origin == entry.origin).map(|it| &it.command)
}

fn is_draining(command: &Command) -> bool {
    matches!(command, Command::Batch(command) if command.batch.is_draining())
}

/// A move adds no data, although its target grows.
fn moves_to(command: &Command, key: &Key) -> bool {
    let is_move = |step: &Step| step.action == StepAction::MoveIn && step.key == key;
    matches!(command, Command::Batch(command) if command.batch.steps.iter().any(is_move))
}

/// Whether a transaction or a batch increments `key`. Like `incr`, it may add a digit at a full
/// server.
fn increments(command: &Command, key: &Key) -> bool {
    let is_increment = |it: &Update| matches!(it.action, Action::Increment(_));
    match command {
        Command::Batch(command) => command.batch.steps.iter().any(|step| {
            let (StepAction::Update { update, .. } | StepAction::UpdateString { update, .. }) =
                &step.action
            else {
                return false;
            };
            is_increment(update) && step.key == key
        }),
        command => command.updates().iter().any(|it| it.key == key && is_increment(&it.update)),
    }
}
