//! `tandem-drill`: subjects a cluster to load, failures, overload and invalid input, and measures
//! it.
//!
//! A drill runs on a separate thread, while the main thread waits for its completion, a signal or
//! the time limit. In every case the tool then stops the cluster and checks that no process is
//! left. The exit code is 1 if a check failed.

mod attack;
mod failures;
mod fixture;
mod large_data;
mod operations;
mod report;
mod stress;
mod ttl;
mod usage;
mod watch;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::{Parser, Subcommand};
use tandem_local::{ClusterPaths, Output, supervise};

use crate::failures::{kill, meta_outage, pairs, primary_only, shrink};
use crate::operations::{autoscale, elastic, grow, halt, stop, upgrade};
use crate::report::DrillReport;
use crate::stress::{
    churn, compaction, flood, key_sets, large_commands, leases, light_load, reconnect_storm,
    throughput,
};

/// Tests and measures a local Tandem cluster under load, failures, floods and attacks.
#[derive(Debug, Parser)]
#[command(name = "tools/drill")]
struct Arguments {
    /// Path of the `tandem` binary.
    #[arg(long, hide = true)]
    binary: PathBuf,
    /// Working directory of the cluster.
    #[arg(long, hide = true)]
    folder: PathBuf,
    /// Output format: text, or one JSON object on the last line.
    #[arg(short, long, global = true, value_enum, default_value = "text")]
    output: Output,
    #[command(subcommand)]
    drill: Drill,
}

#[derive(Debug, Subcommand)]
enum Drill {
    /// Repeatedly kill a server under load: no acknowledged write is lost and no read is stale.
    /// Measures the time to the first write on the key sets that lost their primary.
    Kill(kill::Options),
    /// Stop a server gracefully under load: no request fails.
    Stop(stop::Options),
    /// Stop all servers at once and restart them: all exit in time, and no acknowledged write is
    /// lost.
    Halt(halt::Options),
    /// Permanently kill one server after another: the rest restore full replication, and no request
    /// fails.
    Shrink(shrink::Options),
    /// Kill each pair of servers in turn: with three replicas nothing is lost, and no request
    /// fails.
    Pairs(pairs::Options),
    /// Add and remove servers under load: no request fails, and data movement is close to the
    /// minimum.
    Grow(grow::Options),
    /// Drain and refill each server under load, and change the number of replicas: no request
    /// fails.
    Elastic(elastic::Options),
    /// Stop the metaserver under load: no request fails, and new clients can connect.
    #[command(alias = "absence")]
    MetaOutage(meta_outage::Options),
    /// Flood the metaserver with view requests and handshakes: no server is suspected.
    Flood(flood::Options),
    /// Restart all servers under many clients with separate connections: all reconnect promptly, no
    /// request fails, and no server is suspected.
    #[command(alias = "crowd")]
    ReconnectStorm(reconnect_storm::Options),
    /// Attack server and metaserver: everything is refused, and memory does not grow.
    Attack(attack::Options),
    /// Run a rolling upgrade from an older binary under load, and finalize it: no request fails.
    Upgrade(upgrade::Options),
    /// Write to a durable cluster at full speed, kill all processes, and restart them: compaction
    /// keeps up, no server is suspected, and nothing is lost.
    #[command(alias = "merges")]
    Compaction(compaction::Options),
    /// Watch all keys while servers are killed and drained: every change is delivered once, and in
    /// order. With --latency, measure how soon the first write after a failover is delivered.
    Watch(watch::Options),
    /// Connect many short-lived clients: each server's memory usage levels off.
    Churn(churn::Options),
    /// Kill a server of idle clusters with up to 4,096 key sets: no other server is suspected.
    /// Measures idle CPU time and the time to full replication.
    KeySets(key_sets::Options),
    /// Renew, revoke and expire 10,000 leases with 10 keys each, and one lease with 100,000 keys: a
    /// renewal is one write, and wakes no watcher.
    Leases(leases::Options),
    /// Let the load rise tenfold and fall again: the number of servers follows it without
    /// oscillation, and no request fails.
    #[command(alias = "tide")]
    Autoscale(autoscale::Options),
    /// Kill servers during primary-only writes, and check the status of each write.
    #[command(alias = "early")]
    PrimaryOnly(primary_only::Options),
    /// Let many keys expire at the same time: other requests keep a p99 under 50 ms. Measures
    /// memory and disk space per key, and how late a single key expires.
    Ttl(ttl::Options),
    /// Load durable clusters with data sets of several sizes: values and counts are exact. Measures
    /// import, random reads, restart, drain, failover and memory.
    LargeData(large_data::Options),
    /// Run Redis commands with up to 300,000 elements: no server is suspected, and GETs of another
    /// key in the same key set stay under 50 ms.
    LargeCommands(large_commands::Options),
    /// Measure the CPU usage of a cluster without load, with one request per second, and with one
    /// idle watch.
    LightLoad(light_load::Options),
    /// Measure read and write throughput.
    Load(throughput::Options),
}

