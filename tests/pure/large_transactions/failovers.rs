//! Goal: a failover between two parts never applies half of a transaction (rule 61).
//! Method: a simulated cluster, in which the test stages a list with many pages, and kills the
//! primary. The simulator's invariants check each entry.

use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::types::{Position, Revision};
use tandem_session::session::SessionCallOutcome;
use tandem_session::session::UnknownOutcomeReason::Earlier;
use tandem_sim::clients::collections::{list_step, unique_elements};
use tandem_sim::invariants::{healed, quiescent};
use tandem_sim::oracle::OperationId;
use tandem_sim::trace::Trace;
use tandem_sim::{ClientId, World, WorldSettings};

use super::*;
use crate::world::Scripted;

const KEY: Key = Key::from_static(b"list");
const ELEMENTS: u64 = 100;
const TIMEOUT: Span = Span::from_millis(10_000);

struct Cluster {
    world: World,
    client: ClientId,
    id: TransactionId,
}

impl Cluster {
    fn start() -> Cluster {
        let quiet = WorldSettings::quiet(3, 2, 1);
        let settings = WorldSettings { limits: tiny(quiet.limits), ..quiet };
        let mut world = World::new(settings, 1, Trace::new(false, false));
        world.start_all();
        let id = TransactionId {
            nonce: TransactionNonce(1),
            record_set: SET,
            start: Revision::default(),
        };
        assert!(world.run_until(TIMEOUT, |world| healed::obstacle(world).is_none()));
        Cluster { client: world.add_client(None, None), world, id }
    }

    fn send(&mut self, command: Command) -> OperationId {
        self.world.submit(self.client, command, TIMEOUT)
    }

    fn send_stage(&mut self) -> OperationId {
        let push = ListOperation::push(ListEnd::Right, unique_elements(0, ELEMENTS));
        self.send(stage(self.id, 0, 0, batch([list_step(&KEY, push)])))
    }

    fn reply(&mut self, operation: OperationId) -> (Position, Outcome) {
        match self.world.complete(self.client, operation) {
            SessionCallOutcome::Done(Reply::Executed { position, outcome })
            | SessionCallOutcome::Unknown(Earlier(Reply::Executed { position, outcome })) => {
                (position, outcome)
            }
            outcome => panic!("unexpected {outcome:?}"),
        }
    }

    fn kill_primary(&mut self) {
        let primary = self.world.truth.configurations[&SET].primary.server;
        self.world.kill(tandem_sim::Node::Server(primary));
    }

    /// Waits until nothing is left to clean up, and returns the length of the list.
    fn finish(mut self) -> usize {
        self.world.until("the cleanup", |world| quiescent::obstacle(world).is_none());
        self.world.assert_sound();
        self.world.truth.state(SET).collection(&KEY).map_or(0, |list| list.elements())
    }
}

#[test]
fn a_stage_that_a_failover_has_interrupted_is_not_repeated() {
    let mut cluster = Cluster::start();
    let stage = cluster.send_stage();
    cluster.world.until("three parts", |world| world.truth.state(SET).intents.len() == 3);
    cluster.kill_primary();
    assert_eq!(cluster.reply(stage).1, Outcome::Aborted);
    assert_eq!(cluster.finish(), 0);
}

/// The abort stands for the reply of a record key set that has lost the record.
#[test]
fn a_new_primary_finishes_a_partly_applied_intent_whatever_it_is_told() {
    let mut cluster = Cluster::start();
    let (id, stage) = (cluster.id, cluster.send_stage());
    let intent = SetRevision { set: SET, revision: cluster.reply(stage).0.revision() };
    cluster.send(commit(id, intent));
    cluster.world.until("the first page", |world| !world.truth.state(SET).pages.is_empty());
    cluster.kill_primary();
    let abort = cluster.send(resolve(id.nonce, Decision::Abort));
    assert_eq!(cluster.reply(abort).1, Outcome::Pending);
    assert_eq!(cluster.finish(), ELEMENTS as usize);
}
