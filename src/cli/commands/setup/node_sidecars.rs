//! Node sidecars: a Redis sidecar on each host with a server, which applications reach with TLS.
//!
//! A cluster has them if `cluster.toml` lists their client. Every later run of `setup` therefore
//! keeps them, and `status` identifies them by that client's name.

use std::path::PathBuf;

use anyhow::{Result, anyhow};
use serde_json::{Value, json};
use tandem_config::{ClusterConfig, CredentialFiles};
use tandem_pki::directory::LockedDirectory;
use tandem_pki::init::IssueOptions;
use tandem_pki::redis;

use super::host::{self, HostName};
use crate::commands::namespace::NewPassword;

/// The client whose certificate they use in the cluster.
pub const CLIENT: &str = "node-sidecar";

/// Below the ports of local sidecars, so that a node can run those too.
pub const REDIS_PORT: u16 = 6378;
pub const SENTINEL_PORT: u16 = 26379;

pub fn are_enabled(config: &ClusterConfig) -> bool {
    config.clients().iter().any(|client| client == CLIENT)
}

/// Appends their client to the text of `cluster.toml`.
pub fn enable(text: &str) -> String {
    format!(
        "{}\n\n# With this client, each host with a server also runs a Redis sidecar with TLS.\n\
         [[client]]\nname = \"{CLIENT}\"\n",
        text.trim_end()
    )
}

/// The hosts that run one.
pub fn hosts(config: &ClusterConfig) -> Vec<HostName> {
    let processes = host::processes(config).into_iter();
    let nodes = processes.filter(|(_, processes)| !processes.servers.is_empty());
    nodes.map(|(host, _)| host).filter(|_| are_enabled(config)).collect()
}

/// The files of the certificate that a host presents to applications.
pub fn tls_files(config: &ClusterConfig, host: &HostName) -> CredentialFiles {
    redis::files(config, &host.to_string())
}

/// The password of the shared keyspace.
pub fn password_file(config: &ClusterConfig) -> PathBuf {
    config.certs().join(format!("{CLIENT}.password"))
}

/// The address of the first one, if this is the directory in which `setup` has run.
pub fn first_address(config: &ClusterConfig) -> Option<String> {
    let is_set_up = |host: &HostName| tls_files(config, host).certificate.exists();
    hosts(config).into_iter().find(is_set_up).map(|host| host.at(REDIS_PORT).to_string())
}

/// Creates the certificates and the password, unless they exist.
pub fn create_secrets(config: &ClusterConfig) -> Result<()> {
    for host in hosts(config) {
        redis::issue(config, &[host.to_string()], IssueOptions::default())?;
    }
    let file = password_file(config);
    if are_enabled(config) && !file.exists() {
        let password = NewPassword::random_digits().map_err(|error| anyhow!(error.message))?;
        LockedDirectory::lock(config.certs())?.write_key(&file, &format!("{password}\n"))?;
    }
    Ok(())
}

/// Deletes the certificate of a host that has left the cluster, unless it is the operator's own.
pub fn remove_certificate(config: &ClusterConfig, host: &HostName) -> Result<()> {
    let CredentialFiles { certificate, key } = tls_files(config, host);
    if !redis::existing(config)?.iter().any(|leaf| leaf.files.certificate == certificate) {
        return Ok(());
    }
    let directory = LockedDirectory::lock(config.certs())?;
    directory.remove(&certificate)?;
    directory.remove(&key)
}

/// What an application needs to connect.
pub struct ConnectionDetails {
    url: String,
    sentinels: Vec<String>,
    ca_file: PathBuf,
}

impl ConnectionDetails {
    /// Returns `None` for a cluster without node sidecars.
    pub fn of(config: &ClusterConfig) -> Option<ConnectionDetails> {
        let hosts = hosts(config);
        Some(ConnectionDetails {
            url: format!("rediss://NAMESPACE:PASSWORD@{}", hosts.first()?.at(REDIS_PORT)),
            sentinels: hosts.iter().map(|host| host.at(SENTINEL_PORT).to_string()).collect(),
            ca_file: config.ca_file(),
        })
    }

    pub fn json(&self) -> Value {
        let ca_file = self.ca_file.to_string_lossy();
        json!({ "url": self.url, "sentinels": self.sentinels, "ca_file": ca_file })
    }

    pub fn text(&self) -> String {
        format!(
            "`tandem namespace create NAME` prints an application's URL, which works at every \
             node.\nURL        {}\nSentinels  {} (service mymaster)\nCA file    {}",
            self.url,
            self.sentinels.join(" "),
            self.ca_file.display()
        )
    }
}
