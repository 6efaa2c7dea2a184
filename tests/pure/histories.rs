//! Goal: watch histories date each change correctly (rule 24), and archives find ordered cuts in
//! them (rule 42).
//! Method: a watched cluster with delays and failovers. The simulator's invariants check each step.

use tandem_protocol::merged::mark_merged;
use tandem_protocol::message::{Action, Command, Only, Step, Ttl, Update};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, KeySet};
use tandem_session::watch::{WatchScope, WatchStart};
use tandem_sim::clients::collections::standalone;
use tandem_sim::clients::watchers::Consumer;
use tandem_sim::clients::workload::key_in;
use tandem_sim::{ClientId, Node, World, WorldSettings};

use crate::world::{Scripted, TIMEOUT, node, start_healthy};

const KEY: Key = Key::from_static(b"key");

/// Longer than a failover, and than the error that an age may have.
const PAUSE: Span = Span::from_millis(2_000);

/// A healthy cluster whose keys are watched, and a client.
fn watched_cluster(settings: WorldSettings) -> (World, ClientId) {
    let mut world = start_healthy(settings);
    let consumer = Consumer { pause_max: Span::ZERO, resume_ppm: 0, timeout: TIMEOUT };
    world.add_watcher(WatchScope::Prefix(Key::new()), WatchStart::Now, consumer);
    world.run(Span::from_millis(100));
    let client = world.add_client(None, None);
    (world, client)
}

fn put(key: Key, value: impl ToString) -> Command {
    Command::Put { key, value: value.to_string().into() }
}

/// Runs `case` with a fault at each stage of a write.
fn at_each_stage(case: impl Fn(Span)) {
    (1..=10).map(|step| Span::from_micros(200 * step)).for_each(case);
}

/// Three transactions write one key in one batch.
#[test]
fn merged_transactions_are_separate_events() {
    let (mut world, client) = watched_cluster(WorldSettings::quiet(2, 2, 1));
    let update = Update { only: Only::Always, action: Action::Put(Ttl::Endless) };
    let mut steps = ["1", "2", "3"].map(|it| Step::update(KEY, update.clone(), it.into())).into();
    mark_merged(&mut steps, 0..);
    world.call(client, standalone(steps));
    world.run(PAUSE);
    world.assert_sound();
}

/// A primary is paused during a write, and commits it long after its successor has.
#[test]
fn a_paused_primary_dates_its_late_commit() {
    at_each_stage(|delay| {
        let (mut world, client) = watched_cluster(WorldSettings::quiet(2, 2, 1));
        world.call(client, put(KEY, 0));
        world.submit(client, put(KEY, 1), TIMEOUT);
        world.run(delay);
        world.freeze(node(world.configuration().primary), Span::from_millis(900));
        world.run(PAUSE);
        world.assert_sound();
    })
}

/// The primary fails before its secondaries know that a write has committed. Its successor sends
/// the write again, and fails too.
#[test]
fn a_change_keeps_its_date_across_two_failovers() {
    at_each_stage(|delay| read_after_two_failovers(delay, false))
}

/// The same, but the last replica restarts in between, while the metaserver is down.
#[test]
fn a_change_keeps_its_date_across_a_restart() {
    at_each_stage(|delay| read_after_two_failovers(delay, true))
}

fn read_after_two_failovers(delay: Span, restarts: bool) {
    let settings = WorldSettings { durable: true, ..WorldSettings::quiet(3, 3, 1) };
    let (mut world, client) = watched_cluster(settings);
    let before = world.call(client, put(KEY, 0)).position();
    let members = Vec::from_iter(world.configuration().members().map(node));
    let (first, last) = (members[0], members[2]);
    world.submit(client, put(KEY, 1), TIMEOUT);
    world.run(delay);
    members[1..].iter().for_each(|&secondary| world.cut(first, secondary));
    world.run(Span::from_millis(120));
    world.kill(first);
    if restarts {
        for stopped in [Node::Meta, last] {
            world.kill(stopped);
        }
        world.run(PAUSE);
        for stopped in [Node::Meta, last] {
            world.start(stopped);
        }
        world.run(PAUSE.scaled(3, 1));
    }
    // The allowance for clock drift grows with the age, so the second failure follows soon.
    world.run(Span::from_millis(600));
    let second = world.configuration();
    if second.copies() > 1 {
        world.kill(node(second.primary));
    }
    let (set, after) = (KeySet(0), before);
    let watch = Command::WatchRows { set, after, bytes_max: 1 << 20 };
    world.submit(client, watch, TIMEOUT);
    world.run(PAUSE);
    world.assert_sound();
}

/// The archiver's messages are delayed while a client writes two key sets in turn.
#[test]
fn a_delayed_archiver_finds_ordered_cuts() {
    archive_under_delays(false)
}

/// The same, but another client uses up the time for which primaries hold their commits.
#[test]
fn cuts_are_ordered_without_holds() {
    archive_under_delays(true)
}

fn archive_under_delays(has_rival: bool) {
    const SETS: [KeySet; 2] = [KeySet(0), KeySet(1)];
    let (mut world, writer) = watched_cluster(WorldSettings::quiet(2, 2, 2));
    let (archiver, rival) = (Node::Client(world.add_archiver()), world.add_client(None, None));
    let (mut writes, mut pending) = (0, None);
    let mut write_for = |world: &mut World, ms: u64| {
        for _ in 0..ms {
            if pending.is_none_or(|it| world.outcomes(writer).contains_key(&it)) {
                writes += 1;
                let key = key_in(SETS[writes % 2], 2, "key");
                pending = Some(world.submit(writer, put(key, writes), TIMEOUT));
            }
            for set in SETS.into_iter().filter(|_| has_rival) {
                world.submit(rival, Command::HoldCommits { set, hold_ms: 10 }, TIMEOUT);
            }
            world.run(Span::from_millis(1));
        }
    };
    for round in 0..80 {
        let primary = node(world.truth.configurations[&SETS[round as usize % 2]].primary);
        let (from, to) = if round % 4 < 2 { (archiver, primary) } else { (primary, archiver) };
        world.cut(from, to);
        write_for(&mut world, 10 + round % 7 * 15);
        world.mend(from, to);
        write_for(&mut world, 40);
    }
    world.assert_sound();
}
