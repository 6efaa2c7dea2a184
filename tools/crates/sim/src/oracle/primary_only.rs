//! The oracle for primary-only writes (rule 20).
//!
//! The simulator decides independently which writes may be acknowledged before their commit. Only
//! those become `Fact::PrimaryAcked`. Every other acknowledgement is checked as a strict one, so
//! acknowledging a transaction or an ordinary write before its commit is a violation.

use std::collections::BTreeMap;
use std::rc::Rc;

use tandem_protocol::message::{AckLevel, Command, Only, Reply, Request};
use tandem_protocol::types::RequestHandle;
use tandem_protocol::types::{Key, KeySet, Op, Position, ReplicationLogEntry, ServerId};
use tandem_replication::effect::{StoreEffect, WorkerInput};

use crate::clients::ClientMachine;
use crate::network::Side;
use crate::oracle::{Fact, write_id};
use crate::stats::counts::Count;
use crate::world::World;
use crate::{Node, Process};

/// The clients' writes that a process has logged and not applied.
#[derive(Clone, Debug, Default)]
pub struct Uncommitted {
    logged: BTreeMap<(KeySet, Op), Rc<ReplicationLogEntry>>,
    /// The subset that the process has acknowledged.
    answered: BTreeMap<(KeySet, Op), Rc<ReplicationLogEntry>>,
}

impl Uncommitted {
    pub(crate) fn follow(&mut self, effect: &StoreEffect) {
        match *effect {
            StoreEffect::Append { set, ref entries } => {
                let writes = entries.iter().filter(|it| it.origin.is_some());
                self.logged.extend(writes.map(|it| ((set, it.op), it.clone())));
            }
            StoreEffect::Apply { set, revision, .. } => {
                self.logged.remove(&(set, revision.op));
                self.answered.remove(&(set, revision.op));
            }
            StoreEffect::Cut { set, through } => self.drop_after(set, through),
            StoreEffect::Clear { set, .. } | StoreEffect::Rebase { set, .. } => {
                self.drop_after(set, Op(0));
            }
            _ => {}
        }
    }

    fn drop_after(&mut self, set: KeySet, through: Op) {
        for entries in [&mut self.logged, &mut self.answered] {
            entries.retain(|&(it, op), _| it != set || op <= through);
        }
    }

    /// Whether `answer` returns the newest acknowledged write of `key` that is not committed.
    fn explains(&self, set: KeySet, key: &Key, answer: &Reply) -> bool {
        let mut answered = self.answered.range((set, Op(0))..=(set, Op(u64::MAX))).rev();
        let newest = answered.find_map(|(&(_, op), it)| Some((op, it.change_of(key)?.value)));
        match (newest, answer) {
            (
                Some((op, Some(written))),
                Reply::Found { position, revision, value }
                | Reply::FoundWithTtl { position, revision, value, .. },
            ) => *revision == Position { op, ..*position }.revision() && value == written,
            (Some((op, Some(_))), Reply::Stat { position, revision, .. }) => {
                *revision == Position { op, ..*position }.revision()
            }
            (Some((_, None)), Reply::Absent { .. }) => true,
            _ => false,
        }
    }
}

impl World {
    /// Whether `operation` may be acknowledged before its commit. `is_asked` means that its client
    /// requested that.
    pub(crate) fn allows_primary_ack(&self, operation: &Command, is_asked: bool) -> bool {
        let rules = self.settings.key_rules.0.iter();
        let rule = operation.key().and_then(|key| {
            rules.filter(|(prefix, _)| key.starts_with(prefix)).max_by_key(|it| it.0.len())?.1
        });
        // Locks, leases and single-key transactions are conditional writes, which no rule weakens.
        let is_conditional = || match operation {
            Command::Update(it) => it.update.only != Only::Always,
            _ => matches!(operation, Command::Cas { .. } | Command::CasWithTtl { .. }),
        };
        let is_allowed = is_asked || rule.is_some() && !is_conditional();
        let is_atomic = matches!(
            operation,
            Command::Transaction { .. } | Command::Batch(_) | Command::Lease(_)
        );
        is_allowed && operation.is_write() && !is_atomic
    }

    /// Applies the `[[keys]]` rules to a request, as a server's connection handler does.
    pub(crate) fn apply_key_rules(&self, server: ServerId, input: &mut WorkerInput) {
        let WorkerInput::Request { handle, request } = input else { return };
        let rules = self.running(server).map(|it| it.worker.key_rules());
        if rules.is_some_and(|it| it.primary_only_rule(&request.command).is_some())
            && self.knows_key_rules(*handle)
        {
            request.ack_level = AckLevel::Primary;
        }
    }

    /// Only sessions announce that they understand `[[keys]]`.
    fn knows_key_rules(&self, handle: RequestHandle) -> bool {
        let node = self.network.links.get(&handle.link).map(|it| it.end(Side::Dialler).node);
        let Some(Node::Client(client)) = node else { return false };
        matches!(self.clients[&client].running.machine, ClientMachine::Session(_))
    }

