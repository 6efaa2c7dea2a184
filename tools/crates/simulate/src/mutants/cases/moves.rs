//! Cases of servers that come and go, around a metaserver with fake servers or in a whole world.

use tandem_metaserver::MetaOptions;
use tandem_metaserver::harness::{MetaHarness, settings};
use tandem_protocol::message::{ClusterRequest, Command, KeySetLoad, Membership, ToMeta};
use tandem_protocol::settings::{ElasticSettings, Scaling};
use tandem_protocol::time::Span;
use tandem_protocol::types::{KeySet, ServerId};
use tandem_sim::invariants::quiescent;
use tandem_sim::random::features::Features;
use tandem_sim::{Node, SimulationOptions, World, simulate};

use super::ensure;
use super::metaserver::{SET, current_configuration, quiet, start_cluster, until};

const LONG: Span = Span::from_millis(5_000);

/// A forbidden server registers with a valid certificate.
pub fn forbidden_server() -> Result<(), String> {
    let mut cluster = MetaHarness::initialized(settings(2, 6, 2));
    cluster.set_membership(7, Membership::Forbidden);
    cluster.start(ServerId(7));
    ensure(cluster.status().servers.len() == 2, "lets a forbidden server join")
}

/// A load peak ends before an additional server could help.
pub fn short_peak() -> Result<(), String> {
    let scaling = Some(Scaling { min: 2, max: 3, low: 10, high: 100 });
    let elastic = ElasticSettings { scaling, ..ElasticSettings::default() };
    let mut cluster = MetaHarness::initialized(MetaOptions { elastic, ..settings(3, 6, 2) });
    cluster.run(LONG);
    let (before, primary) = (cluster.status().sets, cluster.configuration(0).primary.server);
    cluster
        .send(primary.0, ToMeta::Load(vec![(KeySet(0), KeySetLoad { requests: 900, bytes: 0 })]));
    cluster.run(LONG);
    ensure(cluster.status().sets == before, "moves key sets for the load of one second")
}

/// A move is cancelled during its copy, with and without a restart of the metaserver.
pub fn cancelled_move() -> Result<(), String> {
    let (source, receiver) = (ServerId(2), ServerId(3));
    let drain = |server, drained| ClusterRequest::Drain { server, drained };
    let is_learner = |world: &World| {
        world
            .running(receiver)
            .and_then(|it| it.worker.replica(SET))
            .is_some_and(|it| it.is_learner())
    };
    for restarts in [false, true] {
        let mut world = start_cluster(quiet())?;
        let client = world.add_client(None, None);
        world.submit(client, Command::Put { key: "key".into(), value: "value".into() }, LONG);
        world.run(LONG);
        let before = current_configuration(&world)?;
        world.ask_metaserver(drain(source, true));
        until(&mut world, "the copy", is_learner)?;
        world.freeze(Node::Server(receiver), Span::from_millis(150));
        for request in [drain(source, false), drain(receiver, true)] {
            world.ask_metaserver(request);
            world.run(Span::from_millis(30));
        }
        if restarts {
            world.kill(Node::Meta);
            world.start(Node::Meta);
        }
        until(&mut world, "the deletion of the copy", |it| quiescent::obstacle(it).is_none())?;
        ensure(current_configuration(&world)? == before, "the move was not cancelled")?;
    }
    Ok(())
}

/// Short random runs that end with the loss of a host. With standbys, no server is spawned.
pub fn lost_host() -> Result<(), String> {
    let (with, without) = ("rebuild,revive,standbys".parse()?, Features::ALL);
    let options = SimulationOptions { failovers: 1, with, without, ..SimulationOptions::default() };
    let violation = (1..=3).find_map(|seed| simulate(seed, options).violation);
    violation.map_or(Ok(()), |it| Err(it.message))
}
