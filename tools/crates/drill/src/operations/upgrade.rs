//! A rolling upgrade of a durable cluster under load, from an older binary to the current one:
//! servers first, the metaserver last.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use tandem_client::{Operation, block_on};
use tandem_local::stats::{MedianMax, ms};
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ClusterPaths, Load, RestartResult, Role, Testbed, bar, restart};
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

use crate::fixture::Scale;
use crate::operations::transactional_load::{self, Cli, TransactionalLoad, Writer};
use crate::report::DrillReport;

/// Writes that have to be acknowledged after the last restart.
const PROGRESS: u64 = 50;

/// Keys that are stored before the first restart, and the length of their values.
const KEYS: u32 = 10_000;
const VALUE_BYTES: usize = 1_000;

#[derive(Args, Debug)]
pub struct Options {
    /// The older `tandem` binary that the cluster starts with [default: the current binary].
    #[arg(long, value_name = "PATH")]
    from: Option<PathBuf>,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..))]
    servers: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * 3 * u32::from(self.servers + 1)
    }
}

/// # Errors
/// A guarantee was violated, or the cluster does not regain full redundancy.
pub fn run(paths: &ClusterPaths, options: &Options) -> Result<DrillReport> {
    let plan = options.scale.plan(options.servers);
    let from = options.from.clone().unwrap_or_else(|| paths.binary.clone());
    let from = from.canonicalize().with_context(|| format!("finding {}", from.display()))?;
    let old = ClusterPaths { binary: from.clone(), folder: paths.folder.clone() };
    let mut testbed = Testbed::start(&old, &plan)?;
    testbed.cluster.set_binary(&paths.binary);
    fill(&testbed)?;
    let load = testbed.load(usize::from(options.scale.clients))?;
    let mut workloads = start_workloads(&testbed, &from, &paths.binary)?;
    workloads.iter_mut().try_for_each(TransactionalLoad::wait_for_round)?;
    let bar = bar("upgrade", u64::from(options.servers) + 1)?;
    let roles = (1..=options.servers).map(|id| Role::Server(ServerId(id))).chain([Role::Meta]);
    let mut restarts = Vec::new();
    for role in roles {
        let name = match role {
            Role::Server(id) => format!("server {}", id.0),
            Role::Meta | Role::Standby(_) | Role::Client => "metaserver".to_owned(),
        };
        let done = restart(&mut testbed, &load, role)?;
        bar.suspend(|| {
            println!(
                "  {name:<10} stopped in {:>7.1} ms, healthy after {:>7.1} ms; longest wait \
                 {:>6.1} ms; {} requests failed",
                ms(done.stopped),
                ms(done.recovery_time),
                ms(done.slowest.latency),
                load.tally().failed()
            );
        });
        workloads.iter_mut().try_for_each(TransactionalLoad::wait_for_round)?;
        restarts.push(done);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let transactions: Result<u64> = workloads.into_iter().map(TransactionalLoad::finish).sum();
    let mut report = conclude(paths, options, &testbed, load, &restarts)?;
    report.metric("transactions_watched", transactions?);
    Ok(report)
}

/// Starts transactions and watches through clients of both versions. They run against the old
/// servers, against every mix of versions, and against the new servers.
fn start_workloads(testbed: &Testbed, old: &Path, new: &Path) -> Result<Vec<TransactionalLoad>> {
    if !transactional_load::is_supported_by(old)? {
        println!("  {} has no transactions or watches, so none are run", old.display());
        return Ok(Vec::new());
    }
    let start = |name, binary: &Path, writer| {
        let cli = Cli { binary: binary.into(), config: testbed.cluster.config().path().into() };
        TransactionalLoad::start(name, cli, writer, &testbed.connect()?)
    };
    Ok(vec![
        start("old-commands", old, Writer::Commands)?,
        start("new-commands", new, Writer::Commands)?,
        start("new-library", new, Writer::Library)?,
    ])
}

/// Stores data that every restart has to keep.
fn fill(testbed: &Testbed) -> Result<()> {
    let session = testbed.client.session();
    for part in 0..KEYS / 500 {
        let put = |number: u32| Operation::Put {
            key: format!("kept-{number}").into(),
            value: value(number).into(),
        };
        let stored = block_on(session.batch((part * 500..(part + 1) * 500).map(put).collect()));
        stored.into_iter().collect::<Result<Vec<_>, _>>().context("storing data")?;
    }
    Ok(())
}

fn value(number: u32) -> Vec<u8> {
    number.to_le_bytes().repeat(VALUE_BYTES / 4)
}

fn conclude(
    paths: &ClusterPaths,
    options: &Options,
    testbed: &Testbed,
    load: Load,
    restarts: &[RestartResult],
) -> Result<DrillReport> {
    testbed.until_progress(&load, PROGRESS)?;
    let mut report = DrillReport::default();
    let binary = paths.binary.canonicalize()?;
    for process in testbed.cluster.processes()? {
        let runs = std::fs::read_link(format!("/proc/{}/exe", process.pid))?;
        let message = format!("{:?} runs {}", process.role, runs.display());
        report.check(runs == binary, message);
    }
    report.finish_load(load, &testbed.client)?;
    let session = testbed.client.session();
    for number in 0..KEYS {
        let read = block_on(session.get(format!("kept-{number}")))?;
        let found = read.item.map(|it| it.value.to_vec());
        ensure!(found == Some(value(number)), "key kept-{number} is not what was stored");
    }
    let worst = |of: fn(&RestartResult) -> Span| ms(MedianMax::of(restarts.iter().map(of)).worst);
    let older = options.from.as_ref().map(|it| it.display().to_string());
    report.metric("from", older.unwrap_or_else(|| "the current program".to_owned()));
    report.metric("processes_restarted", restarts.len());
    report.metric("longest_wait_ms", worst(|it| it.slowest.latency));
    report.metric("longest_stop_ms", worst(|it| it.stopped));
    report.metric("longest_until_whole_ms", worst(|it| it.recovery_time));
    report.metric("keys_kept", KEYS);
    Ok(report)
}
