//! `--role meta rebuild`: rebuilds the metaserver's lost state from the servers' reports. If that
//! is not safe, it writes nothing and reports the gaps.

mod collector;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use indicatif::{ProgressBar, ProgressStyle};
use tandem_config::ClusterConfig;
use tandem_metaserver::rebuild::{RebuildBlocker, RebuildRound, RebuildSettings, RebuiltState};
use tandem_net::{EndpointOptions, QuicEndpoint};
use tandem_os::clock;
use tandem_protocol::records::MetaRecord;
use tandem_protocol::types::ServerId;
use tokio::task::{LocalSet, spawn_local};

use crate::meta::rebuild::collector::RebuildReportCollector;
use crate::meta::state::MetaState;
use crate::process::{ServerLaunchSpec, ServerSpawner};
use crate::{Exit, print_stderr};

/// The default time that servers have to respond.
pub const WAIT: Duration = Duration::from_secs(30);

/// All running servers connect within this time. The remaining servers with `spawn = true` are then
/// started.
const START_AFTER: Duration = Duration::from_secs(2);

/// Collects the servers' reports for at most `wait`, and writes the metaserver's state if that is
/// safe. The servers in `without` may be missing. `report` prints the outcome.
///
/// # Errors
/// The rebuild cannot start, or the state cannot be written. The message includes a remedy.
pub fn run(
    config: &ClusterConfig,
    wait: Duration,
    without: &[ServerId],
    report: impl FnOnce(&Result<RebuiltState, Vec<RebuildBlocker>>) -> Result<Exit>,
) -> Result<Exit> {
    if let Some(unknown) = without.iter().find(|&&it| config.server(it).is_none()) {
        // A mistyped ID would otherwise be ignored silently.
        tracing::warn!(server = unknown.0, "server is not listed in cluster.toml");
    }
    let credentials = super::credentials(config)?;
    let MetaState { state, store: mut journal, records, term } = MetaState::open(config)?;
    if !is_empty(&records) {
        print_stderr(format_args!("tandem: {}", not_empty(config)));
        return Ok(Exit::Refused);
    }
    let small = |number: usize| u16::try_from(number).unwrap_or(u16::MAX);
    let rebuild = RebuildRound::new(RebuildSettings {
        servers: config.servers().iter().map(|it| it.id).collect(),
        key_sets: config.key_sets(),
        copies: small(config.replicas()),
        min_write_copies: small(config.min_write_copies()),
        without: without.to_vec(),
        unix_ms: clock::wall_ahead_ms() + clock::now().0 / 1_000_000,
    });
    let options =
        EndpointOptions { reset_seed: Some(state.reset_seed()?), ..EndpointOptions::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        let bind = |address| QuicEndpoint::bind(address, credentials.clone(), options.clone());
        let endpoint = Rc::new(bind(config.meta().listen)?);
        // Holding this port keeps a metaserver from running concurrently. Clients fall back to
        // asking the servers.
        let clients = bind(config.meta().client_listen)?;
        let collector = RebuildReportCollector::new(rebuild);
        let (listener, acceptor) = (endpoint.clone(), Rc::new(collector.clone()));
        spawn_local(async move { listener.serve(acceptor).await });
        spawn_local(start_silent(config.clone(), collector.clone()));
        let mut progress = RebuildProgress::new();
        let outcome = collector.collect(wait, |reports| progress.show(reports)).await;
        progress.end();
        if let Ok(rebuilt) = &outcome {
            collector.voters().map(|seen| state.store_voters(seen)).transpose()?;
            journal
                .commit(&rebuilt.records)
                .context("cannot write the rebuilt state; nothing was rebuilt")?;
        }
        let exit = report(&outcome)?;
        clients.shutdown().await;
        endpoint.shutdown().await;
        term.inspect(|it| it.resign());
        Ok(exit)
    })
}

