//! `tandem-quickstart`: shows a cluster of real processes that loses a server but no data.
//!
//! After success, failure, a signal or a timeout, it always stops the cluster and checks that no
//! process is left; only `--keep` leaves the cluster running.

mod client;
mod compare;
mod concurrent;
mod demo;
mod files;
mod recovery;
mod redis;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Parser;
use tandem_local::{Cluster, ClusterSpec, on_this_thread};
use tokio::signal::unix::{SignalKind, signal};

/// The time limit of the demonstration, excluding the build.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a Tandem cluster, kills a server, and checks that no data is lost.
#[derive(Debug, Parser)]
#[command(name = "tandem-quickstart")]
struct Arguments {
    /// Path of the `tandem` binary.
    #[arg(long, hide = true)]
    binary: PathBuf,
    /// Working directory of the cluster.
    #[arg(long, hide = true)]
    folder: PathBuf,
    /// Leave the cluster running, and print how to use it.
    #[arg(long, conflicts_with = "stop")]
    keep: bool,
    /// Stop the cluster that --keep left running.
    #[arg(long)]
    stop: bool,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let done = if arguments.stop { stop(&arguments) } else { show(&arguments) };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("\nThe quick start failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn stop(arguments: &Arguments) -> Result<()> {
    let mut cluster = Cluster::open(&arguments.binary, &arguments.folder)
        .context("no cluster is running; start one with tools/quickstart --keep")?;
    let count = cluster.processes()?.len();
    cluster.stop()?;
    println!("Stopped {count} processes.");
    Ok(())
}

fn show(arguments: &Arguments) -> Result<()> {
    let mut cluster = create(&arguments.binary, &arguments.folder)?;
    println!("Running a cluster in {}", cluster.directory().display());
    let result = on_this_thread(until_interrupted(&mut cluster));
    if result.is_ok() && arguments.keep {
        cluster.keep();
        explain(arguments, &cluster);
        return Ok(());
    }
    let stopped = cluster.stop();
    if result.is_err() {
        for log in cluster.logs() {
            eprintln!("logs: {}", log.display());
        }
    }
    result?;
    stopped?;
    println!("All processes have stopped.");
    Ok(())
}

/// Creates the cluster in `folder`. It keeps the certificates of an earlier run, and removes its
/// state.
fn create(binary: &Path, folder: &Path) -> Result<Cluster> {
    let config = folder.join("cluster.toml");
    if config.exists() && !Cluster::open(binary, folder)?.processes()?.is_empty() {
        bail!("a cluster is still running; stop it with tools/quickstart --stop");
    }
    tandem_local::scratch::claim(folder)?;
    for stale in ["state", "logs"].map(|name| folder.join(name)).iter().filter(|it| it.exists()) {
        std::fs::remove_dir_all(stale).with_context(|| format!("removing {}", stale.display()))?;
    }
    let plan =
        ClusterSpec { name: "quickstart".to_owned(), durable: true, ..ClusterSpec::default() };
    Cluster::create(binary, folder, &plan)
}

/// Runs the demonstration until it finishes, times out or is interrupted.
async fn until_interrupted(cluster: &mut Cluster) -> Result<()> {
    let mut interrupted = signal(SignalKind::interrupt()).context("listening for Ctrl-C")?;
    let mut terminated = signal(SignalKind::terminate()).context("listening for SIGTERM")?;
    tokio::select! {
        result = tokio::time::timeout(TIMEOUT, demo::run(cluster)) => {
            result.with_context(|| format!("timed out after {TIMEOUT:?}"))?
        }
        _ = interrupted.recv() => bail!("interrupted"),
        _ = terminated.recv() => bail!("terminated"),
    }
}

fn explain(arguments: &Arguments, cluster: &Cluster) {
    let binary = arguments.binary.canonicalize().unwrap_or_else(|_| arguments.binary.clone());
    let binary = binary.display();
    let config = cluster.config().path().display();
    println!("The cluster is still running. Try:");
    println!("  alias tandem='{binary} --config {config}'");
    println!("  tandem put greeting hello && tandem get greeting");
    println!("  tandem status");
    println!("  tandem --resp 6379 & redis-cli get greeting");
    println!("To stop it: tools/quickstart --stop");
}
