//! Cases of the TTL clock. The metaserver has fake servers around it.

use tandem_metaserver::harness::{MetaHarness, settings};
use tandem_protocol::message::{DiskIdentity, ToMeta, ToServer};
use tandem_protocol::time::Span;
use tandem_protocol::types::{Expiry, Incarnation, ServerId};
use tandem_sim::random::features::Features;
use tandem_sim::{SimulationOptions, simulate};

use super::ensure;

fn report_clock(cluster: &mut MetaHarness) {
    cluster.send(1, ToMeta::Clock { now: Expiry(5_000_000), origin: Incarnation(1) });
}

/// A process of server 2 registers with a disk.
fn enroll(cluster: &mut MetaHarness) {
    let server = ServerId(2);
    let registration = cluster.registration(server, 200);
    let disk = DiskIdentity::default();
    cluster.start_with(
        server,
        200,
        ToMeta::RegisterWithDisk { registration, disk, logs: Vec::new() },
    );
}

fn has_clock_before_identity(cluster: &mut MetaHarness) -> Result<(), String> {
    let link = cluster.fake(2).link;
    let mut sent = cluster.sent.iter().filter(|it| it.0 == link).map(|it| &it.1);
    let first = sent.find(|it| matches!(it, ToServer::Clock { .. } | ToServer::Registered { .. }));
    ensure(matches!(first, Some(ToServer::Clock { .. })), "lets a server use its own wall clock")
}

/// The metaserver knows the clock when a server starts.
pub fn server_restarts() -> Result<(), String> {
    let mut cluster = only_server_1();
    report_clock(&mut cluster);
    enroll(&mut cluster);
    has_clock_before_identity(&mut cluster)
}

/// The heartbeat of the surviving server overtakes its report of the clock.
pub fn metaserver_restarts_too() -> Result<(), String> {
    let mut cluster = only_server_1();
    cluster.restart_meta();
    enroll(&mut cluster);
    cluster.step();
    report_clock(&mut cluster);
    has_clock_before_identity(&mut cluster)
}

/// Short random worlds with power cuts, some of which have a fast wall clock.
pub fn power_cuts() -> Result<(), String> {
    let (without, hash) = (Features::ALL, false);
    let options = SimulationOptions { power_cuts: 5, without, hash, ..Default::default() };
    let mut seeds = 1..=8;
    let violation = seeds.find_map(|seed| simulate(seed, options).violation);
    violation.map_or(Ok(()), |violation| Err(violation.to_string()))
}

fn only_server_1() -> MetaHarness {
    let mut cluster = MetaHarness::empty(settings(2, 1, 2));
    cluster.start(ServerId(1));
    cluster.run(Span::from_millis(1_000));
    cluster
}
