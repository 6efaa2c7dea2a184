//! Helpers for tests that take a quiet simulated cluster through one history.

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Reply};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, KeySet, Member};
use tandem_session::session::SessionCallOutcome;
use tandem_sim::clients::workload::keys_for;
use tandem_sim::invariants::healed;
use tandem_sim::oracle::OperationId;
use tandem_sim::trace::Trace;
use tandem_sim::{ClientId, Node, World, WorldSettings};

pub const SET: KeySet = KeySet(0);

/// Longer than any test runs, so that no operation times out.
pub const TIMEOUT: Span = Span::from_millis(60_000);

/// Three servers, and one key set with two replicas.
pub fn quiet() -> WorldSettings {
    WorldSettings::quiet(3, 2, 1)
}

/// Starts a world, and waits until `SET` exists.
pub fn start_cluster(settings: WorldSettings) -> World {
    let mut world = World::new(settings, 1, Trace::default());
    world.start_all();
    world.until("the key set", |world| world.stored_configuration().is_some());
    world.run(Span::from_millis(500));
    world
}

/// Starts a world, and waits until all key sets have their replicas.
pub fn start_healthy(settings: WorldSettings) -> World {
    let mut world = start_cluster(settings);
    world.until("replication", |world| healed::obstacle(world).is_none());
    world
}

pub fn node(member: Member) -> Node {
    Node::Server(member.server)
}

/// The steps and the checks of a test. Each panics if it fails.
pub trait Scripted {
    fn until(&mut self, what: &str, condition: impl FnMut(&World) -> bool);

    /// The configuration of `SET` on the metaserver's disk.
    fn stored_configuration(&self) -> Option<&Configuration>;

    fn configuration(&self) -> Configuration {
        self.stored_configuration().expect("the key set exists").clone()
    }

    /// Waits until `SET` has this number of replicas.
    fn until_copies(&mut self, copies: usize) {
        self.until("the number of replicas", |world| {
            world.stored_configuration().is_some_and(|it| it.copies() == copies)
        });
    }

    /// The operations that `client` has completed.
    fn outcomes(&self, client: ClientId) -> &BTreeMap<OperationId, SessionCallOutcome>;

    /// Waits for an operation.
    fn complete(&mut self, client: ClientId, operation: OperationId) -> SessionCallOutcome {
        self.until("a reply", |world| world.outcomes(client).contains_key(&operation));
        self.outcomes(client)[&operation].clone()
    }

    /// Runs a command that must get a reply.
    fn call(&mut self, client: ClientId, command: Command) -> Reply;

    /// Writes the first key of `keys_for` with a new client.
    fn put(&mut self, value: &'static str);

    /// No invariant of the simulator has been violated.
    fn assert_sound(&self);
}

impl Scripted for World {
    #[track_caller]
    fn until(&mut self, what: &str, condition: impl FnMut(&World) -> bool) {
        let is_met = self.run_until(Span::from_millis(20_000), condition);
        assert!(is_met, "waited in vain for {what}: {:?}", self.violation);
    }

    fn stored_configuration(&self) -> Option<&Configuration> {
        self.meta.disk.set(SET)?.configuration.as_ref()
    }

    fn outcomes(&self, client: ClientId) -> &BTreeMap<OperationId, SessionCallOutcome> {
        &self.clients[&client].running.outcomes
    }

    #[track_caller]
    fn call(&mut self, client: ClientId, command: Command) -> Reply {
        let operation = self.submit(client, command, TIMEOUT);
        match self.complete(client, operation) {
            SessionCallOutcome::Done(reply) => reply,
            failure => panic!("{operation:?} has failed: {failure:?}"),
        }
    }

    fn put(&mut self, value: &'static str) {
        let client = self.add_client(None, None);
        self.call(client, Command::Put { key: keys_for(1, 1).remove(0), value: value.into() });
    }

    #[track_caller]
    fn assert_sound(&self) {
        assert_eq!(self.violation, None);
    }
}
