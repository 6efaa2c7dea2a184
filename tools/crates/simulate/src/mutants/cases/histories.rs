//! Cases of watch histories (rule 24), and of the cuts that archives find in them (rule 42). The
//! simulator's invariants check each step.

use tandem_protocol::merged::mark_merged;
use tandem_protocol::message::{Action, Command, Only, Step, Ttl, Update};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, KeySet, Position};
use tandem_session::session::SessionCallOutcome;
use tandem_session::watch::{WatchScope, WatchStart};
use tandem_sim::clients::collections::standalone;
use tandem_sim::clients::watchers::Consumer;
use tandem_sim::clients::workload::key_in;
use tandem_sim::invariants::healed;
use tandem_sim::{ClientId, Node, World, WorldSettings};

use super::disks::verdict;
use super::metaserver::{current_configuration, node, start_cluster, until};

const KEY: Key = Key::from_static(b"key");
const TIMEOUT: Span = Span::from_millis(60_000);

/// Longer than a failover, and than the error that an age may have.
const PAUSE: Span = Span::from_millis(2_000);

/// A healthy cluster whose keys are watched, and a client.
fn watched_cluster(settings: WorldSettings) -> Result<(World, ClientId), String> {
    let mut world = start_cluster(settings)?;
    until(&mut world, "replication", |world| healed::obstacle(world).is_none())?;
    let consumer = Consumer { pause_max: Span::ZERO, resume_ppm: 0, timeout: TIMEOUT };
    world.add_watcher(WatchScope::Prefix(Key::new()), WatchStart::Now, consumer);
    world.run(Span::from_millis(100));
    let client = world.add_client(None, None);
    Ok((world, client))
}

/// Runs a command, and returns the position in its reply.
fn call(world: &mut World, client: ClientId, command: Command) -> Result<Position, String> {
    let operation = world.submit(client, command, TIMEOUT);
    let outcome = |world: &World| world.clients[&client].running.outcomes.get(&operation).cloned();
    until(world, "a reply", |world| outcome(world).is_some())?;
    match outcome(world) {
        Some(SessionCallOutcome::Done(reply)) if let Some(at) = reply.position() => Ok(at),
        other => Err(format!("{operation:?} has failed: {other:?}")),
    }
}

fn put(key: Key, value: impl ToString) -> Command {
    Command::Put { key, value: value.to_string().into() }
}

/// Runs `case` with a fault at each stage of a write.
fn at_each_stage(case: impl Fn(Span) -> Result<(), String>) -> Result<(), String> {
    (1..=10).map(|step| Span::from_micros(200 * step)).try_for_each(case)
}

/// Three transactions write one key in one batch.
pub fn merged_writes() -> Result<(), String> {
    let (mut world, client) = watched_cluster(WorldSettings::quiet(2, 2, 1))?;
    let update = Update { only: Only::Always, action: Action::Put(Ttl::Endless) };
    let mut steps = ["1", "2", "3"].map(|it| Step::update(KEY, update.clone(), it.into())).into();
    mark_merged(&mut steps, 0..);
    call(&mut world, client, standalone(steps))?;
    world.run(PAUSE);
    verdict(&world)
}

/// A primary is paused during a write, and commits it long after its successor has.
pub fn commit_after_a_pause() -> Result<(), String> {
    at_each_stage(|delay| {
        let (mut world, client) = watched_cluster(WorldSettings::quiet(2, 2, 1))?;
        call(&mut world, client, put(KEY, 0))?;
        world.submit(client, put(KEY, 1), TIMEOUT);
        world.run(delay);
        world.freeze(node(current_configuration(&world)?.primary), Span::from_millis(900));
        world.run(PAUSE);
        verdict(&world)
    })
}

/// The primary fails before its secondaries know that a write has committed. Its successor sends
/// the write again, and fails too.
pub fn two_failovers() -> Result<(), String> {
    at_each_stage(|delay| read_after_two_failovers(delay, false))
}

/// The same, but the last replica restarts in between, while the metaserver is down.
pub fn two_failovers_and_a_restart() -> Result<(), String> {
    at_each_stage(|delay| read_after_two_failovers(delay, true))
}

fn read_after_two_failovers(delay: Span, restarts: bool) -> Result<(), String> {
    let settings = WorldSettings { durable: true, ..WorldSettings::quiet(3, 3, 1) };
    let (mut world, client) = watched_cluster(settings)?;
    let before = call(&mut world, client, put(KEY, 0))?;
    let members = Vec::from_iter(current_configuration(&world)?.members().map(node));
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
    let second = current_configuration(&world)?;
    if second.copies() > 1 {
        world.kill(node(second.primary));
    }
    let (set, after) = (KeySet(0), Some(before));
    let watch = Command::WatchRows { set, after, bytes_max: 1 << 20 };
    world.submit(client, watch, TIMEOUT);
    world.run(PAUSE);
    verdict(&world)
}

/// The archiver's messages are delayed while a client writes two key sets in turn.
pub fn delayed_archiver() -> Result<(), String> {
    archive_under_delays(false)
}

/// The same, but another client uses up the time for which primaries hold their commits.
pub fn delayed_archiver_without_holds() -> Result<(), String> {
    archive_under_delays(true)
}

fn archive_under_delays(has_rival: bool) -> Result<(), String> {
    const SETS: [KeySet; 2] = [KeySet(0), KeySet(1)];
    let (mut world, writer) = watched_cluster(WorldSettings::quiet(2, 2, 2))?;
    let (archiver, rival) = (Node::Client(world.add_archiver()), world.add_client(None, None));
    let (mut writes, mut pending) = (0, None);
    let mut write_for = |world: &mut World, ms: u64| {
        for _ in 0..ms {
            if pending.is_none_or(|it| world.clients[&writer].running.outcomes.contains_key(&it)) {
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
    verdict(&world)
}
