//! A rolling upgrade of a durable cluster under load, from an older binary to the current one.
//!
//! ```text
//!   finalize --> upgrade --> roll back --> upgrade
//! ```
//!
//! Each rolling restart takes the servers first and the metaserver last. Only a cluster of an
//! earlier format is finalized. Without an older binary, there is one rolling restart.

mod cli;
mod cross_shard;
mod holders;
mod refusals;
mod stored;
mod transactional_load;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use tandem_client::Session;
use tandem_local::stats::ms;
use tandem_local::testbed::HEALTH_TIMEOUT;
use tandem_local::{ADMIN, CLIENT, Load, RestartResult, Role, Testbed, bar, restart};
use tandem_os::clock;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::time::Span;

use self::cli::{Cli, has_command};
use self::holders::Holder;
use self::stored::StoredKeys;
use self::transactional_load::{TransactionalLoad, Writer};
use crate::harness::fixture::{Scale, finish_load, median_and_worst};
use crate::harness::{BenchContext, Report};

/// Writes that have to be acknowledged after the last restart.
const PROGRESS: u64 = 50;

/// The most rolling restarts in one run.
const ROLLING_RESTARTS_MAX: u32 = 3;

/// Run a rolling upgrade from an older binary under load: no request fails.
#[derive(Args, Debug)]
pub struct Options {
    /// The older `tandem` binary that the cluster starts with [default: the current binary].
    #[arg(long, value_name = "PATH")]
    from: Option<PathBuf>,
    /// The format version at which the older binary creates the cluster.
    #[arg(long, requires = "from", value_parser = clap::value_parser!(u8).range(1..=3))]
    initial_format: Option<u8>,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..))]
    servers: u16,
    #[command(flatten)]
    scale: Scale,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        HEALTH_TIMEOUT * 3 * (ROLLING_RESTARTS_MAX * (u32::from(self.servers) + 1) + 4)
    }
}

/// # Errors
/// A guarantee was violated, or the cluster does not regain full redundancy.
pub fn run(bench: &BenchContext, options: &Options) -> Result<Report> {
    let find = |it: &Path| it.canonicalize().with_context(|| format!("finding {}", it.display()));
    let (old, new) =
        (find(options.from.as_ref().unwrap_or(&bench.paths.binary))?, find(&bench.paths.binary)?);
    ensure!(
        has_command(&old, &["admin", "restart"])?,
        "{} is older than version 0.2.0, from which a rolling upgrade starts",
        old.display()
    );
    let format = options.initial_format.unwrap_or(FormatVersion::LATEST.number());
    let mut plan = options.scale.plan(options.servers);
    plan.settings.extend(options.initial_format.map(|it| format!("initial_format = {it}")));
    let mut testbed = bench.at(&old, &bench.paths.folder).start(&plan)?;
    let stored = StoredKeys::store(&testbed.client.session())?;
    let is_outdated = format < FormatVersion::LATEST.number();
    if is_outdated {
        refusals::check(&mut testbed, &old, &new)?;
    }

    let mut report = Report::default();
    // These figures stay 0 if the cluster starts at the latest format.
    if !is_outdated {
        report.metric("finalize_ms", 0.0);
        report.metric("finalize_longest_wait_ms", 0.0);
    }
    let mut drill = UpgradeDrill::start(testbed, options)?;
    drill.add_clients("old-commands", &old, Writer::Commands)?;
    if is_outdated {
        drill.finalize(&new, &mut report)?;
    }
    drill.add_clients("new-commands", &new, Writer::Commands)?;
    drill.add_clients("new-library", &new, Writer::Library)?;
    let cross_shard = cross_shard::start(drill.testbed.connect()?.session());
    drill.rolling_restart("upgrade", &new)?;
    if old != new {
        drill.rolling_restart("rollback", &old)?;
        drill.rolling_restart("upgrade", &new)?;
    }
    report.metric("cross_shard_transactions", cross_shard.finish()?);

    let testbed = drill.finish(&mut report)?;
    stored.verify(&testbed.client.session())?;
    let older = options.from.as_ref().map(|it| it.display().to_string());
    report.metric("from", older.unwrap_or_else(|| "the current program".to_owned()));
    report.metric("keys_kept", stored::KEYS);
    report.metric("ttls_kept", stored::KEYS / stored::TTL_EVERY);
    Ok(report)
}

fn cli(testbed: &Testbed, binary: &Path, identity: &'static str) -> Cli {
    Cli { binary: binary.into(), config: testbed.cluster.config().path().into(), identity }
}

/// The cluster, and the clients that use it throughout.
struct UpgradeDrill {
    load: Load,
    workloads: Vec<TransactionalLoad>,
    holders: Vec<Holder>,
    /// Checks on the holders.
    session: Session,
    restarts: Vec<RestartResult>,
    testbed: Testbed,
}

