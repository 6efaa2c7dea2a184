//! Cases of pages (rules 53 and 54) and of channels (rule 56). The simulator's invariants check the
//! owner of every page at every commit.

use tandem_protocol::collections::list::{ListEnd, ListOperation};
use tandem_protocol::message::{Action, Command, Only, Reply, Step, Update};
use tandem_protocol::system::NotificationKind;
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, Value};
use tandem_session::session::SessionCallOutcome;
use tandem_sim::clients::collections::{list_step, standalone, unique_elements};
use tandem_sim::invariants::{healed, quiescent};
use tandem_sim::{Node, World, WorldSettings};

use super::ensure;
use super::metaserver::{SET, current_configuration, quiet, start_cluster, until};

const KEY: Key = Key::from_static(b"list");
const TIMEOUT: Span = Span::from_millis(10_000);

/// A healthy cluster whose primary deletes two tiny pages in each entry.
fn start(mut settings: WorldSettings) -> Result<World, String> {
    (settings.limits.collection_page_entries_max, settings.limits.index_page_rows_max) = (4, 2);
    let mut world = start_cluster(settings)?;
    until(&mut world, "replication", |world| healed::obstacle(world).is_none())?;
    Ok(world)
}

fn long_push() -> Step {
    list_step(&KEY, ListOperation::push(ListEnd::Right, unique_elements(0, 200)))
}

fn pages(world: &World) -> usize {
    world.truth.state(SET).pages.len()
}

fn until_all_pages_are_deleted(world: &mut World) -> Result<(), String> {
    until(world, "the deletion of garbage", |world| quiescent::obstacle(world).is_none())?;
    ensure(pages(world) == 0, "pages have leaked")
}

/// Two batches create lists in alternating slices, so both start at the same revision.
pub fn interleaved_creations() -> Result<(), String> {
    let mut settings = quiet();
    settings.limits.slice_work_max = 4;
    let mut world = start(settings)?;
    let client = world.add_client(None, None);
    world.submit(client, Command::Put { key: "other".into(), value: "x".into() }, TIMEOUT);
    world.run(Span::from_millis(100));
    let primary = current_configuration(&world)?.primary.server;
    world.freeze(Node::Server(primary), Span::from_millis(10));
    let keys = [KEY, Key::from_static(b"second list")];
    for key in &keys {
        let push = list_step(key, ListOperation::push(ListEnd::Right, unique_elements(0, 20)));
        let steps = std::iter::once(push).chain(std::iter::repeat_n(Step::stat(key.clone()), 50));
        world.submit(client, standalone(steps.collect()), TIMEOUT);
    }
    until(&mut world, "both pushes", |world| {
        let state = world.truth.state(SET);
        world.violation.is_none() && keys.iter().all(|key| state.keys.contains_key(key))
    })
}

/// The primary is killed after it has deleted some pages of a long list.
pub fn failover_during_deletion() -> Result<(), String> {
    let mut world = start(quiet())?;
    let client = world.add_client(None, None);
    world.submit(client, standalone(vec![long_push()]), TIMEOUT);
    until(&mut world, "the push", |world| pages(world) >= 50)?;
    world.submit(client, Command::Put { key: KEY, value: "string".into() }, TIMEOUT);
    until(&mut world, "the first deletions", |world| pages(world) < 40)?;
    world.kill(Node::Server(current_configuration(&world)?.primary.server));
    ensure(pages(&world) > 20, "the old primary has left too little")?;
    until_all_pages_are_deleted(&mut world)
}

/// One entry creates and detaches pages, and a slow secondary delays its commit.
pub fn garbage_in_the_window() -> Result<(), String> {
    let mut world = start(quiet())?;
    let client = world.add_client(None, None);
    world.submit(client, Command::Put { key: "other".into(), value: "x".into() }, TIMEOUT);
    world.run(Span::from_millis(100));
    let delete = Update { only: Only::Always, action: Action::Delete };
    let steps = vec![long_push(), Step::update(KEY, delete, Value::new())];
    let secondary = current_configuration(&world)?.secondaries[0].server;
    world.freeze(Node::Server(secondary), Span::from_millis(300));
    world.submit(client, standalone(steps), TIMEOUT);
    until(&mut world, "the commit", |world| pages(world) > 0)?;
    until_all_pages_are_deleted(&mut world)
}

/// A subscriber polls again after more messages than the history keeps.
pub fn subscriber_falls_behind() -> Result<(), String> {
    let mut settings = quiet();
    settings.limits.watch_history_bytes_max = 256 << 10;
    let mut world = start(settings)?;
    let client = world.add_client(None, None);
    let mut call = |command| {
        let operation = world.submit(client, command, TIMEOUT);
        let outcome =
            |world: &World| world.clients[&client].running.outcomes.get(&operation).cloned();
        until(&mut world, "a reply", |world| outcome(world).is_some()).map(|()| outcome(&world))
    };
    let prefix = NotificationKind::Message.row_key(b"");
    let poll = |after| Command::Watch { set: SET, prefix: prefix.clone(), after, bytes_max: 4_096 };
    let Some(SessionCallOutcome::Done(Reply::Events { position, .. })) = call(poll(None))? else {
        return Err("the subscription has failed".to_owned());
    };
    for _ in 0..400 {
        call(standalone(vec![Step::publish("channel".into(), vec![0; 1_000].into())]))?;
    }
    let is_rejected = matches!(
        call(poll(Some(position)))?,
        Some(SessionCallOutcome::Done(Reply::Rejected { .. }))
    );
    ensure(is_rejected, "a subscriber misses messages without an error")
}