impl Drill {
    /// The drill's name in the output and in its directory.
    fn name(&self) -> &'static str {
        match self {
            Drill::Kill(_) => "kill",
            Drill::Stop(_) => "stop",
            Drill::Halt(_) => "halt",
            Drill::Shrink(_) => "shrink",
            Drill::Pairs(_) => "pairs",
            Drill::Grow(_) => "grow",
            Drill::Elastic(_) => "elastic",
            Drill::Upgrade(_) => "upgrade",
            Drill::MetaOutage(_) => as_invoked("meta-outage", "absence"),
            Drill::Flood(_) => "flood",
            Drill::ReconnectStorm(_) => as_invoked("reconnect-storm", "crowd"),
            Drill::Attack(_) => "attack",
            Drill::Compaction(_) => as_invoked("compaction", "merges"),
            Drill::Watch(_) => "watch",
            Drill::Churn(_) => "churn",
            Drill::KeySets(_) => "key-sets",
            Drill::Leases(_) => "leases",
            Drill::Autoscale(_) => as_invoked("autoscale", "tide"),
            Drill::PrimaryOnly(_) => as_invoked("primary-only", "early"),
            Drill::Ttl(_) => "ttl",
            Drill::LargeData(_) => "large-data",
            Drill::LargeCommands(_) => "large-commands",
            Drill::LightLoad(_) => "light-load",
            Drill::Load(_) => "load",
        }
    }

    /// The directory for the cluster's files, if the drill overrides the default.
    fn folder(&self) -> Option<PathBuf> {
        match self {
            Drill::Compaction(options) => options.on.clone(),
            Drill::Kill(_)
            | Drill::Stop(_)
            | Drill::Halt(_)
            | Drill::Shrink(_)
            | Drill::Pairs(_)
            | Drill::Grow(_)
            | Drill::Elastic(_)
            | Drill::Upgrade(_)
            | Drill::MetaOutage(_)
            | Drill::Flood(_)
            | Drill::ReconnectStorm(_)
            | Drill::Attack(_)
            | Drill::Watch(_)
            | Drill::Churn(_)
            | Drill::KeySets(_)
            | Drill::Leases(_)
            | Drill::Autoscale(_)
            | Drill::PrimaryOnly(_)
            | Drill::Ttl(_)
            | Drill::LargeData(_)
            | Drill::LargeCommands(_)
            | Drill::LightLoad(_)
            | Drill::Load(_) => None,
        }
    }

    /// The directories of the drill's clusters.
    fn clusters(&self, paths: &ClusterPaths) -> Vec<ClusterPaths> {
        if let Drill::LargeData(options) = self {
            options.clusters(paths)
        } else {
            vec![paths.clone()]
        }
    }

    /// Time limit of the drill.
    fn time_max(&self) -> Duration {
        const MINUTE: Duration = Duration::from_secs(60);
        match self {
            Drill::Kill(options) => MINUTE + options.time_max(),
            Drill::Watch(options) => MINUTE + options.time_max(),
            Drill::Stop(options) => MINUTE + options.time_max(),
            Drill::Halt(options) => MINUTE + options.time_max(),
            Drill::Shrink(options) => MINUTE + options.time_max(),
            Drill::Pairs(options) => MINUTE + options.time_max(),
            Drill::Grow(options) => MINUTE + options.time_max(),
            Drill::Elastic(options) => MINUTE + options.time_max(),
            Drill::Upgrade(options) => MINUTE * 2 + options.time_max(),
            Drill::MetaOutage(options) => MINUTE * 4 + options.length(),
            Drill::Flood(options) => MINUTE * 2 + options.length(),
            Drill::ReconnectStorm(options) => MINUTE * 2 + options.time_max(),
            Drill::Attack(options) => MINUTE + options.time_max(),
            Drill::Compaction(options) => MINUTE * 5 + options.length(),
            Drill::Churn(options) => MINUTE + options.time_max(),
            Drill::KeySets(options) => MINUTE + options.time_max(),
            Drill::Leases(options) => MINUTE + options.time_max(),
            Drill::Autoscale(options) => MINUTE + options.time_max(),
            Drill::PrimaryOnly(options) => MINUTE + options.time_max(),
            Drill::Ttl(options) => MINUTE + options.time_max(),
            Drill::LargeData(options) => MINUTE + options.time_max(),
            Drill::LargeCommands(_) => large_commands::Options::TIME_MAX,
            Drill::LightLoad(options) => MINUTE + options.time_max(),
            Drill::Load(options) => MINUTE * 2 + options.length() * 2,
        }
    }

    fn run(&self, paths: &ClusterPaths) -> Result<DrillReport> {
        match self {
            Drill::Kill(options) => kill::run(paths, options),
            Drill::Stop(options) => stop::run(paths, options),
            Drill::Halt(options) => halt::run(paths, options),
            Drill::Shrink(options) => shrink::run(paths, options),
            Drill::Pairs(options) => pairs::run(paths, options),
            Drill::Grow(options) => grow::run(paths, options),
            Drill::Elastic(options) => elastic::run(paths, options),
            Drill::Upgrade(options) => upgrade::run(paths, options),
            Drill::MetaOutage(options) => meta_outage::run(paths, options),
            Drill::Flood(options) => flood::run(paths, options),
            Drill::ReconnectStorm(options) => reconnect_storm::run(paths, options),
            Drill::Attack(options) => attack::run(paths, options),
            Drill::Compaction(options) => compaction::run(paths, options),
            Drill::Watch(options) => watch::run(paths, options),
            Drill::Churn(options) => churn::run(paths, options),
            Drill::KeySets(options) => key_sets::run(paths, options),
            Drill::Leases(options) => leases::run(paths, options),
            Drill::Autoscale(options) => autoscale::run(paths, options),
            Drill::PrimaryOnly(options) => primary_only::run(paths, options),
            Drill::Ttl(options) => ttl::run(paths, options),
            Drill::LargeData(options) => large_data::run(paths, options),
            Drill::LargeCommands(options) => large_commands::run(paths, options),
            Drill::LightLoad(options) => light_load::run(paths, options),
            Drill::Load(options) => throughput::run(paths, options),
        }
    }
}

