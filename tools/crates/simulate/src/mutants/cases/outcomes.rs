//! Cases of recorded outcomes (rule 49). Clients pop elements of the largest size, and are cut off
//! before the replies arrive. Each must get its element when it retries.

use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::message::{Outcome, Reply};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, Value};
use tandem_session::session::SessionCallOutcome;
use tandem_sim::clients::collections::{list_step, standalone};
use tandem_sim::faults::Fault;
use tandem_sim::invariants::healed;
use tandem_sim::invariants::popped_once::popped_elements;
use tandem_sim::{ClientId, Node, World, WorldSettings};

use super::disks::verdict;
use super::ensure;
use super::metaserver::{current_configuration, node, start_cluster, until};

const KEY: Key = Key::from_static(b"list");
const TIMEOUT: Span = Span::from_millis(60_000);

/// The table has space for the outcomes of two of the three pops.
const CONSUMERS: u8 = 3;

/// Replaces the primary while the table is full.
pub fn failover_with_a_full_table() -> Result<(), String> {
    pops_survive(|world| {
        world.kill(node(current_configuration(world)?.primary));
        Ok(())
    })
}

/// Replaces both replicas, one after the other, by servers with empty disks.
pub fn both_replicas_replaced() -> Result<(), String> {
    pops_survive(|world| {
        for member in current_configuration(world)?.members() {
            world.inject(Fault::Wipe(member.server));
            world.start(node(member));
            until(world, "the resync", |world| {
                current_configuration(world)
                    .is_ok_and(|it| !it.contains(member) && it.copies() == 2)
            })?;
        }
        Ok(())
    })
}

pub fn power_failure() -> Result<(), String> {
    pops_survive(|world| {
        world.inject(Fault::Power);
        world.start_all();
        Ok(())
    })
}

fn pops_survive(fault: impl FnOnce(&mut World) -> Result<(), String>) -> Result<(), String> {
    let mut settings = WorldSettings { durable: true, ..WorldSettings::quiet(2, 2, 1) };
    let element_bytes = settings.limits.value_bytes_max as usize;
    settings.limits.outcomes_bytes_max = 2 * element_bytes;
    let mut world = start_cluster(settings)?;
    until(&mut world, "replication", |world| healed::obstacle(world).is_none())?;
    let elements = Vec::from_iter((0..CONSUMERS).map(|it| Value::from(vec![it; element_bytes])));
    let clients = Vec::from_iter(elements.iter().map(|_| world.add_client(None, None)));
    for (&client, element) in clients.iter().zip(&elements) {
        let push = ListOperation::push(ListEnd::Right, vec![element.clone()]);
        world.submit(client, standalone(vec![list_step(&KEY, push)]), TIMEOUT);
        until(&mut world, "the push", |world| completed(world, client) == 1)?;
    }
    let primary = node(current_configuration(&world)?.primary);
    for &client in &clients {
        world.cut(primary, Node::Client(client));
        let pop = ListOperation::Pop { end: ListEnd::Left, count: 1 };
        world.submit(client, standalone(vec![list_step(&KEY, pop)]), TIMEOUT);
        world.run(Span::from_millis(100));
        world.inject(Fault::Isolate(Node::Client(client)));
    }
    fault(&mut world)?;
    // The connections time out, which discards the replies.
    world.run(world.settings.network.idle.scaled(2, 1));
    world.mend_all();
    until(&mut world, "the pops", |world| clients.iter().all(|&it| completed(world, it) == 2))?;
    verdict(&world)?;
    let outcomes = clients.iter().flat_map(|it| world.clients[it].running.outcomes.values());
    let popped = outcomes.flat_map(|outcome| match outcome {
        SessionCallOutcome::Done(Reply::Executed {
            outcome: Outcome::Results(results), ..
        }) => popped_elements(results).collect(),
        _ => Vec::new(),
    });
    ensure(popped.eq(elements), "an element was not delivered exactly once")
}

fn completed(world: &World, client: ClientId) -> usize {
    world.clients[&client].running.outcomes.len()
}
