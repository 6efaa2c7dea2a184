//! Scales a cluster out and in under load: no request may fail, and data movement must be close to
//! the minimum.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use tandem_local::stats::ms;
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ClusterSpec, ports, status, wait};
use tandem_protocol::status::Status;
use tandem_protocol::types::{KeySet, ServerId};

use crate::harness::fixture::{Fixture, Scale};
use crate::harness::{BenchContext, Report};

/// The replication factor.
const REPLICAS: u16 = 2;

/// The allowed difference between two servers' numbers of replicas, as in a new cluster.
const SPREAD_MAX: usize = 2;

/// The limit on replicas created, as a multiple of the minimum.
const MOVEMENT_MAX: f64 = 1.2;

/// Add and remove servers under load: no request fails, and data movement is close to the
/// minimum.
#[derive(Args, Debug)]
pub struct Options {
    /// Initial and final number of servers.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=64))]
    from: u16,
    /// Number of servers after scaling out.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(3..=128))]
    to: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * 6
    }
}

/// The placement of all replicas.
type Placement = BTreeSet<(KeySet, ServerId)>;

fn placement(status: &Status) -> Placement {
    let configurations =
        status.sets.iter().filter_map(|it| Some((it.set, it.configuration.as_ref()?)));
    let members = configurations.flat_map(|(set, it)| it.members().map(move |it| (set, it.server)));
    members.collect()
}

/// The lowest and the highest number of replicas on a server.
fn shares(placement: &Placement, servers: u16) -> (usize, usize) {
    let held = |server| placement.iter().filter(|it| it.1 == ServerId(server)).count();
    let held: Vec<usize> = (1..=servers).map(held).collect();
    (held.iter().copied().min().unwrap_or(0), held.iter().copied().max().unwrap_or(0))
}

/// # Errors
/// A guarantee was violated, or key sets do not move.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let Options { from, to, scale } = options;
    let plan = ClusterSpec { replicas: REPLICAS, spawn: true, ..scale.plan(*from) };
    let mut fixture = Fixture::start(bench, &plan, scale.clients)?;
    let few = std::fs::read_to_string(fixture.testbed.cluster.config().path())?;
    let all = few.clone() + &sections(from + 1..=*to)?;

    let mut report = Report::default();
    let steps = [("grow", &all, *to), ("shrink", &few, *from)];
    fixture.rounds(steps, |fixture, (name, text, servers)| {
        let (mut known, mut made) = (placement(&fixture.settle()?), 0);
        let impact = fixture.measure(|testbed| {
            testbed.cluster.rewrite(text)?;
            wait::until("an even share for each server", HEALTH_TIMEOUT * 2, || {
                let status = testbed.status()?;
                let found = placement(&status);
                made += found.difference(&known).count();
                known = found;
                let (fewest, most) = shares(&known, servers);
                let listed = known.iter().all(|it| it.1.0 <= servers);
                let is_over = listed && most - fewest <= SPREAD_MAX && status::is_healthy(&status);
                if is_over { Ok(()) } else { Err(format!("{fewest} to {most} key sets")) }
            })
        })?;
        // The minimum is the share of all replicas that belongs to the added or removed servers.
        let fewest = f64::from(scale.key_sets * REPLICAS) * f64::from(to - from) / f64::from(*to);
        let times = made as f64 / fewest;
        report.metric(&format!("{name}_s"), impact.seconds());
        report.metric(&format!("{name}_copies"), made as u64);
        report.metric(&format!("{name}_copies_times_fewest"), times);
        report.metric(&format!("{name}_longest_wait_ms"), ms(impact.latency_max));
        report.check(
            times <= MOVEMENT_MAX,
            format!("{name}: {times:.2} times the minimum number of replica transfers"),
        );
        Ok(impact.described(&format!("{name} to {servers} servers, {made} replicas created")))
    })?;
    Ok(report.with(fixture.finish()?))
}

/// The configuration sections of additional servers, which the metaserver spawns.
fn sections(ids: impl ExactSizeIterator<Item = u16>) -> Result<String> {
    let ports = ports::free(ids.len())?;
    let section = |(id, port)| {
        format!(
            "\n[[server]]\nid = {id}\nworkers = [\"127.0.0.1:{port}\"]\nspawn = true\n\
             state = \"state/server-{id}\"\n"
        )
    };
    Ok(ids.zip(ports).map(section).collect())
}