/// Returns `alias` if the drill was invoked by it, because existing scripts match the name in the
/// output. Clap reports only the canonical `name`.
fn as_invoked(name: &'static str, alias: &'static str) -> &'static str {
    if std::env::args_os().any(|it| it == alias) { alias } else { name }
}

fn main() -> ExitCode {
    let Arguments { binary, folder, output, drill } = Arguments::parse();
    let name = drill.name();
    let folder = drill.folder().unwrap_or(folder);
    let paths = ClusterPaths { binary, folder: folder.join(name) };
    let (clusters, time_max) = (drill.clusters(&paths), drill.time_max());
    let held = clusters.clone();
    // A cluster that cannot be stopped must not keep the others running.
    let clear =
        move || held.iter().map(ClusterPaths::clear).collect::<Vec<_>>().into_iter().collect();
    let ended = supervise(time_max, clear, move || drill.run(&paths));
    match ended {
        Ok(report) => {
            report.print(name, output == Output::Json);
            if report.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            eprintln!("The drill '{name}' failed: {error:#}");
            for cluster in &clusters {
                eprintln!("logs: {}/logs and {0}/state/*", cluster.folder.display());
            }
            if output == Output::Json {
                println!("{}", DrillReport::failed(name, &error));
            }
            ExitCode::FAILURE
        }
    }
}
