//! Loads `cluster.toml` and starts a role. An invalid file never terminates a server or metaserver
//! during an in-place restart.

use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use tandem_config::ClusterConfig;
use tandem_net::TlsCredentials;
use tandem_protocol::identity::Identity;
use tandem_protocol::types::ServerId;

use super::{Exit, inherited, meta, print_stderr, start_logs};
use crate::data as server;
use crate::process::{self, notify};
use crate::process_config;

/// The retry interval for loading an invalid file.
const RETRY: Duration = Duration::from_millis(500);

/// Runs a metaserver until it is stopped.
#[must_use]
pub fn metaserver(
    path: &Path,
    id: Option<u16>,
    overrides: &process_config::ConfigOverrides,
) -> Exit {
    let run = |config: &ClusterConfig| {
        meta::run(&process_config::for_metaserver(config, id, overrides)?, id)
            .map(|()| Exit::Success)
    };
    let (file, overrides) = (path.to_owned(), overrides.clone());
    let load = move || {
        let config = ClusterConfig::load(&file)?;
        process_config::for_metaserver(&config, id, &overrides)?;
        check_credentials(&config, &config.meta_identity())?;
        Ok(config)
    };
    check_before_restart(load.clone());
    if !process::was_restarted() {
        return run_stateful(path, run);
    }
    // A metaserver cannot refuse to step down, so it waits here instead.
    start_logs();
    match until_valid(load) {
        Ok(config) => run_logged(&config, run),
        Err(error) => {
            print_stderr(format_args!("tandem: {error:#}"));
            Exit::Unavailable
        }
    }
}

/// Runs a server until it is stopped.
#[must_use]
pub fn server(path: &Path, id: ServerId, overrides: &process_config::ConfigOverrides) -> Exit {
    let run = |config: &ClusterConfig| {
        let config = process_config::for_server(config, id, overrides)?;
        server::run(&config, id, overrides.stop_wait).map(|()| Exit::Success)
    };
    let (file, overrides) = (path.to_owned(), overrides.clone());
    check_before_restart(move || {
        let config = ClusterConfig::load(&file)?;
        ensure!(config.server(id).is_some(), "{} does not list server {}", file.display(), id.0);
        check_credentials(&config, &config.server_identity(id))?;
        process_config::for_server(&config, id, &overrides)
    });
    run_stateful(path, run)
}

/// Calls `then` with the file at `path`, or reports why it is invalid.
pub fn with_config(path: &Path, then: impl FnOnce(&ClusterConfig) -> Exit) -> Exit {
    match ClusterConfig::load(path) {
        Ok(config) => then(&config),
        Err(error) => {
            print_stderr(format_args!("tandem: {error}"));
            Exit::Usage
        }
    }
}

/// Runs a role that logs and stores data.
pub fn run_stateful(
    path: &Path,
    role: impl FnOnce(&ClusterConfig) -> anyhow::Result<Exit>,
) -> Exit {
    start_logs();
    with_config(path, |config| run_logged(config, role))
}

/// Runs `role` once logging has started and `config` is loaded.
fn run_logged(
    config: &ClusterConfig,
    role: impl FnOnce(&ClusterConfig) -> anyhow::Result<Exit>,
) -> Exit {
    config.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
    let prepared = inherited::prepare_for_storage().map_err(anyhow::Error::msg);
    prepared.and_then(|()| role(config)).unwrap_or_else(|error| {
        print_stderr(format_args!("tandem: {error:#}"));
        Exit::Unavailable
    })
}

/// A running process tolerates a half-finished certificate renewal, but a new one cannot start.
fn check_credentials(config: &ClusterConfig, identity: &Identity) -> Result<()> {
    let files = config.credential_files(identity);
    TlsCredentials::load(&config.ca_file(), &files.certificate, &files.key)?;
    Ok(())
}

fn check_before_restart(load: impl Fn() -> Result<ClusterConfig> + Send + Sync + 'static) {
    process::set_config_check(move || load().map(drop).map_err(|error| format!("{error:#}")));
}

/// Retries `load` until it succeeds, and logs each new error once.
fn until_valid(load: impl Fn() -> Result<ClusterConfig>) -> Result<ClusterConfig> {
    // The operator may request a reload after correcting the file.
    inherited::survive_hangup()?;
    let mut logged = String::new();
    let wait = || loop {
        let error = match load() {
            Ok(config) => return config,
            Err(error) => format!("{error:#}"),
        };
        if error != logged {
            tracing::error!("waiting for a valid configuration: {error}");
            notify::status("waiting for a valid configuration");
            logged = error;
        }
        thread::sleep(RETRY);
    };
    Ok(notify::alive_during(wait)?)
}
