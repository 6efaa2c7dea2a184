//! Derives one process's configuration: its listen and advertised addresses, and its state
//! directory.
//!
//! `cluster.toml` has these settings for every process. An orchestrator can override them with
//! flags or environment variables. Host names are resolved here, before the process listens.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tandem_config::{Address, ClusterConfig, CredentialFiles, MetaConfig, ServerConfig};
use tandem_protocol::message::ProcessLocation;
use tandem_protocol::types::ServerId;

use super::own_address::{OwnAddressResolver, look_up};
use crate::https::TlsIdentity;

/// Settings from flags or the environment that override `cluster.toml`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ConfigOverrides {
    /// The advertised addresses: one per worker, or a single host for all workers.
    pub advertise: Vec<String>,
    pub state: Option<PathBuf>,
    /// The metrics address, to whose port no server ID is added.
    pub metrics: Option<Address>,
    /// How long a server postpones its shutdown while the cluster cannot take over its key sets.
    pub stop_wait: Duration,
    /// The host defaults to the kernel's host name.
    pub location: ProcessLocation,
}

/// The configuration of metaserver `id`, with its addresses resolved and `overrides` applied. `id`
/// is ignored if there are no standbys, except with the majority store.
///
/// # Errors
/// There is no such metaserver, or a name cannot be resolved.
pub fn for_metaserver(
    config: &ClusterConfig,
    id: Option<u16>,
    overrides: &ConfigOverrides,
) -> Result<ClusterConfig> {
    let standby = config.standbys().iter().find(|it| Some(it.id) == id);
    let is_id_ignored = config.standbys().is_empty() && !config.is_meta_by_majority();
    ensure!(
        standby.is_some() || is_id_ignored || matches!(id, None | Some(0 | 1)),
        "{} does not list metaserver {}: add a [[standby]] section with that id",
        config.path().display(),
        id.unwrap_or_default()
    );
    let (addresses, meta) = match standby {
        Some(standby) => (&standby.addresses, &standby.config),
        None => (&config.addresses().meta, config.meta()),
    };
    let config =
        config.with_metrics(metrics(config, 0, overrides)?).with_location(location(overrides));
    let resolver = OwnAddressResolver::new(&config);
    Ok(config.with_meta(MetaConfig {
        listen: resolver.listen(&addresses.listen)?,
        client_listen: resolver.listen(&addresses.client_listen)?,
        state: overrides.state.clone().unwrap_or_else(|| meta.state.clone()),
        ..meta.clone()
    }))
}

/// The configuration of server `id`, with its addresses resolved and `overrides` applied. For an
/// unlisted server, which is rejected later, it is returned unchanged.
///
/// # Errors
/// A name cannot be resolved, or the number of addresses differs from that of the workers.
pub fn for_server(
    config: &ClusterConfig,
    id: ServerId,
    overrides: &ConfigOverrides,
) -> Result<ClusterConfig> {
    let (Some(server), Some(addresses)) = (config.server(id), config.addresses().servers.get(&id))
    else {
        return Ok(config.clone());
    };
    let advertise = advertised(&overrides.advertise, &addresses.advertise)?;
    let config =
        config.with_metrics(metrics(config, id.0, overrides)?).with_location(location(overrides));
    let resolver = OwnAddressResolver::new(&config);
    let workers = addresses.workers.iter().map(|it| resolver.listen(it));
    let workers = workers.collect::<Result<Vec<_>>>()?;
    let advertise = advertise.iter().zip(&workers).map(|(it, &at)| resolver.advertise(it, at));
    let advertise = advertise.collect::<Result<_>>()?;
    Ok(config.with_server(ServerConfig {
        workers,
        advertise,
        state: overrides.state.clone().unwrap_or_else(|| server.state.clone()),
        ..server.clone()
    }))
}

/// The advertised addresses of server `id`, before their names are resolved.
#[must_use]
pub fn advertised_names(
    config: &ClusterConfig,
    id: ServerId,
    overrides: &ConfigOverrides,
) -> Vec<Address> {
    let listed = config.addresses().servers.get(&id);
    listed.and_then(|it| advertised(&overrides.advertise, &it.advertise).ok()).unwrap_or_default()
}

/// The certificate and key of the metrics endpoint, if it uses TLS.
#[must_use]
pub fn metrics_tls(config: &ClusterConfig) -> Option<TlsIdentity> {
    let CredentialFiles { certificate, key } = config.metrics_credentials()?.clone();
    Some(TlsIdentity { certificate, key, client_ca: None })
}

/// The host and zone that a process reports.
#[must_use]
pub fn location(overrides: &ConfigOverrides) -> ProcessLocation {
    let ProcessLocation { host, zone } = overrides.location.normalized();
    let host = host.or_else(|| std::fs::read_to_string("/proc/sys/kernel/hostname").ok());
    ProcessLocation { host, zone }.normalized()
}

/// The process's metrics address: the overriding one, or the configured port plus `offset`.
fn metrics(
    config: &ClusterConfig,
    offset: u16,
    overrides: &ConfigOverrides,
) -> Result<Option<SocketAddr>> {
    if let Some(address) = &overrides.metrics {
        return look_up(address).map(Some);
    }
    let Some(listen) = config.metrics_listen() else { return Ok(None) };
    let port = listen.port().checked_add(offset);
    let port =
        port.with_context(|| format!("port {} + {offset} is out of range", listen.port()))?;
    look_up(&listen.at(port)).map(Some)
}

/// The workers' advertised addresses: those in `given`, or else those in the file.
fn advertised(given: &[String], listed: &[Address]) -> Result<Vec<Address>> {
    let wrong = |text: &str| {
        format!("invalid address {text:?}: expected HOST or HOST:PORT, such as node-1:4711")
    };
    match given {
        [] => Ok(listed.to_vec()),
        [host] if Address::parse(host).is_none() => {
            let bracketed =
                if host.contains(':') { format!("[{host}]:1") } else { format!("{host}:1") };
            let host = Address::parse(&bracketed).with_context(|| wrong(host))?;
            Ok(listed.iter().map(|it| host.at(it.port())).collect())
        }
        given => {
            let workers = listed.len();
            ensure!(
                given.len() == workers,
                "--advertise has {} addresses for {workers} workers: give one address per worker, \
                 or a single host without a port",
                given.len()
            );
            given.iter().map(|it| Address::parse(it).with_context(|| wrong(it))).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: `--advertise` overrides the addresses in the file.
    //! Method: two workers, and every accepted address format.

    use super::*;

    fn given(values: &[&str]) -> Result<Vec<String>> {
        let listed = ["0.0.0.0:7", "node:8"].map(|it| Address::parse(it).expect("an address"));
        let given: Vec<String> = values.iter().map(ToString::to_string).collect();
        Ok(advertised(&given, &listed)?.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn a_single_host_applies_to_all_workers() {
        assert_eq!(given(&[]).expect("as the file says"), ["0.0.0.0:7", "node:8"]);
        assert_eq!(given(&["10.0.0.5"]).expect("a host"), ["10.0.0.5:7", "10.0.0.5:8"]);
        assert_eq!(given(&["Pod-3"]).expect("a host"), ["pod-3:7", "pod-3:8"]);
        assert_eq!(given(&["fd00::5"]).expect("a host"), ["[fd00::5]:7", "[fd00::5]:8"]);
        assert_eq!(given(&["a:1", "b:2"]).expect("one each"), ["a:1", "b:2"]);
        for wrong in [&["a:1"][..], &["a:1", "b:2", "c:3"], &["a b"], &["a:1", "b"]] {
            assert!(given(wrong).is_err(), "{wrong:?}");
        }
    }
}