/// Starts the servers with `spawn = true` that have not responded. They keep running, and the
/// metaserver adopts them later.
async fn start_silent(config: ClusterConfig, collector: RebuildReportCollector) {
    tokio::time::sleep(START_AFTER).await;
    let silent = collector.silent();
    let mut launches = BTreeMap::new();
    for server in config.servers().iter().filter(|it| it.spawn && silent.contains(&it.id)) {
        match ServerLaunchSpec::server(config.path(), server.id, server.state.clone()) {
            Ok(launch) => drop(launches.insert(server.id, launch)),
            Err(error) => {
                print_stderr(format_args!("tandem: cannot locate the tandem binary: {error}"))
            }
        }
    }
    let started: Vec<ServerId> = launches.keys().copied().collect();
    let mut spawner = ServerSpawner::new(launches);
    for server in started {
        match spawner.start(server) {
            Ok(process) => {
                print_stderr(format_args!(
                    "tandem: started server {} as process {process}",
                    server.0
                ));
            }
            Err(error) => print_stderr(format_args!("tandem: {error}")),
        }
    }
    loop {
        let ended = spawner.exited().await;
        let status = ended.status.map_or("ended".to_owned(), |it| it.to_string());
        print_stderr(format_args!("tandem: server {} exited: {status}", ended.server.0));
    }
}

/// Whether these rows show that no server has ever registered.
fn is_empty(records: &[MetaRecord]) -> bool {
    records.iter().all(|record| match record {
        // A metaserver that started without its state, and rejected every server, leaves this row.
        MetaRecord::Cluster(row) => !row.initialized,
        MetaRecord::LastBackup(_) => true,
        MetaRecord::Settings(_) | MetaRecord::Replication(_) | MetaRecord::Placed(_) => true,
        MetaRecord::Server(_)
        | MetaRecord::Set(_)
        | MetaRecord::Recovery(_)
        | MetaRecord::RecoveryForgotten(_)
        | MetaRecord::Causes(_)
        | MetaRecord::FormatGuard(_)
        | MetaRecord::MovedToMajority
        | MetaRecord::Disk(_)
        | MetaRecord::Loss(_)
        | MetaRecord::Drain(_)
        | MetaRecord::Membership(..) => false,
    })
}

fn not_empty(config: &ClusterConfig) -> String {
    format!(
        "{} already contains metaserver state, which rebuild does not overwrite: start the \
         metaserver with that state. Only if you know that the state is stale, move it elsewhere \
         and never use it again",
        MetaState::location(config)
    )
}

/// Shows which servers have responded: as a progress bar on a terminal, otherwise as lines.
struct RebuildProgress {
    bar: Option<ProgressBar>,
    shown: Option<Vec<ServerId>>,
}

impl RebuildProgress {
    fn new() -> RebuildProgress {
        let bar = io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new(0);
            match ProgressStyle::with_template("{bar:40} {pos}/{len} servers responded; {msg}") {
                Ok(style) => bar.with_style(style),
                Err(_) => bar,
            }
        });
        RebuildProgress { bar, shown: None }
    }

    fn show(&mut self, reports: &RebuildRound) {
        let (silent, expected) = (reports.silent(), reports.expected().len());
        // From the second round on, every server has answered before.
        if self.shown.as_ref() == Some(&silent) || reports.round() > 1 {
            return;
        }
        let waits: Vec<String> = silent.iter().map(|it| it.0.to_string()).collect();
        let message = match waits.as_slice() {
            [] => "retrying".to_owned(),
            waits => format!("waiting for server {}", waits.join(", ")),
        };
        let answered = expected - silent.len();
        match &self.bar {
            Some(bar) => {
                bar.set_length(expected as u64);
                bar.set_position(answered as u64);
                bar.set_message(message);
            }
            None => print_stderr(format_args!(
                "tandem: {answered} of {expected} servers responded; {message}"
            )),
        }
        self.shown = Some(silent);
    }

    fn end(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
