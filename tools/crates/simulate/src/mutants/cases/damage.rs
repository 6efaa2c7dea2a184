//! Cases with damaged ranges of keys, and with replicas that differ (rules 76 and 77).

use tandem_protocol::damage::KeyRange;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, Op, ServerId};
use tandem_replication::replica::{Comparison, Replica};
use tandem_session::session::SessionCallOutcome;
use tandem_sim::clients::workload::keys_for;
use tandem_sim::faults::Fault;
use tandem_sim::{Node, World, WorldSettings};

use super::disks::{put, verdict};
use super::ensure;
use super::metaserver::{SET, current_configuration, start_cluster, until};

/// Longer than a few round trips, and shorter than failure detection.
const STALL: Span = Span::from_millis(20);

const TIMEOUT: Span = Span::from_millis(10_000);

/// Two durable servers that have the key of `put`: the world, the primary and the secondary.
fn pair() -> Result<(World, ServerId, ServerId), String> {
    pair_among(2)
}

/// The same in a cluster with this number of servers.
fn pair_among(servers: u16) -> Result<(World, ServerId, ServerId), String> {
    let mut world =
        start_cluster(WorldSettings { durable: true, ..WorldSettings::quiet(servers, 2, 1) })?;
    world.use_damage();
    put(&mut world, "value")?;
    world.run(Span::from_millis(200));
    let configuration = current_configuration(&world)?;
    Ok((world, configuration.primary.server, configuration.secondaries[0].server))
}

fn key() -> Key {
    keys_for(1, 1).remove(0)
}

fn committed(world: &World, server: ServerId) -> Option<Op> {
    world.replica_at(server, SET).map(|replica| replica.position().op)
}

fn lose_all_rows(world: &mut World, server: ServerId) {
    world.lose_rows(server, SET, KeyRange::ALL, Vec::new());
}

/// The resident rows stay intact.
fn lose_user_rows(world: &mut World, server: ServerId) {
    world.lose_rows(server, SET, KeyRange { after: Some("0".into()), through: None }, Vec::new());
}

fn await_removal(world: &mut World, server: ServerId) -> Result<(), String> {
    world.kill(Node::Server(server));
    until(world, "the removal", |world| {
        current_configuration(world).is_ok_and(|it| it.members().all(|it| it.server != server))
    })
}

fn await_repair(world: &mut World, server: ServerId) -> Result<(), String> {
    until(world, "the repair", |world| world.damage_of(server, SET).is_empty())?;
    verdict(world)
}

fn is_read_as_absent(world: &mut World) -> Result<bool, String> {
    let client = world.add_client(None, None);
    let get = world.submit(client, Command::Get { key: key() }, TIMEOUT);
    until(world, "the read", |world| world.clients[&client].running.outcomes.contains_key(&get))?;
    let outcome = &world.clients[&client].running.outcomes[&get];
    Ok(matches!(outcome, SessionCallOutcome::Done(Reply::Absent { .. })))
}

/// A client reads a key that the primary has lost, while the secondary's store is slow.
pub fn read_during_a_repair() -> Result<(), String> {
    let (mut world, primary, secondary) = pair()?;
    world.inject(Fault::Stall(secondary, STALL));
    lose_all_rows(&mut world, primary);
    ensure(!is_read_as_absent(&mut world)?, "a lost key was read as absent")?;
    verdict(&world)
}

/// The secondary gets a new disk while the only other copy of a key is damaged.
pub fn resync_from_a_damaged_primary() -> Result<(), String> {
    let (mut world, primary, secondary) = pair()?;
    world.wipe(secondary);
    lose_user_rows(&mut world, primary);
    world.start(Node::Server(secondary));
    until(&mut world, "the resync", |world| {
        world.replica_at(secondary, SET).is_some_and(Replica::is_secondary)
    })?;
    ensure(!is_read_as_absent(&mut world)?, "a lost key was read as absent")?;
    verdict(&world)
}

/// The primary reads a page for its secondary, and commits a delete before it sends that page.
pub fn delete_during_a_repair() -> Result<(), String> {
    let (mut world, primary, secondary) = pair()?;
    let client = world.add_client(None, None);
    world.submit(client, Command::Delete { key: key() }, TIMEOUT);
    until(&mut world, "the delete", |world| {
        world.replica_at(primary, SET).is_some_and(|replica| replica.log().window_ops() > 0)
    })?;
    world.inject(Fault::Stall(primary, STALL));
    lose_all_rows(&mut world, secondary);
    await_repair(&mut world, secondary)?;
    ensure(world.rows_of(secondary, SET).iter().all(|row| row.key != key()), "a delete was undone")
}

/// The primary loses a row whose write the secondary has logged, but not yet committed.
pub fn repair_right_after_a_commit() -> Result<(), String> {
    let (mut world, primary, secondary) = pair()?;
    let client = world.add_client(None, None);
    world.submit(client, Command::Put { key: key(), value: "new".into() }, TIMEOUT);
    until(&mut world, "the commit", |world| {
        committed(world, primary) > committed(world, secondary)
    })?;
    lose_all_rows(&mut world, primary);
    await_repair(&mut world, primary)?;
    let has_write = world.rows_of(primary, SET).iter().any(|row| row.value == "new");
    ensure(has_write, "a repair has lost a committed write")
}

/// The primary loses a row that has changed since its secondary was removed.
pub fn repair_from_an_outdated_row() -> Result<(), String> {
    let (mut world, primary, secondary) = pair()?;
    await_removal(&mut world, secondary)?;
    put(&mut world, "new")?;
    lose_user_rows(&mut world, primary);
    world.start(Node::Server(secondary));
    until(&mut world, "the resync", |world| {
        world.replica_at(secondary, SET).is_some_and(Replica::is_secondary)
    })?;
    world.run(Span::from_millis(200));
    verdict(&world)?;
    world.check_rows(secondary, SET)
}

/// A third server replaces the secondary, and its copy lacks a range. Then the secondary returns.
pub fn repair_from_a_replaced_server() -> Result<(), String> {
    let (mut world, primary, secondary) = pair_among(3)?;
    await_removal(&mut world, secondary)?;
    lose_user_rows(&mut world, primary);
    until(&mut world, "the replacement", |world| {
        current_configuration(world).is_ok_and(|it| it.copies() == 2)
    })?;
    world.start(Node::Server(secondary));
    let is_repaired = world.run_until(TIMEOUT, |world| world.damage_of(primary, SET).is_empty());
    verdict(&world)?;
    ensure(is_repaired, "the only intact copy of a range was not used")
}

/// A row of the secondary disappears without a trace, and a comparison follows.
pub fn row_disappears() -> Result<(), String> {
    let (mut world, primary, secondary) = pair()?;
    world.diverge_rows(secondary, SET, KeyRange::ALL, Vec::new());
    world.compare_page(secondary, SET, None);
    until(&mut world, "the comparison", |world| {
        let comparison = world.replica_at(secondary, SET).map(Replica::comparison);
        matches!(comparison, Some(Comparison::Done { through: None, .. }))
    })?;
    let agree = world.rows_of(primary, SET) == world.rows_of(secondary, SET);
    ensure(agree, "the replicas differ after a complete comparison")
}
