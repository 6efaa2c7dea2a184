//! Goal: every page has one owner, and detached pages are deleted (rules 53 and 54).
//! Method: a quiet cluster with tiny pages. The simulator's invariants check each step.

use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::message::{Action, Command, Only, Step, Update};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, Value};
use tandem_sim::clients::collections::{list_step, standalone, unique_elements};
use tandem_sim::invariants::quiescent;
use tandem_sim::{Node, World, WorldSettings};

use crate::world::{SET, Scripted, TIMEOUT, quiet, start_healthy};

const KEY: Key = Key::from_static(b"list");

/// A healthy cluster whose primary deletes two tiny pages in each entry.
fn start(mut settings: WorldSettings) -> World {
    (settings.limits.collection_page_entries_max, settings.limits.index_page_rows_max) = (4, 2);
    start_healthy(settings)
}

fn long_push() -> Step {
    list_step(&KEY, ListOperation::push(ListEnd::Right, unique_elements(0, 200)))
}

fn pages(world: &World) -> usize {
    world.truth.state(SET).pages.len()
}

fn until_all_pages_are_deleted(world: &mut World) {
    world.until("the deletion of garbage", |world| quiescent::obstacle(world).is_none());
    assert!(pages(world) == 0, "pages have leaked");
}

/// Two batches create lists in alternating slices, so both start at the same revision.
#[test]
fn interleaved_batches_create_different_collections() {
    let mut settings = quiet();
    settings.limits.slice_work_max = 4;
    let mut world = start(settings);
    let client = world.add_client(None, None);
    world.submit(client, Command::Put { key: "other".into(), value: "x".into() }, TIMEOUT);
    world.run(Span::from_millis(100));
    let primary = world.configuration().primary.server;
    world.freeze(Node::Server(primary), Span::from_millis(10));
    let keys = [KEY, Key::from_static(b"second list")];
    for key in &keys {
        let push = list_step(key, ListOperation::push(ListEnd::Right, unique_elements(0, 20)));
        let steps = std::iter::once(push).chain(std::iter::repeat_n(Step::stat(key.clone()), 50));
        world.submit(client, standalone(steps.collect()), TIMEOUT);
    }
    world.until("both pushes", |world| {
        let state = world.truth.state(SET);
        world.violation.is_none() && keys.iter().all(|key| state.keys.contains_key(key))
    })
}

/// The primary is killed after it has deleted some pages of a long list.
#[test]
fn a_new_primary_resumes_the_deletion_of_pages() {
    let mut world = start(quiet());
    let client = world.add_client(None, None);
    world.submit(client, standalone(vec![long_push()]), TIMEOUT);
    world.until("the push", |world| pages(world) >= 50);
    world.submit(client, Command::Put { key: KEY, value: "string".into() }, TIMEOUT);
    world.until("the first deletions", |world| pages(world) < 40);
    world.kill(Node::Server(world.configuration().primary.server));
    assert!(pages(&world) > 20, "the old primary has left too little");
    until_all_pages_are_deleted(&mut world)
}

/// One entry creates and detaches pages, and a slow secondary delays its commit.
#[test]
fn pages_are_deleted_only_after_their_entry_commits() {
    let mut world = start(quiet());
    let client = world.add_client(None, None);
    world.submit(client, Command::Put { key: "other".into(), value: "x".into() }, TIMEOUT);
    world.run(Span::from_millis(100));
    let delete = Update { only: Only::Always, action: Action::Delete };
    let steps = vec![long_push(), Step::update(KEY, delete, Value::new())];
    let secondary = world.configuration().secondaries[0].server;
    world.freeze(Node::Server(secondary), Span::from_millis(300));
    world.submit(client, standalone(steps), TIMEOUT);
    world.until("the commit", |world| pages(world) > 0);
    until_all_pages_are_deleted(&mut world)
}
