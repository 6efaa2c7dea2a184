//! Goal: the metaserver makes only a current and complete learner a member.
//! Method: a quiet cluster, in which the test sends the proposals of the primary.

use tandem_metaserver::effect::MetaInput;
use tandem_protocol::Machine;
use tandem_protocol::message::{
    Command, LinkPurpose, ReconfigurationId, ReconfigurationKind, ToMeta,
};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Configuration, Epoch, Member, RecoveryId, ServerId, Value};
use tandem_sim::World;
use tandem_sim::clients::workload::keys_for;
use tandem_sim::network::Side;

use crate::world::{SET, Scripted, node, quiet, start_cluster};

/// A request number that no replica reaches in such a short run.
const NUMBER: u64 = 1_000_000;

/// Proposes a learner as the primary does. Returns the epoch that the metaserver decides on.
fn propose(world: &mut World, learner: Member, recovery: RecoveryId) -> Epoch {
    let Configuration { epoch, primary, .. } = world.configuration();
    let control_link = world.network.links.iter().rev().find(|(_, link)| {
        link.purpose == LinkPurpose::Control && link.end(Side::Dialler).node == node(primary)
    });
    let link = *control_link.expect("the primary is connected").0;
    let id = ReconfigurationId { member: primary, number: NUMBER };
    let kind = ReconfigurationKind::Add { learner, recovery };
    let message = ToMeta::Change { id, set: SET, epoch, kind };
    let now = world.meta.host.clock.read(world.now());
    let meta = world.meta.running.as_mut().expect("the metaserver runs");
    meta.machine.handle(now, MetaInput::FromServer { link, message }, &mut Vec::new());
    meta.machine.decided(SET).expect("the key set exists").epoch
}

/// A server restarted empty, and an older request names its earlier incarnation.
#[test]
fn a_learner_with_a_successor_is_not_added() {
    let mut world = start_cluster(quiet());
    let secondary = world.configuration().secondaries[0];
    world.kill(node(secondary));
    world.until_copies(1);
    let recovery = world.meta.disk.recoveries().map(|it| it.id).max().unwrap_or_default();
    world.cut(node(world.configuration().primary), node(secondary));
    world.start(node(secondary));
    world.until("the return", |world| {
        world.truth.members.values().any(|it| it.server == secondary.server && *it != secondary)
    });
    let epoch = world.configuration().epoch;
    assert_eq!(propose(&mut world, secondary, recovery), epoch);
}

/// A learner is proposed for a recovery that ended long ago.
#[test]
fn a_learner_of_another_recovery_is_not_added() {
    let mut world = start_cluster(quiet());
    let members = world.configuration();
    let outside = (1..=3).map(ServerId).find(|&id| members.members().all(|it| it.server != id));
    let learner = world.truth.members.values().copied().find(|it| Some(it.server) == outside);
    let learner = learner.expect("one server is not a member");
    assert_eq!(propose(&mut world, learner, RecoveryId(0)), members.epoch);
}

/// The only member dies in the middle of a copy.
#[test]
fn a_learner_is_not_promoted() {
    let mut settings = quiet();
    settings.limits.chunk_items_max = 1;
    let mut world = start_cluster(settings);
    let client = world.add_client(None, None);
    for key in keys_for(1, 300) {
        let value = Value::from(world.next_operation().to_string().into_bytes());
        world.submit(client, Command::Put { key, value }, Span::from_millis(10_000));
    }
    world.until("the writes", |world| world.outcomes(client).len() == 300);
    let Configuration { primary, secondaries, .. } = world.configuration();
    world.kill(node(secondaries[0]));
    world.milestones.clear();
    world.start(node(secondaries[0]));
    world.until("the first chunk", |world| {
        world.milestones.iter().any(|it| it.name == "chunk stored")
    });
    // The metaserver knows the learner after this time.
    world.run(world.settings.timing.heartbeat.scaled(3, 2));
    world.kill(node(primary));
    world.start(node(primary));
    world.run(Span::from_millis(3_000));
    world.assert_sound();
}