impl UpgradeDrill {
    fn start(testbed: Testbed, options: &Options) -> Result<UpgradeDrill> {
        let load = testbed.load(usize::from(options.scale.clients))?;
        let (workloads, holders, restarts) = Default::default();
        let session = testbed.client.session();
        Ok(UpgradeDrill { load, workloads, holders, session, restarts, testbed })
    }

    /// Starts a lock holder and a workload of transactions, which run until the drill ends.
    fn add_clients(&mut self, name: &'static str, binary: &Path, writer: Writer) -> Result<()> {
        let (cli, client) = (cli(&self.testbed, binary, CLIENT), self.testbed.connect()?);
        self.holders.push(match writer {
            Writer::Commands => Holder::with_commands(name, cli.clone())?,
            Writer::Library => Holder::with_library(name, &client.session())?,
        });
        self.workloads.push(TransactionalLoad::start(name, cli, writer, &client)?);
        self.check_clients()
    }

    fn check_clients(&mut self) -> Result<()> {
        self.workloads.iter_mut().try_for_each(TransactionalLoad::wait_for_round)?;
        self.holders.iter_mut().try_for_each(|it| it.check(&self.session))?;
        self.load.check()
    }

    fn rolling_restart(&mut self, phase: &'static str, binary: &Path) -> Result<()> {
        self.testbed.cluster.set_binary(binary);
        let config = self.testbed.cluster.config();
        let servers = config.servers().iter().map(|it| Role::Server(it.id));
        let standbys = (2..).take(config.standbys().len()).map(Role::Standby);
        let roles: Vec<Role> = servers.chain(standbys).chain([Role::Meta]).collect();
        let bar = bar(phase, roles.len() as u64)?;
        for role in roles {
            bar.suspend(|| self.restart(phase, role))?;
            bar.inc(1);
        }
        bar.finish_and_clear();
        // The workloads' commands may exit at any moment.
        let processes = self.testbed.cluster.processes()?;
        for process in processes.iter().filter(|it| it.role != Role::Client) {
            let runs = std::fs::read_link(format!("/proc/{}/exe", process.pid))?;
            ensure!(runs == binary, "{:?} runs {}", process.role, runs.display());
        }
        Ok(())
    }

    fn restart(&mut self, phase: &str, role: Role) -> Result<()> {
        let name = match role {
            Role::Server(id) => format!("server {}", id.0),
            Role::Standby(id) => format!("standby {id}"),
            Role::Meta | Role::Client => "metaserver".to_owned(),
        };
        let done = restart(&mut self.testbed, &self.load, role)?;
        println!(
            "  {phase:<8}  {name:<10} stopped in {:>7.1} ms, healthy after {:>7.1} ms; longest \
             wait {:>6.1} ms; {} requests failed",
            ms(done.stopped),
            ms(done.recovery_time),
            ms(done.slowest.latency),
            self.load.tally().failed()
        );
        self.restarts.push(done);
        self.check_clients().with_context(|| format!("after the {phase} of {name}"))
    }

    /// Finalizes the format, and waits until the holders have outlived their TTL after that.
    fn finalize(&mut self, new: &Path, report: &mut Report) -> Result<()> {
        holders::put_canary(&self.session, "canary-of-earlier-format")?;
        let _ = self.load.take_slowest();
        let begun = clock::now();
        let reply = cli(&self.testbed, new, ADMIN).finalize_format()?;
        let is_latest = reply["format"] == FormatVersion::LATEST.number();
        ensure!(is_latest && reply["changed"] == true, "finalize-format: {reply}");
        report.metric("finalize_ms", ms(clock::now().since(begun)));
        self.testbed.until_progress(&self.load, PROGRESS)?;
        report.metric("finalize_longest_wait_ms", ms(self.load.take_slowest().latency));
        holders::put_canary(&self.session, "canary-of-latest-format")?;
        holders::until_expired(&self.session, "canary-of-earlier-format")?;
        holders::until_expired(&self.session, "canary-of-latest-format")?;
        self.check_clients().context("after the finalization")
    }

    /// Stops all clients, and returns the cluster.
    fn finish(self, report: &mut Report) -> Result<Testbed> {
        let UpgradeDrill { load, workloads, holders, session, restarts, testbed } = self;
        testbed.until_progress(&load, PROGRESS)?;
        let transactions: Result<u64> = workloads.into_iter().map(TransactionalLoad::finish).sum();
        report.metric("transactions_watched", transactions?);
        report.metric("locks_kept", holders.len());
        report.metric("leases_kept", holders.len());
        holders.into_iter().try_for_each(|it| it.finish(&session))?;
        *report = std::mem::take(report).with(finish_load(load, &testbed)?);
        let worst = |of: fn(&RestartResult) -> Span| median_and_worst(&restarts, of).1;
        report.metric("processes_restarted", restarts.len());
        report.metric("longest_wait_ms", worst(|it| it.slowest.latency));
        report.metric("longest_stop_ms", worst(|it| it.stopped));
        report.metric("longest_until_whole_ms", worst(|it| it.recovery_time));
        Ok(testbed)
    }
}
