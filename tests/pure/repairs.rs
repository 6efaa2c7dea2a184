//! Goal: damaged ranges and replicas that differ are repaired with the right rows (rules 76, 77).
//! Method: a quiet cluster, in which a replica loses rows at a chosen moment.

use tandem_protocol::damage::KeyRange;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Key, Op, ServerId};
use tandem_replication::replica::{Comparison, Replica};
use tandem_session::session::SessionCallOutcome;
use tandem_sim::clients::workload::keys_for;
use tandem_sim::faults::Fault;
use tandem_sim::{Node, World, WorldSettings};

use crate::world::{SET, Scripted, TIMEOUT, start_cluster};

/// Longer than a few round trips, and shorter than failure detection.
const STALL: Span = Span::from_millis(20);

/// Two durable servers that have the key of `put`: the world, the primary and the secondary.
fn pair() -> (World, ServerId, ServerId) {
    pair_among(2)
}

/// The same in a cluster with this number of servers.
fn pair_among(servers: u16) -> (World, ServerId, ServerId) {
    let mut world =
        start_cluster(WorldSettings { durable: true, ..WorldSettings::quiet(servers, 2, 1) });
    world.use_damage();
    world.put("value");
    world.run(Span::from_millis(200));
    let configuration = world.configuration();
    (world, configuration.primary.server, configuration.secondaries[0].server)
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

fn await_removal(world: &mut World, server: ServerId) {
    world.kill(Node::Server(server));
    world.until("the removal", |world| {
        world.stored_configuration().is_some_and(|it| it.members().all(|it| it.server != server))
    })
}

fn start_and_await_resync(world: &mut World, server: ServerId) {
    world.start(Node::Server(server));
    world.until("the resync", |it| it.replica_at(server, SET).is_some_and(Replica::is_secondary));
}

fn await_repair(world: &mut World, server: ServerId) {
    world.until("the repair", |world| world.damage_of(server, SET).is_empty());
    world.assert_sound();
}

fn is_read_as_absent(world: &mut World) -> bool {
    let client = world.add_client(None, None);
    let get = world.submit(client, Command::Get { key: key() }, Span::from_millis(10_000));
    matches!(world.complete(client, get), SessionCallOutcome::Done(Reply::Absent { .. }))
}

/// A client reads a key that the primary has lost, while the secondary's store is slow.
#[test]
fn a_lost_key_is_not_read_as_absent() {
    let (mut world, primary, secondary) = pair();
    world.inject(Fault::Stall(secondary, STALL));
    lose_all_rows(&mut world, primary);
    assert!(!is_read_as_absent(&mut world), "a lost key was read as absent");
    world.assert_sound();
}

/// The secondary gets a new disk while the only other copy of a key is damaged.
#[test]
fn a_resync_passes_on_a_damaged_range() {
    let (mut world, primary, secondary) = pair();
    world.wipe(secondary);
    lose_user_rows(&mut world, primary);
    start_and_await_resync(&mut world, secondary);
    assert!(!is_read_as_absent(&mut world), "a lost key was read as absent");
    world.assert_sound();
}

/// The primary reads a page for its secondary, and commits a delete before it sends that page.
#[test]
fn a_repair_does_not_undo_a_delete() {
    let (mut world, primary, secondary) = pair();
    let client = world.add_client(None, None);
    world.submit(client, Command::Delete { key: key() }, TIMEOUT);
    world.until("the delete", |world| {
        world.replica_at(primary, SET).is_some_and(|replica| replica.log().window_ops() > 0)
    });
    world.inject(Fault::Stall(primary, STALL));
    lose_all_rows(&mut world, secondary);
    await_repair(&mut world, secondary);
    assert!(
        world.rows_of(secondary, SET).iter().all(|row| row.key != key()),
        "a delete was undone"
    );
}

/// The primary loses a row whose write the secondary has logged, but not yet committed.
#[test]
fn a_repair_has_the_latest_commit() {
    let (mut world, primary, secondary) = pair();
    let client = world.add_client(None, None);
    world.submit(client, Command::Put { key: key(), value: "new".into() }, TIMEOUT);
    world.until("the commit", |world| committed(world, primary) > committed(world, secondary));
    lose_all_rows(&mut world, primary);
    await_repair(&mut world, primary);
    let has_write = world.rows_of(primary, SET).iter().any(|row| row.value == "new");
    assert!(has_write, "a repair has lost a committed write");
}

/// The primary loses a row that has changed since its secondary was removed.
#[test]
fn a_returning_replica_does_not_keep_an_outdated_row() {
    let (mut world, primary, secondary) = pair();
    await_removal(&mut world, secondary);
    world.put("new");
    lose_user_rows(&mut world, primary);
    start_and_await_resync(&mut world, secondary);
    world.run(Span::from_millis(200));
    world.assert_sound();
    assert_eq!(world.check_rows(secondary, SET), Ok(()));
}

/// A third server replaces the secondary, and its copy lacks a range. Then the secondary returns.
#[test]
fn a_replaced_replica_supplies_the_last_intact_copy() {
    let (mut world, primary, secondary) = pair_among(3);
    await_removal(&mut world, secondary);
    lose_user_rows(&mut world, primary);
    world.until_copies(2);
    world.start(Node::Server(secondary));
    await_repair(&mut world, primary);
}

/// A row of the secondary disappears without a trace, and a comparison follows.
#[test]
fn a_comparison_restores_a_missing_row() {
    let (mut world, primary, secondary) = pair();
    world.diverge_rows(secondary, SET, KeyRange::ALL, Vec::new());
    world.compare_page(secondary, SET, None);
    world.until("the comparison", |world| {
        let comparison = world.replica_at(secondary, SET).map(Replica::comparison);
        matches!(comparison, Some(Comparison::Done { through: None, .. }))
    });
    let agree = world.rows_of(primary, SET) == world.rows_of(secondary, SET);
    assert!(agree, "the replicas differ after a complete comparison");
}
