//! Measures how the durable engine scales with the size of its data.
//!
//! ```text
//!   import -> reads -> count -> restart -> drain -> failover
//! ```
//!
//! Each size has its own cluster. All clusters run throughout, so that the rounds of reads can
//! alternate between them, but only one is busy at a time.

pub mod backlog;
mod cluster;
mod data_set;
pub mod key_set;
mod peak_memory;
mod reads;
mod recovery;
mod table;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};

use self::cluster::LoadedCluster;
use self::data_set::{DataSet, KEYS_MAX};
use crate::harness::{BenchContext, Report};

/// Load durable clusters with data sets of several sizes: values and counts are exact. Measures
/// import, random reads, restart, drain, failover and memory.
#[derive(Args, Debug)]
pub struct Options {
    /// The sizes of the data sets. A key has 16 bytes. With the default values, a million keys need
    /// about 250 MB of disk space, and more during compactions.
    #[arg(long, default_value = "1000000,10000000", value_delimiter = ',',
        value_parser = clap::value_parser!(u64).range(1_000..=KEYS_MAX))]
    keys: Vec<u64>,
    /// The length of each value.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    value_bytes: u32,
    /// The `memory_budget` of each server, such as 256MiB. The drill fails if a server exceeds it
    /// [default: the server's own default]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    memory_budget: Option<u64>,
    /// Run only these steps. The import always runs [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "STEPS")]
    only: Vec<Step>,
    /// Import the keys in a scattered order instead of in ascending order.
    #[arg(long)]
    shuffle: bool,
    /// Rounds of random reads for each size.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// Duration of a round.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    seconds: u16,
    /// Duration of the reads that fill the caches before the first round.
    #[arg(long, value_name = "SECONDS", default_value_t = 30,
        value_parser = clap::value_parser!(u16).range(1..))]
    warm_up: u16,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
enum Step {
    /// `tandem import` from a pipe, with its default options.
    Import,
    /// Uniformly random gets: 50 sessions of one client, with 16 in flight each.
    Reads,
    /// `tandem count` without a prefix.
    Count,
    /// Stop all processes, and start them again.
    Restart,
    /// `tandem admin drain` of one of the three servers.
    Drain,
    /// Kill a server permanently.
    Failover,
}

fn size(text: &str) -> Result<u64, &'static str> {
    tandem_config::bytes_of(text).filter(|it| *it > 0).ok_or("expected a size such as 256MiB")
}

impl Options {
    pub fn time_max(&self) -> Duration {
        let round = Duration::from_secs(self.seconds.into()) + reads::WARM_UP;
        let reads = Duration::from_secs(self.warm_up.into()) + round * self.rounds.into();
        let of_size = |&keys: &u64| step_timeout(keys) * 8 + reads * 2;
        self.keys.iter().map(of_size).sum()
    }

    fn includes(&self, step: Step) -> bool {
        self.only.is_empty() || self.only.contains(&step)
    }
}

/// The time limit of one step. It allows for 2,000 keys per second.
fn step_timeout(keys: u64) -> Duration {
    Duration::from_secs(120 + keys / 2_000)
}

/// # Errors
/// A request failed, a value or the count is wrong, a step did not complete, or a server exceeded
/// its memory budget.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    ensure!(options.keys.is_sorted_by(|a, b| a < b), "--keys must be in ascending order");
    let mut clusters = Vec::new();
    for &keys in &options.keys {
        let bench = bench.at(&bench.paths.binary, &bench.paths.folder.join(format!("{keys}-keys")));
        let data = DataSet::new(keys, options.value_bytes as usize);
        let mut cluster = LoadedCluster::start(&bench, data, options.memory_budget)?;
        cluster.import(options.shuffle).with_context(|| format!("importing {keys} keys"))?;
        cluster.until_quiet()?;
        cluster.check_sample()?;
        cluster.record_memory("import")?;
        clusters.push(cluster);
    }
    if options.includes(Step::Reads) {
        reads::measure(&mut clusters, options)?;
        clusters.iter_mut().try_for_each(|it| it.record_memory("reads"))?;
    }
    let (mut columns, mut peak) = (Vec::new(), 0);
    for mut cluster in clusters {
        let keys = cluster.data.keys;
        run_steps(&mut cluster, options).with_context(|| format!("with {keys} keys"))?;
        peak = cluster.peak.max(peak);
        columns.push(cluster.finish(options.memory_budget)?);
    }
    println!("\n{}", table::markdown(&columns));
    if let Some(budget) = options.memory_budget {
        ensure!(peak <= budget, "a server used {} MiB, which exceeds its budget", peak >> 20);
    }
    let mut report = Report::default();
    for column in &columns {
        report.metric(&format!("{}_keys", column.keys), table::json(column, &columns[0]));
    }
    Ok(report)
}

/// The steps after the reads. The data is checked after each step that moves or reloads it.
fn run_steps(cluster: &mut LoadedCluster, options: &Options) -> Result<()> {
    let check = |cluster: &mut LoadedCluster, step| {
        cluster.check_sample()?;
        if options.includes(Step::Count) {
            cluster.count()?;
        }
        cluster.record_memory(step)
    };
    if options.includes(Step::Count) {
        let took = cluster.count()?;
        cluster.record("count_ms", "`count` (ms)", tandem_local::stats::ms(took));
        cluster.record_memory("count")?;
    }
    if options.includes(Step::Restart) {
        recovery::restart(cluster)
            .and_then(|()| check(cluster, "restart"))
            .context("the restart")?;
    }
    if options.includes(Step::Drain) {
        recovery::drain(cluster).and_then(|()| check(cluster, "drain")).context("the drain")?;
        if options.includes(Step::Failover) {
            recovery::undrain(cluster)
                .and_then(|()| check(cluster, "undrain"))
                .context("the undrain")?;
        }
    }
    if options.includes(Step::Failover) {
        recovery::fail_over(cluster)
            .and_then(|()| check(cluster, "failover"))
            .context("the failover")?;
    }
    Ok(())
}
