//! Loads `cluster.toml` and starts a role. An invalid file never terminates a server or metaserver
//! during an in-place restart.

use std::net::SocketAddr;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use tandem_config::{ClusterConfig, Engine};
use tandem_disk::features::StorageFeature;
use tandem_net::TlsCredentials;
use tandem_protocol::identity::Identity;
use tandem_protocol::types::ServerId;

use super::{Exit, inherited, meta, print_stderr, start_logs};
use crate::data as server;
use crate::process::moved_host::{self, OwnAddress};
use crate::process::{self, RestartInputs, notify};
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
    let (file, own_overrides) = (path.to_owned(), overrides.clone());
    let load = move || -> Result<_> {
        let config = ClusterConfig::load(&file)?;
        let own = process_config::for_metaserver(&config, id, &own_overrides)?;
        check_credentials(&config, &config.meta_identity())?;
        Ok((config, own))
    };
    let run = |config: &ClusterConfig| {
        let config = process_config::for_metaserver(config, id, overrides)?;
        let (running, load_next) = (config.clone(), load.clone());
        check_before_restart(move || {
            let (_, next) = load_next()?;
            meta::check_restart(&running, &next)?;
            Ok(restart_inputs(&next, Vec::new()))
        });
        let bound =
            |config: &ClusterConfig| vec![config.meta().listen, config.meta().client_listen];
        let own = bound(&config).into_iter().filter_map(|address| OwnAddress::of(address, None));
        let load_next = load.clone();
        moved_host::watch(own.collect(), move || Ok(bound(&load_next()?.1)));
        meta::run(&config, id).map(|()| Exit::Success)
    };
    if !process::was_restarted() {
        return run_stateful(path, run);
    }
    // A metaserver cannot refuse to step down, so it waits here instead.
    start_logs();
    match until_valid(|| Ok(load()?.0)) {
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
        let (file, own_overrides, running) = (path.to_owned(), overrides.clone(), config.clone());
        let load =
            move || process_config::for_server(&ClusterConfig::load(&file)?, id, &own_overrides);
        let load_next = load.clone();
        check_before_restart(move || {
            let next = load_next()?;
            server::check_restart(&running, &next, id)?;
            check_credentials(&next, &next.server_identity(id))?;
            Ok(restart_inputs(&next, storage_features(&running, id)))
        });
        let own = own_addresses(&config, id, overrides);
        moved_host::watch(own, move || Ok(server_addresses(&load()?, id)));
        server::run(&config, id, overrides.stop_wait).map(|()| Exit::Success)
    };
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

/// The bound and the advertised addresses of server `id`.
fn server_addresses(config: &ClusterConfig, id: ServerId) -> Vec<SocketAddr> {
    config.server(id).map(|it| [&it.workers[..], &it.advertise].concat()).unwrap_or_default()
}

fn own_addresses(
    config: &ClusterConfig,
    id: ServerId,
    overrides: &process_config::ConfigOverrides,
) -> Vec<OwnAddress> {
    let Some(server) = config.server(id) else { return Vec::new() };
    let names = process_config::advertised_names(config, id, overrides);
    // A wrong DNS record must not cost a server the data in its memory.
    let is_durable = config.engine() == Engine::Durable;
    let advertised = server.advertise.iter().zip(&names);
    let advertised = advertised.map(|(&it, name)| OwnAddress::of(it, is_durable.then_some(name)));
    let bound = server.workers.iter().map(|&address| OwnAddress::of(address, None));
    bound.chain(advertised).flatten().collect()
}

/// The features that the data of server `id` may have.
fn storage_features(config: &ClusterConfig, id: ServerId) -> Vec<StorageFeature> {
    let Some(server) = config.server(id) else { return Vec::new() };
    let workers = || (0..server.workers.len()).map(|it| server.state.join(format!("worker-{it}")));
    let is_used = |feature: &StorageFeature| workers().any(|worker| feature.is_used_in(&worker));
    StorageFeature::ALL.into_iter().filter(is_used).collect()
}

fn restart_inputs(next: &ClusterConfig, storage_features: Vec<StorageFeature>) -> RestartInputs {
    let unlisted = (1..=u16::MAX).map(ServerId).find(|&id| next.server(id).is_none());
    RestartInputs {
        arguments: std::env::args_os().skip(1).collect(),
        config: next.path().to_owned(),
        // No server starts with the ID 0.
        unlisted_server: unlisted.unwrap_or(ServerId(0)),
        storage_features,
    }
}

fn check_before_restart(check: impl Fn() -> Result<RestartInputs> + Send + Sync + 'static) {
    process::set_config_check(move || check().map_err(|error| format!("{error:#}")));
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
