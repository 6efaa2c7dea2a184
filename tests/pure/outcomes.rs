//! Goal: a client that retries a pop gets its element (rule 49).
//! Method: clients pop elements of the largest size, and are cut off before the replies arrive.

use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::message::{Outcome, Reply};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, Value};
use tandem_session::session::SessionCallOutcome;
use tandem_sim::clients::collections::{list_step, standalone};
use tandem_sim::faults::Fault;
use tandem_sim::invariants::popped_once::popped_elements;
use tandem_sim::{ClientId, Node, World, WorldSettings};

use crate::world::{Scripted, TIMEOUT, node, start_healthy};

const KEY: Key = Key::from_static(b"list");

/// The table has space for the outcomes of two of the three pops.
const CONSUMERS: u8 = 3;

/// Replaces the primary while the table is full.
#[test]
fn outcomes_survive_a_failover_with_a_full_table() {
    pops_survive(|world| {
        world.kill(node(world.configuration().primary));
    })
}

/// Replaces both replicas, one after the other, by servers with empty disks.
#[test]
fn outcomes_survive_the_replacement_of_both_replicas() {
    pops_survive(|world| {
        for member in world.configuration().members() {
            world.inject(Fault::Wipe(member.server));
            world.start(node(member));
            world.until("the resync", |world| {
                world
                    .stored_configuration()
                    .is_some_and(|it| !it.contains(member) && it.copies() == 2)
            });
        }
    })
}

#[test]
fn outcomes_survive_a_power_cut() {
    pops_survive(|world| {
        world.inject(Fault::Power);
        world.start_all();
    })
}

fn pops_survive(fault: impl FnOnce(&mut World)) {
    let mut settings = WorldSettings { durable: true, ..WorldSettings::quiet(2, 2, 1) };
    let element_bytes = settings.limits.value_bytes_max as usize;
    settings.limits.outcomes_bytes_max = 2 * element_bytes;
    let mut world = start_healthy(settings);
    let elements = Vec::from_iter((0..CONSUMERS).map(|it| Value::from(vec![it; element_bytes])));
    let clients = Vec::from_iter(elements.iter().map(|_| world.add_client(None, None)));
    for (&client, element) in clients.iter().zip(&elements) {
        let push = ListOperation::push(ListEnd::Right, vec![element.clone()]);
        world.submit(client, standalone(vec![list_step(&KEY, push)]), TIMEOUT);
        world.until("the push", |world| completed(world, client) == 1);
    }
    let primary = node(world.configuration().primary);
    for &client in &clients {
        world.cut(primary, Node::Client(client));
        let pop = ListOperation::Pop { end: ListEnd::Left, count: 1 };
        world.submit(client, standalone(vec![list_step(&KEY, pop)]), TIMEOUT);
        world.run(Span::from_millis(100));
        world.inject(Fault::Isolate(Node::Client(client)));
    }
    fault(&mut world);
    // The connections time out, which discards the replies.
    world.run(world.settings.network.idle.scaled(2, 1));
    world.mend_all();
    world.until("the pops", |world| clients.iter().all(|&it| completed(world, it) == 2));
    world.assert_sound();
    let outcomes = clients.iter().flat_map(|it| world.clients[it].running.outcomes.values());
    let popped = outcomes.flat_map(|outcome| match outcome {
        SessionCallOutcome::Done(Reply::Executed {
            outcome: Outcome::Results(results), ..
        }) => popped_elements(results).collect(),
        _ => Vec::new(),
    });
    assert!(popped.eq(elements), "an element was not delivered exactly once");
}

fn completed(world: &World, client: ClientId) -> usize {
    world.outcomes(client).len()
}
