//! `--role meta rebuild`: rebuilds the metaserver's lost state from what the servers know. If that
//! is not safe, it writes nothing and names what is missing.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use indicatif::{ProgressBar, ProgressStyle};
use tandem_config::ClusterConfig;
use tandem_metaserver::rebuild::{Gap, Rebuild, RebuildSettings, Rebuilt};
use tandem_net::{Endpoint, EndpointOptions};
use tandem_os::clock;
use tandem_protocol::records::MetaRecord;
use tandem_protocol::types::ServerId;
use tokio::task::{LocalSet, spawn_local};

use super::hearing::Hearing;
use crate::meta::state::MetaState;
use crate::process::{Launch, Spawner};
use crate::{Exit, say};

/// How long servers have to answer, by default.
pub const WAIT: Duration = Duration::from_secs(30);

/// After this time all running servers have connected. The silent ones that the metaserver starts
/// itself are then started.
const START_AFTER: Duration = Duration::from_secs(2);

/// Collects the servers' reports for at most `wait`, and writes the metaserver's state if that is
/// safe. The servers in `without` may be missing. `report` prints the outcome.
///
/// # Errors
/// The rebuild cannot begin, or the state cannot be written. The message says what to do.
pub fn run(
    config: &ClusterConfig,
    wait: Duration,
    without: &[ServerId],
    report: impl FnOnce(&Result<Rebuilt, Vec<Gap>>) -> Result<Exit>,
) -> Result<Exit> {
    if let Some(unknown) = without.iter().find(|&&it| config.server(it).is_none()) {
        // A mistyped number would have no effect, and look as if it had.
        tracing::warn!(server = unknown.0, "server is not listed in cluster.toml");
    }
    let credentials = super::credentials(config)?;
    let MetaState { state, store: mut journal, records, term } = MetaState::open(config)?;
    if !is_empty(&records) {
        say(format_args!("tandem: {}", not_empty(config)));
        return Ok(Exit::Refused);
    }
    let small = |number: usize| u16::try_from(number).unwrap_or(u16::MAX);
    let rebuild = Rebuild::new(RebuildSettings {
        servers: config.servers().iter().map(|it| it.id).collect(),
        key_sets: config.key_sets(),
        copies: small(config.replicas()),
        min_write_copies: small(config.min_write_copies()),
        without: without.to_vec(),
        calendar_ms: clock::wall_ahead_ms() + clock::now().0 / 1_000_000,
    });
    let options =
        EndpointOptions { reset_seed: Some(state.reset_seed()?), ..EndpointOptions::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        let bind = |address| Endpoint::bind(address, credentials.clone(), options.clone());
        let endpoint = Rc::new(bind(config.meta().listen)?);
        // This port is held so that no metaserver runs at the same time. Clients ask the servers
        // instead.
        let clients = bind(config.meta().client_listen)?;
        let hearing = Hearing::new(rebuild);
        let (listener, acceptor) = (endpoint.clone(), Rc::new(hearing.clone()));
        spawn_local(async move { listener.serve(acceptor).await });
        spawn_local(start_silent(config.clone(), hearing.clone()));
        let mut progress = Progress::new();
        let judged = hearing.judge(wait, |heard| progress.show(heard)).await;
        progress.end();
        if let Ok(rebuilt) = &judged {
            journal
                .commit(&rebuilt.records)
                .context("cannot write the rebuilt state; nothing was rebuilt")?;
        }
        let exit = report(&judged)?;
        clients.shutdown().await;
        endpoint.shutdown().await;
        term.inspect(|it| it.resign());
        Ok(exit)
    })
}

/// Starts the silent servers that the metaserver would start. They keep running, and the metaserver
/// adopts them.
async fn start_silent(config: ClusterConfig, hearing: Hearing) {
    tokio::time::sleep(START_AFTER).await;
    let silent = hearing.silent();
    let mut launches = BTreeMap::new();
    for server in config.servers().iter().filter(|it| it.spawn && silent.contains(&it.id)) {
        match Launch::server(config.path(), server.id, server.state.clone()) {
            Ok(launch) => drop(launches.insert(server.id, launch)),
            Err(error) => say(format_args!("tandem: cannot locate the tandem binary: {error}")),
        }
    }
    let started: Vec<ServerId> = launches.keys().copied().collect();
    let mut spawner = Spawner::new(launches);
    for server in started {
        match spawner.start(server) {
            Ok(process) => {
                say(format_args!("tandem: started server {} as process {process}", server.0));
            }
            Err(error) => say(format_args!("tandem: {error}")),
        }
    }
    loop {
        let ended = spawner.exited().await;
        let status = ended.status.map_or("ended".to_owned(), |it| it.to_string());
        say(format_args!("tandem: server {} exited: {status}", ended.server.0));
    }
}

/// Whether no server was ever registered under these rows.
fn is_empty(records: &[MetaRecord]) -> bool {
    records.iter().all(|record| match record {
        // A metaserver that was started without its state, and refused every server, leaves this
        // row.
        MetaRecord::Cluster(row) => !row.born,
        MetaRecord::LastBackup(_) => true,
        MetaRecord::Settings(_) => true,
        MetaRecord::Server(_)
        | MetaRecord::Set(_)
        | MetaRecord::Recovery(_)
        | MetaRecord::RecoveryForgotten(_)
        | MetaRecord::Causes(_)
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

/// Shows which servers have answered: on a terminal as a bar, elsewhere as lines.
struct Progress {
    bar: Option<ProgressBar>,
    shown: Option<Vec<ServerId>>,
}

impl Progress {
    fn new() -> Progress {
        let bar = io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new(0);
            match ProgressStyle::with_template("{bar:40} {pos}/{len} servers responded; {msg}") {
                Ok(style) => bar.with_style(style),
                Err(_) => bar,
            }
        });
        Progress { bar, shown: None }
    }

    fn show(&mut self, heard: &Rebuild) {
        let (silent, expected) = (heard.silent(), heard.expected().len());
        // From the second round on, every server has answered before.
        if self.shown.as_ref() == Some(&silent) || heard.round() > 1 {
            return;
        }
        let waits: Vec<String> = silent.iter().map(|it| it.0.to_string()).collect();
        let words = match waits.as_slice() {
            [] => "retrying".to_owned(),
            waits => format!("waiting for server {}", waits.join(", ")),
        };
        let answered = expected - silent.len();
        match &self.bar {
            Some(bar) => {
                bar.set_length(expected as u64);
                bar.set_position(answered as u64);
                bar.set_message(words);
            }
            None => {
                say(format_args!("tandem: {answered} of {expected} servers responded; {words}"))
            }
        }
        self.shown = Some(silent);
    }

    fn end(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
