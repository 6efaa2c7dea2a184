//! Liveness of blocking pops: on a healed cluster, a push wakes a blocked client at once (rule 55).

use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, KeySet};

use super::driver::RandomDriver;
use crate::ClientId;
use crate::clients::blocked::POLL_TIMEOUT;
use crate::clients::collections::{list_step, queue_key, standalone, unique_elements};
use crate::random::features::Feature;
use crate::world::World;

const NAME: &str = "wakes-up";

/// Pushes follow their blocking pop after up to this long, or race with its first polls.
const PUSH_DELAY_MAX: Span = Span::from_millis(64);

const ROUNDS: u64 = 8;

/// Far more than the clients' timeouts and a poll.
const DRAIN_MAX: Span = Span::from_millis(30_000);

impl RandomDriver<'_> {
    pub(super) fn check_wake_ups(&mut self) {
        if !self.features.has(Feature::Collections) || self.world.violation.is_some() {
            return;
        }
        self.await_workloads();
        let is_idle = |it: &World| (!it.is_sidecar_idle()).then(|| "a poll never ends".to_owned());
        self.wait(DRAIN_MAX, is_idle);
        let (producer, key_sets) =
            (self.world.add_client(None, None), self.world.settings.key_sets);
        let key = queue_key(KeySet(0), key_sets);
        self.push_or_pop(
            producer,
            &key,
            ListOperation::Pop { end: ListEnd::Left, count: u64::MAX },
        );
        for round in 0..ROUNDS {
            self.world.block([key.clone()].into(), DRAIN_MAX);
            self.wait_for(PUSH_DELAY_MAX.scaled(1, 1 << round));
            let elements = unique_elements(self.world.next_operation(), 1);
            self.push_or_pop(producer, &key, ListOperation::push(ListEnd::Right, elements));
            self.wait(POLL_TIMEOUT.scaled(3, 4), |world| {
                (world.blocked_clients() > 0)
                    .then(|| "a client sleeps beside an element".to_owned())
            });
        }
        if let Some(violation) = self.world.violation.as_mut().filter(|it| it.invariant == "healed")
        {
            violation.invariant = NAME;
        }
    }

    /// A pop that a client still retries could take the element that is meant to wake another.
    fn await_workloads(&mut self) {
        let clients = self.clients.clone();
        self.wait(DRAIN_MAX, |world| {
            let busy = clients.iter().find(|id| {
                let client = &world.clients[id].running;
                client.in_flight.keys().any(|it| !client.abandoned.contains(it))
            });
            busy.map(|id| format!("an operation of {id:?} never ends"))
        });
    }

    fn push_or_pop(&mut self, client: ClientId, key: &Key, operation: ListOperation) {
        let id = self.world.submit(client, standalone(vec![list_step(key, operation)]), DRAIN_MAX);
        self.wait(DRAIN_MAX, |world| {
            let has_ended = world.clients[&client].running.outcomes.contains_key(&id);
            (!has_ended).then(|| "a queue is not available".to_owned())
        });
    }
}
