//! Clusters with few and with many key sets: what rest costs, and how long a recovery takes.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use serde_json::json;
use tandem_local::figures::{hundredth, median, ms};
use tandem_local::stage::{WHOLE, member};
use tandem_local::{Place, Plan, Role, Stage};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::report::Report;

/// How long a cluster rests before it is measured, beyond `idle_after`, and how long it is
/// measured.
const SETTLE: Duration = Duration::from_secs(2);
const REST: Duration = Duration::from_secs(4);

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
        WHOLE * 3 * (self.servers.len() * self.key_sets.len()) as u32
    }
}

/// Runs the drill.
///
/// # Errors
/// A cluster does not come up, or does not recover.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    let mut report = Report::default();
    for &servers in &options.servers {
        for &key_sets in &options.key_sets {
            let mut stage = Stage::start(place, &Plan { servers, key_sets, ..Plan::in_memory() })?;
            let (metaserver, server) = at_rest(&stage)?;
            let victim = stage.until_whole()?.servers.swap_remove(0);
            let killed = clock::now();
            stage.kill(&victim)?;
            let recovery = stage.until_recovered(member(&victim))?;
            let whole = ms(clock::now().since(killed));
            let recoveries = stage.until_whole()?.recoveries;
            let mistaken = recoveries.iter().filter(|it| it.failed.server != victim.id).count();
            let name = format!("{servers}_servers_{key_sets}_key_sets");
            let figures = json!({
                "idle_metaserver_percent": metaserver,
                "idle_server_percent": server,
                "copies_held": recovery.primary_of.len() + recovery.secondary_of.len(),
                "copies_back_ms": recovery.took_ms[2],
                "roles_back_ms": whole,
                "false_failovers": mistaken,
            });
            report.figure(&name, figures);
            report.demand(mistaken == 0, format!("{name}: {mistaken} false failovers"));
            stage.cluster.stop()?;
        }
    }
    Ok(report)
}

/// Percent of a core that the metaserver takes, and the median of the servers.
fn at_rest(stage: &Stage) -> Result<(f64, f64)> {
    std::thread::sleep(SETTLE + Duration::from(stage.cluster.config().idle_after()));
    let processes = stage.cluster.processes()?;
    let times = || processes.iter().map(|it| processor_time(it.pid)).collect::<Result<Vec<_>>>();
    let (before, begun) = (times()?, clock::now());
    std::thread::sleep(REST);
    let (after, span) = (times()?, clock::now().since(begun));
    let percent = |of_servers: bool| {
        let all = processes.iter().zip(before.iter().zip(&after));
        let chosen = all.filter(|(it, _)| matches!(it.role, Role::Server(_)) == of_servers);
        let spent = chosen.map(|(_, (before, after))| after.0.saturating_sub(before.0) as f64);
        hundredth(100.0 * median(spent.collect()) / span.0 as f64)
    };
    Ok((percent(false), percent(true)))
}

/// The time that the threads of a process have run.
fn processor_time(pid: i32) -> Result<Span> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).context("listing threads")?;
    let mut sum = 0;
    for thread in threads {
        let text = std::fs::read_to_string(thread?.path().join("schedstat"))?;
        sum += text.split(' ').next().unwrap_or_default().parse::<u64>()?;
    }
    Ok(Span(sum))
}
