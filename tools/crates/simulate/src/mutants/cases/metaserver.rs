//! Cases of the metaserver: which members it installs, and which reports it relies on. They use a
//! quiet simulated cluster.

use tandem_metaserver::effect::MetaInput;
use tandem_protocol::Machine;
use tandem_protocol::message::{
    Command, LinkPurpose, ReconfigurationId, ReconfigurationKind, ToMeta,
};
use tandem_protocol::time::Span;
use tandem_protocol::types::{
    Configuration, Epoch, KeySet, LinkId, Member, Op, RecoveryId, ServerId, Value,
};
use tandem_sim::clients::workload::keys_for;
use tandem_sim::network::Side;
use tandem_sim::random::features::{Feature, Features};
use tandem_sim::trace::Trace;
use tandem_sim::{Node, SimulationOptions, World, WorldSettings, simulate};

use super::ensure;

pub(super) const SET: KeySet = KeySet(0);

/// The number of random worlds with several metaservers to run.
const SEEDS_OF_TWO: u64 = 3;

/// A request number that no replica reaches in such a short run.
const NUMBER: u64 = 1_000_000;

/// Starts a world, and waits until its key set is created.
pub(super) fn start_cluster(settings: WorldSettings) -> Result<World, String> {
    let mut world = World::new(settings, 1, Trace::default());
    world.start_all();
    until(&mut world, "the birth", |world| configuration(world).is_some())?;
    world.run(Span::from_millis(500));
    Ok(world)
}

pub(super) fn quiet() -> WorldSettings {
    WorldSettings::quiet(3, 2, 1)
}

pub(super) fn until(
    world: &mut World,
    what: &str,
    done: impl FnMut(&World) -> bool,
) -> Result<(), String> {
    let came = world.run_until(Span::from_millis(20_000), done);
    if came { Ok(()) } else { Err(format!("waited in vain for {what}: {:?}", world.violation)) }
}

pub(super) fn configuration(world: &World) -> Option<&Configuration> {
    world.meta.disk.set(SET)?.configuration.as_ref()
}

pub(super) fn current_configuration(world: &World) -> Result<Configuration, String> {
    configuration(world).cloned().ok_or_else(|| "the set is not created".to_owned())
}

pub(super) fn node(member: Member) -> Node {
    Node::Server(member.server)
}

/// The control link of a server.
fn control_link(world: &World, server: ServerId) -> Result<LinkId, String> {
    let links = world.network.links.iter().rev();
    let mut own = links.filter(|(_, link)| {
        link.purpose == LinkPurpose::Control && link.end(Side::Dialler).node == Node::Server(server)
    });
    own.next().map(|(&link, _)| link).ok_or_else(|| format!("{server} has no control link"))
}

/// Asks the metaserver for a change as the primary does; returns the epoch that it decided on.
fn ask(world: &mut World, number: u64, kind: ReconfigurationKind) -> Result<Epoch, String> {
    let Configuration { epoch, primary, .. } = current_configuration(world)?;
    let id = ReconfigurationId { member: primary, number };
    say(world, primary, ToMeta::Change { id, set: SET, epoch, kind })
}

/// Passes a message of `member` to the metaserver; returns the epoch that it decided on.
fn say(world: &mut World, member: Member, message: ToMeta) -> Result<Epoch, String> {
    let link = control_link(world, member.server)?;
    let now = world.meta.host.clock.read(world.now());
    let meta = world.meta.running.as_mut().ok_or("the metaserver is down")?;
    meta.machine.handle(now, MetaInput::FromServer { link, message }, &mut Vec::new());
    let decided = meta.machine.decided(SET).map(|it| it.epoch);
    decided.ok_or_else(|| "the set is lost".to_owned())
}

/// A primary confirms that its secondary does not respond, but the metaserver has not asked, and
/// the secondary is healthy.
pub fn late_confirmation() -> Result<(), String> {
    let mut world = start_cluster(quiet())?;
    let Configuration { epoch, primary, secondaries, .. } = current_configuration(&world)?;
    let sets = vec![(SET, epoch, Op(0))];
    let confirmation = ToMeta::RemovalConfirmed { nonce: 0, member: secondaries[0], sets };
    let after = say(&mut world, primary, confirmation)?;
    ensure(after == epoch, "a healthy secondary was removed on a late word")
}

