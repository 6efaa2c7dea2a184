//! `tandem-train`: the training load of a profile-guided build, which `tools/pgo` runs.
//!
//! The compiler optimizes a branch that the load never takes for size, so the load covers every
//! path whose speed matters, once for each engine. It needs no other software. This program is
//! instrumented too, and so trains the client library.

mod cluster;
mod commands;
mod library;
mod native;
mod sidecar;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use tandem_local::{ClusterPaths, on_this_thread, supervise};

use crate::cluster::{Engine, TrainedCluster};

/// The keys that the cluster holds, and the size of their values.
const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 100;

/// The number of concurrent sessions or connections.
const SESSIONS: usize = 50;

/// The timeout of a request. Instrumented code is slow, and a build machine may be busy.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

const TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// Runs a training load on local clusters of an instrumented binary.
#[derive(Debug, Parser)]
struct Arguments {
    /// Path of the `tandem` binary.
    #[arg(long)]
    binary: PathBuf,
    /// Working directory of the clusters.
    #[arg(long)]
    folder: PathBuf,
    /// Directory for the raw profiles, which are named ENGINE-ROLE-PID.profraw.
    #[arg(long)]
    profiles: PathBuf,
}

fn train(paths: &ClusterPaths, profiles: &Path, engine: Engine) -> Result<()> {
    let announce = |load: &str| eprintln!("  {} engine: {load}", engine.name());
    let mut cluster = TrainedCluster::start(paths, profiles, engine)?;
    announce("import and count");
    commands::run(&cluster).context("import and count")?;
    announce("gets and puts");
    on_this_thread(native::run(&cluster.testbed)).context("gets and puts")?;
    announce("collections, transactions and watches");
    on_this_thread(library::run(&cluster.testbed)).context("the client library")?;
    announce("the sidecar");
    sidecar::run(&mut cluster).context("the sidecar")?;
    announce("a restart");
    cluster.restart_server().context("restarting a server")?;
    on_this_thread(native::read_all(&cluster.testbed)).context("reading after a restart")?;
    cluster.stop()
}

fn main() -> ExitCode {
    let Arguments { binary, folder, profiles } = Arguments::parse();
    let paths = ClusterPaths { binary, folder };
    let (held, logs) = (paths.clone(), paths.folder.join("logs"));
    let work = move || {
        let engines = [Engine::Memory, Engine::Durable];
        engines.into_iter().try_for_each(|engine| train(&paths, &profiles, engine))
    };
    match supervise(TIME_MAX, move || held.clear(), work) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("The training failed: {error:#}\nlogs: {}", logs.display());
            ExitCode::FAILURE
        }
    }
}
