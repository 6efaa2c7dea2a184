//! Measures idle CPU usage and recovery time for clusters with few and with many key sets.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use serde_json::json;
use tandem_local::stats::{hundredth, median, ms};
use tandem_local::testbed::{HEALTH_TIMEOUT, member};
use tandem_local::{ClusterSpec, Role, Testbed, on_this_thread};
use tandem_os::clock;

use crate::harness::cpu::percent_during;
use crate::harness::{BenchContext, Report, in_memory};

/// The delay before the measurement, in addition to `idle_after`, and the length of the
/// measurement.
const SETTLE: Duration = Duration::from_secs(2);
const MEASUREMENT: Duration = Duration::from_secs(4);

/// Kill a server of idle clusters with up to 4,096 key sets: no other server is suspected.
/// Measures idle CPU time and the time to full replication.
#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value = "3,9", value_delimiter = ',',
        value_parser = clap::value_parser!(u16).range(2..=64))]
    servers: Vec<u16>,
    #[arg(long, default_value = "64,1024,4096", value_delimiter = ',',
        value_parser = clap::value_parser!(u16).range(1..=4096))]
    key_sets: Vec<u16>,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * 3 * (self.servers.len() * self.key_sets.len()) as u32
    }
}

/// # Errors
/// A cluster does not start, or does not recover.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let mut report = Report::default();
    for &servers in &options.servers {
        for &key_sets in &options.key_sets {
            let testbed = bench.start(&ClusterSpec { servers, ..in_memory(key_sets, true) })?;
            let (metaserver, server) = idle_cpu(&testbed)?;
            let victim = testbed.until_healthy()?.servers.swap_remove(0);
            let killed = clock::now();
            testbed.kill(&victim)?;
            let recovery = testbed.until_recovered(member(&victim))?;
            let recovery_time = ms(clock::now().since(killed));
            let recoveries = testbed.until_healthy()?.recoveries;
            let false_failovers =
                recoveries.iter().filter(|it| it.failed.server != victim.id).count();
            let name = format!("{servers}_servers_{key_sets}_key_sets");
            let results = json!({
                "idle_metaserver_percent": metaserver,
                "idle_server_percent": server,
                "copies_held": recovery.primary_of.len() + recovery.secondary_of.len(),
                "copies_back_ms": recovery.took_ms[2],
                "roles_back_ms": recovery_time,
                "false_failovers": false_failovers,
            });
            report.metric(&name, results);
            report
                .check(false_failovers == 0, format!("{name}: {false_failovers} false failovers"));
            bench.stop()?;
        }
    }
    Ok(report)
}

/// The idle CPU usage of the metaserver and of the median server, in percent of a core.
fn idle_cpu(testbed: &Testbed) -> Result<(f64, f64)> {
    std::thread::sleep(SETTLE + Duration::from(testbed.cluster.config().idle_after()));
    let usage = on_this_thread(percent_during(testbed, MEASUREMENT))?;
    let percent = |of_servers: bool| {
        let chosen =
            usage.iter().filter(|(it, _)| matches!(it.role, Role::Server(_)) == of_servers);
        hundredth(median(chosen.map(|it| it.1).collect()))
    };
    Ok((percent(false), percent(true)))
}
