//! Goal: the next primary finishes the deletion of a collection's pages (rule 54).
//! Method: the primary is killed after it has deleted some pages of a long list. The simulator's
//! invariants check the owner of every page at every commit.

use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::message::Command;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, KeySet};
use tandem_sim::clients::collections::{list_step, standalone, unique_elements};
use tandem_sim::invariants::{healed, quiescent};
use tandem_sim::trace::Trace;
use tandem_sim::{Node, World, WorldSettings};

const TIMEOUT: Span = Span::from_millis(10_000);

fn run_until(world: &mut World, condition: impl Fn(&World) -> bool) {
    assert!(world.run_until(TIMEOUT, &condition), "{:?}", world.violation);
}

#[test]
fn garbage_is_deleted_across_a_failover() {
    let mut settings = WorldSettings::quiet(3, 2, 1);
    (settings.limits.collection_page_entries_max, settings.limits.index_page_rows_max) = (4, 2);
    let mut world = World::new(settings, 1, Trace::default());
    world.start_all();
    run_until(&mut world, |it| healed::obstacle(it).is_none());
    let (client, key) = (world.add_client(None, None), Key::from("list"));
    let pages = |world: &World| world.truth.state(KeySet(0)).pages.len();

    let push = ListOperation::push(ListEnd::Right, unique_elements(0, 200));
    world.submit(client, standalone(vec![list_step(&key, push)]), TIMEOUT);
    run_until(&mut world, |it| pages(it) >= 50);
    world.submit(client, Command::Put { key, value: "string".into() }, TIMEOUT);
    run_until(&mut world, |it| pages(it) < 40);
    let primary = world.truth.configurations[&KeySet(0)].primary.server;
    world.kill(Node::Server(primary));
    assert!(pages(&world) > 20, "the old primary has left too little");

    run_until(&mut world, |it| quiescent::obstacle(it).is_none());
    assert_eq!(pages(&world), 0);
}