/// A request was refused, and the same request arrives again when it could be granted.
pub fn refused_and_asked_again() -> Result<(), String> {
    let mut world = start_cluster(quiet())?;
    let Configuration { epoch, secondaries, .. } = current_configuration(&world)?;
    let to = secondaries[0];
    world.cut(node(to), Node::Meta);
    until(&mut world, "the suspicion", |world| {
        world.milestones.iter().any(|it| it.name == "suspected")
    })?;
    let kind = ReconfigurationKind::HandOver { to };
    let first = ask(&mut world, NUMBER, kind)?;
    ensure(first == epoch, "a handover to a suspected server was granted")?;
    world.mend(node(to), Node::Meta);
    world.run(Span::from_millis(300));
    let again = ask(&mut world, NUMBER, kind)?;
    ensure(again == epoch, "what was refused was granted later")
}

/// A server restarted empty, and an older request names its earlier incarnation.
pub fn learner_with_a_successor() -> Result<(), String> {
    let mut world = start_cluster(quiet())?;
    let secondary = current_configuration(&world)?.secondaries[0];
    world.kill(node(secondary));
    until(&mut world, "the removal", |world| {
        configuration(world).is_some_and(|it| it.copies() == 1)
    })?;
    let recovery = world.meta.disk.recoveries().map(|it| it.id).max().unwrap_or_default();
    world.cut(node(current_configuration(&world)?.primary), node(secondary));
    world.start(node(secondary));
    until(&mut world, "the return", |world| {
        world.truth.members.values().any(|it| it.server == secondary.server && *it != secondary)
    })?;
    let epoch = current_configuration(&world)?.epoch;
    let after = ask(&mut world, NUMBER, ReconfigurationKind::Add { learner: secondary, recovery })?;
    ensure(after == epoch, "an incarnation with a successor was added")
}

/// A learner is proposed for a recovery that ended long ago.
pub fn learner_of_another_recovery() -> Result<(), String> {
    let mut world = start_cluster(quiet())?;
    let members = current_configuration(&world)?;
    let outside = (1..=3).map(ServerId).find(|&id| members.members().all(|it| it.server != id));
    let learner = world.truth.members.values().copied().find(|it| Some(it.server) == outside);
    let learner = learner.ok_or("every server is a member")?;
    let kind = ReconfigurationKind::Add { learner, recovery: RecoveryId(0) };
    let after = ask(&mut world, NUMBER, kind)?;
    ensure(after == members.epoch, "a learner that nobody wanted was added")
}

/// The only member dies in the middle of a copy.
pub fn only_a_learner_is_left() -> Result<(), String> {
    let mut settings = quiet();
    settings.limits.chunk_items_max = 1;
    let mut world = start_cluster(settings)?;
    let client = world.add_client(None, None);
    for key in keys_for(1, 300) {
        let value = Value::from(world.next_operation().to_string().into_bytes());
        world.submit(client, Command::Put { key, value }, Span::from_millis(10_000));
    }
    until(&mut world, "the writes", |world| world.clients[&client].running.outcomes.len() == 300)?;
    let Configuration { primary, secondaries, .. } = current_configuration(&world)?;
    world.kill(node(secondaries[0]));
    world.milestones.clear();
    world.start(node(secondaries[0]));
    until(&mut world, "the first chunk", |world| {
        world.milestones.iter().any(|it| it.name == "chunk stored")
    })?;
    // The metaserver knows the learner after this time.
    world.run(world.settings.timing.heartbeat.scaled(3, 2));
    world.kill(node(primary));
    world.start(node(primary));
    world.run(Span::from_millis(3_000));
    match &world.violation {
        Some(violation) => Err(violation.message.clone()),
        None => Ok(()),
    }
}

/// The metaserver dies and restarts; all servers are healthy all the time.
pub fn quiet_restart() -> Result<(), String> {
    let mut settings = quiet();
    settings.network.idle = Span::from_millis(200);
    settings.network.reconnect_max = Span::from_millis(50);
    let mut world = start_cluster(settings)?;
    let before = current_configuration(&world)?;
    world.kill(Node::Meta);
    world.run(Span::from_millis(100));
    world.milestones.clear();
    world.start(Node::Meta);
    world.run(Span::from_millis(2_000));
    let suspected = world.milestones.iter().any(|it| it.name == "suspected");
    ensure(
        !suspected && current_configuration(&world)? == before,
        "a healthy server was suspected at once",
    )
}

/// Metaservers take over from one another in random worlds.
pub(super) fn two_metaservers() -> Result<(), String> {
    for seed in 1..=SEEDS_OF_TWO {
        let (with, without) = (Feature::Standbys.into(), Features::ALL);
        let options =
            SimulationOptions { with, without, hash: false, ..SimulationOptions::default() };
        let report = simulate(seed, options);
        if let Some(violation) = report.violation {
            return Err(format!("seed {seed}: {violation}"));
        }
    }
    Ok(())
}