    /// Adds a server's reply to the facts. `request` is as the client sent it.
    pub(crate) fn record_reply(
        &mut self,
        server: ServerId,
        process: Process,
        request: &Request,
        answer: &Reply,
    ) {
        let set = request.command.key_set(self.settings.key_sets);
        if let Some((position, entry)) = self.track_primary_ack(server, request, answer) {
            return self.record(Fact::PrimaryAcked { process, set, position, entry: &entry });
        }
        if let Command::Get { key }
        | Command::GetWithTtl { key }
        | Command::GetForUpdate { key }
        | Command::Stat { key } = &request.command
            && self.running(server).is_some_and(|it| it.uncommitted.explains(set, key, answer))
        {
            self.counts.add(Count::UncommittedReads, 1);
            self.record(Fact::ReadUncommitted { key, answer });
        }
        self.record(Fact::Answered { process, set, request, answer });
    }

    /// Records a reply to a client that has disconnected. No client receives the reply, but a
    /// primary-only acknowledgement still makes its write visible to reads.
    pub(crate) fn record_abandoned_reply(
        &mut self,
        server: ServerId,
        process: Process,
        handle: RequestHandle,
        answer: &Reply,
    ) {
        let request = self.running_mut(server).and_then(|it| it.abandoned.remove(&handle));
        let Some(request) = request else { return };
        let set = request.command.key_set(self.settings.key_sets);
        if let Some((position, entry)) = self.track_primary_ack(server, &request, answer) {
            // `Fact::Abandoned` has already removed this request from the count of unanswered ones.
            self.record(Fact::Requested { process });
            self.record(Fact::PrimaryAcked { process, set, position, entry: &entry });
        }
    }

    /// If `answer` is a permitted acknowledgement of an uncommitted write, marks the write as
    /// acknowledged, and returns its position and log entry.
    fn track_primary_ack(
        &mut self,
        server: ServerId,
        request: &Request,
        answer: &Reply,
    ) -> Option<(Position, Rc<ReplicationLogEntry>)> {
        // A reply that claims to be committed is checked as such, whatever the request allowed.
        let Reply::Written { position, ack_level: AckLevel::Primary, .. } = *answer else {
            return None;
        };
        let is_asked = request.ack_level == AckLevel::Primary;
        if !self.allows_primary_ack(&request.command, is_asked) {
            return None;
        }
        let slot = (request.command.key_set(self.settings.key_sets), position.op);
        let uncommitted = &mut self.running_mut(server)?.uncommitted;
        let entry = uncommitted.logged.get(&slot)?.clone();
        if entry.origin.map(write_id) != request.origin.map(write_id) {
            return None;
        }
        uncommitted.answered.insert(slot, entry.clone());
        self.counts.add(Count::PrimaryOnlyWrites, 1);
        self.counts.add(Count::PrimaryOnlyWritesByRule, u64::from(!is_asked));
        Some((position, entry))
    }

    /// Counts the primary-only writes that were acknowledged and never committed.
    pub(crate) fn count_lost_writes(&mut self) {
        let truth = &self.truth;
        let lost = truth.primary_acked.iter().filter(|((set, position), write)| {
            let applied = write.write.and_then(|id| truth.writes.get(&(*set, id)));
            applied.is_none_or(|(_, op)| *op != position.op)
        });
        self.counts.add(Count::PrimaryOnlyWritesLost, lost.count() as u64);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a primary-only write may be read even if its acknowledgement had no recipient.
    //! Method: the client disconnects while a stalled store delays the evaluation of its write. A
    //! partition keeps the write uncommitted, and another client reads it.

    use tandem_protocol::time::Span;

    use super::*;
    use crate::WorldSettings;
    use crate::clients::operations::OperationMode;
    use crate::faults::Fault;
    use crate::invariants::healed;
    use crate::trace::Trace;

    const TIMEOUT: Span = Span::from_millis(10_000);

    #[test]
    fn a_write_acknowledged_to_a_disconnected_client_may_be_read() {
        let mut settings = WorldSettings::quiet(2, 2, 1);
        settings.limits.primary_only_ops_max = 4;
        let mut world = World::new(settings, 1, Trace::default());
        world.start_all();
        assert!(world.run_until(TIMEOUT, |it| healed::obstacle(it).is_none()));
        let key = Key::from("counter");
        let get = |world: &mut World, client| {
            let id = world.submit(client, Command::Get { key: key.clone() }, TIMEOUT);
            let is_complete = |it: &World| it.clients[&client].running.outcomes.contains_key(&id);
            assert!(world.run_until(TIMEOUT, is_complete), "{:?}", world.violation);
        };
        let (writer, reader) = (world.add_client(None, None), world.add_client(None, None));
        get(&mut world, writer);
        get(&mut world, reader);
        let configuration = world.truth.configurations[&KeySet(0)].clone();
        let server = configuration.primary.server;
        let primary = Node::Server(server);

        world.cut(primary, Node::Server(configuration.secondaries[0].server));
        world.inject(Fault::Stall(server, Span::from_millis(5)));
        let increment = Command::Incr { key: key.clone(), by: 1 };
        world.submit_as(writer, increment, OperationMode::PrimaryOnly, TIMEOUT);
        let has_request =
            |it: &World| it.running(server).is_some_and(|it| !it.unanswered.is_empty());
        assert!(world.run_until(TIMEOUT, has_request));
        world.cut(Node::Client(writer), primary);
        for link in world.network.links_between(Node::Client(writer), primary) {
            world.close(link, primary);
        }
        world.run(Span::from_millis(10));
        get(&mut world, reader);

        assert_eq!(world.invariants.linearizable.finish(&world.truth), Ok(()));
        assert!(world.violation.is_none(), "{:?}", world.violation);
        assert_eq!(world.counts.of(Count::UncommittedReads), 1);
    }
}
