//! Builds the bundles: shell scripts that install the files of one host, and start its services.
//!
//! A bundle is `functions.sh`, followed by calls of those functions. Every argument is quoted, so
//! the content of a file is never executed.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use tandem_config::{ClusterConfig, CredentialFiles};
use tandem_pki::directory::read;
use tandem_pki::info::sections;
use tandem_protocol::identity::{Identity, IdentityRole};

use super::host::{self, HostName, HostProcesses};
use super::node_sidecars;
use crate::output::counted;

const FUNCTIONS: &str = include_str!("functions.sh");

macro_rules! unit {
    ($name:literal) => {
        ($name, include_str!(concat!("../../../../tools/packaging/", $name)))
    };
}

const META_UNIT: (&str, &str) = unit!("tandem-meta.service");
const SERVER_UNIT: (&str, &str) = unit!("tandem-server@.service");
const SIDECAR_UNIT: (&str, &str) = unit!("tandem-sidecar@.service");
const ARCHIVER_UNIT: (&str, &str) = unit!("tandem-archiver.service");

/// The admin whose certificate the archiver uses.
const ARCHIVER: &str = "archiver";

const ARCHIVER_DIRECTORY: &str = "/etc/tandem/archiver";
const SIDECAR_DIRECTORY: &str = "/etc/tandem/sidecar";

/// The port of the first client's sidecar. Those of further clients follow.
const REDIS_PORT: usize = 6379;

pub struct Bundle {
    pub path: PathBuf,
    pub script: String,
    /// What it starts, such as "server 1".
    pub services: Vec<String>,
}

/// The variables of a client process, besides its endpoints and credentials, one in each line.
struct ClientSettings {
    /// Every run of the bundle writes these.
    managed: String,
    /// Only the first run writes these, so the operator can change them.
    defaults: String,
}

/// Checks that the systemd units can run the cluster.
pub fn check(config: &ClusterConfig) -> Result<()> {
    let file = config.path().display();
    ensure!(
        config.servers().iter().all(|server| !server.spawn),
        "{file} has `spawn = true`, but bundles run each server under systemd; remove that key"
    );
    let metaservers = config.standbys().iter().map(|it| &it.config).chain([config.meta()]);
    let servers = config.servers().iter().map(|server| &server.state);
    for state in metaservers.map(|it| &it.state).chain(servers) {
        ensure!(
            state.starts_with("/var/lib/tandem"),
            "the systemd units cannot write to {}; in {file}, set that process's `state` to a \
             directory below /var/lib/tandem",
            state.display()
        );
    }
    let workers = || config.servers().iter().map(|server| server.workers.len());
    ensure!(workers().min() == workers().max(), "{file}: all servers need as many `workers`");
    ensure!(
        config.certs() == config.path().with_file_name("certs"),
        "bundles need the certificates next to the file; remove [certs] from {file}"
    );
    for (host, processes) in host::processes(config) {
        ensure!(processes.metaservers.len() <= 1, "{file} has several metaservers on {host}");
        let name = host.to_string();
        let is_sidecar = config.clients().iter().any(|client| name == format!("sidecar-{client}"));
        ensure!(
            name != ARCHIVER && !is_sidecar,
            "{host}.sh is the name of another bundle; give that host by its full DNS name"
        );
    }
    Ok(())
}

/// The bundles of all hosts, of a sidecar for each client, and of the archiver. `text` is that of
/// `cluster.toml`.
pub fn all(config: &ClusterConfig, text: &str, directory: &Path) -> Result<Vec<Bundle>> {
    let mut bundles = Vec::new();
    for (host, processes) in host::processes(config) {
        let mut bundle = Bundle::new(config, host_path(directory, &host));
        bundle.add_host(config, text, &host, &processes)?;
        bundles.push(bundle);
    }
    for (index, client) in application_clients(config).into_iter().enumerate() {
        let mut bundle = Bundle::new(config, directory.join(format!("sidecar-{client}.sh")));
        bundle.add_sidecar(config, client, REDIS_PORT + index)?;
        bundles.push(bundle);
    }
    if config.admins().iter().any(|admin| admin == ARCHIVER) {
        let mut bundle = Bundle::new(config, directory.join(format!("{ARCHIVER}.sh")));
        bundle.add_archiver(config)?;
        bundles.push(bundle);
    }
    bundles.iter_mut().for_each(|bundle| bundle.script.push_str("}\nmain \"$@\"\n"));
    Ok(bundles)
}

/// `scp` would take a name with a colon for a remote file.
pub fn host_path(directory: &Path, host: &HostName) -> PathBuf {
    directory.join(format!("{}.sh", host.to_string().replace([':', '%'], "_")))
}

impl Bundle {
    /// The calls are the body of a function, so a truncated copy runs none of them.
    fn new(config: &ClusterConfig, path: PathBuf) -> Bundle {
        let script =
            format!("{FUNCTIONS}\n# Cluster {}\nmain() {{\nprepare \"$@\"\n", config.name());
        Bundle { path, script, services: Vec::new() }
    }

    fn call(&mut self, function: &str, arguments: &[&str]) {
        self.script.push_str(function);
        for argument in arguments {
            // Writing to a string does not fail.
            let _ = write!(self.script, " '{}'", argument.replace('\'', r"'\''"));
        }
        self.script.push('\n');
    }

    fn start(&mut self, service: String, (unit, text): (&str, &str), instance: &str) {
        self.call("put_unit", &[unit, text]);
        self.call("start", &[&unit.replace("@.", &format!("@{instance}."))]);
        self.services.push(service);
    }

    /// Installs the CA's certificate, and the given certificates and keys.
    fn put_credentials(
        &mut self,
        config: &ClusterConfig,
        directory: &str,
        credentials: &[CredentialFiles],
    ) -> Result<()> {
        let ca_file = config.ca_file();
        let (installed, authorities) = (format!("{directory}/ca.pem"), read(&ca_file)?);
        let authorities = sections(&authorities).into_iter().map(str::trim);
        self.call("check_ca", &Vec::from_iter([installed.as_str()].into_iter().chain(authorities)));
        let files = credentials.iter().flat_map(|it| [&it.key, &it.certificate]);
        for file in [&ca_file].into_iter().chain(files) {
            self.call("put", &[&format!("{directory}/{}", file_name(file)), &read(file)?]);
        }
        Ok(())
    }

    fn add_host(
        &mut self,
        config: &ClusterConfig,
        text: &str,
        host: &HostName,
        HostProcesses { metaservers, servers }: &HostProcesses,
    ) -> Result<()> {
        let identities = servers.iter().map(|&id| config.server_identity(id));
        let identities = identities.chain(metaservers.iter().map(|_| config.meta_identity()));
        let credentials = Vec::from_iter(identities.map(|it| config.credential_files(&it)));
        let id: String = metaservers.iter().map(|id| format!("TANDEM_ID={id}\n")).collect();
        self.call("claim_host", &[config.name(), &host.to_string()]);
        self.put_credentials(config, "/etc/tandem/certs", &credentials)?;
        if metaservers.is_empty() {
            self.call("remove_metaserver", &[]);
        }
        self.call("put", &["/etc/tandem/host.env", &format!("TANDEM_HOST={host}\n{id}")]);
        self.call("put", &["/etc/tandem/cluster.toml", text]);
        self.call("raise_socket_buffers", &[]);
        for id in metaservers {
            let is_witness = config.standbys().iter().any(|it| it.id == *id && it.is_witness);
            let witness = if is_witness { " (witness)" } else { "" };
            self.start(format!("metaserver {id}{witness}"), META_UNIT, "");
        }
        for id in servers {
            self.start(format!("server {}", id.0), SERVER_UNIT, &id.0.to_string());
        }
        if node_sidecars::hosts(config).contains(host) {
            return self.add_node_sidecar(config, host);
        }
        self.call("remove_node_sidecar", &[]);
        Ok(())
    }

    fn add_node_sidecar(&mut self, config: &ClusterConfig, host: &HostName) -> Result<()> {
        use node_sidecars::{CLIENT, REDIS_PORT, SENTINEL_PORT};
        let any = if host.is_ipv6() == Some(true) { "[::]" } else { "0.0.0.0" };
        let settings = ClientSettings {
            managed: format!("TANDEM_HOST={host}\nTANDEM_RESP_ANNOUNCE={host}\n"),
            defaults: format!(
                "TANDEM_RESP={any}:{REDIS_PORT}\nTANDEM_RESP_SENTINEL={any}:{SENTINEL_PORT}\n\
                 TANDEM_RESP_PASSWORD_FILE={CLIENT}.password\n\
                 TANDEM_RESP_TLS_CERT={CLIENT}.tls.pem\nTANDEM_RESP_TLS_KEY={CLIENT}.tls.key\n\
                 OPTIONS=\n"
            ),
        };
        self.put_client(config, SIDECAR_DIRECTORY, (IdentityRole::Client, CLIENT), &settings)?;
        let CredentialFiles { certificate, key } = node_sidecars::tls_files(config, host);
        let password = node_sidecars::password_file(config);
        for (suffix, file) in [("tls.key", key), ("tls.pem", certificate), ("password", password)] {
            self.call("put", &[&format!("{SIDECAR_DIRECTORY}/{CLIENT}.{suffix}"), &read(&file)?]);
        }
        self.start("Redis sidecar".to_owned(), SIDECAR_UNIT, CLIENT);
        Ok(())
    }

    /// Installs the credentials and the settings of a client process in `directory`.
    fn put_client(
        &mut self,
        config: &ClusterConfig,
        directory: &str,
        (role, name): (IdentityRole, &str),
        ClientSettings { managed, defaults }: &ClientSettings,
    ) -> Result<()> {
        let files = credential_files(config, role, name);
        let (certificate, key) = (file_name(&files.certificate), file_name(&files.key));
        let settings = format!(
            "TANDEM_CACERT=ca.pem\nTANDEM_CERT={certificate}\nTANDEM_KEY={key}\n{defaults}"
        );
        let managed = format!("TANDEM_ENDPOINTS={}\n{managed}", endpoints(config).join(","));
        self.put_credentials(config, directory, &[files])?;
        let file = format!("{directory}/{name}.env");
        self.call("put_settings", &[&file, managed.trim_end(), &settings]);
        Ok(())
    }

    fn add_sidecar(&mut self, config: &ClusterConfig, client: &str, port: usize) -> Result<()> {
        let defaults = format!("TANDEM_RESP={port}\nOPTIONS=\n");
        let settings = ClientSettings { managed: String::new(), defaults };
        self.put_client(config, SIDECAR_DIRECTORY, (IdentityRole::Client, client), &settings)?;
        let users = sidecar_users(config, client);
        self.put_users(config, client, &users)?;
        let keys = match users.len() {
            0 => String::new(),
            count => format!(", with the keys of {}", counted(count, "other client")),
        };
        self.start(format!("Redis sidecar on port {port}{keys}"), SIDECAR_UNIT, client);
        Ok(())
    }

    /// Installs the credentials of `users` for the sidecar of `client`, and removes earlier ones.
    fn put_users(&mut self, config: &ClusterConfig, client: &str, users: &[&str]) -> Result<()> {
        let files_of = |name: &str| credential_files(config, IdentityRole::Client, name);
        let directory =
            format!("{SIDECAR_DIRECTORY}/{}", file_name(&files_of(client).users_directory()));
        let mut kept = vec![directory.clone()];
        for CredentialFiles { certificate, key } in users.iter().map(|user| files_of(user)) {
            for file in [key, certificate] {
                self.call("put", &[&format!("{directory}/{}", file_name(&file)), &read(&file)?]);
                kept.push(file_name(&file));
            }
        }
        self.call("keep_only", &Vec::from_iter(kept.iter().map(String::as_str)));
        Ok(())
    }

    fn add_archiver(&mut self, config: &ClusterConfig) -> Result<()> {
        let metrics = archiver_metrics(config).map(|address| format!("--metrics={address}"));
        let settings = ClientSettings {
            managed: format!("METRICS={}\n", metrics.unwrap_or_default()),
            defaults: "OPTIONS=\"--keep 7d\"\n".to_owned(),
        };
        self.put_client(config, ARCHIVER_DIRECTORY, (IdentityRole::Admin, ARCHIVER), &settings)?;
        // A restore runs on the archive's host, with this client file.
        let files = credential_files(config, IdentityRole::Admin, ARCHIVER);
        let client_file = format!(
            "endpoints = [\"{}\"]\ncacert = \"ca.pem\"\ncert = \"{}\"\nkey = \"{}\"\n",
            endpoints(config).join("\", \""),
            file_name(&files.certificate),
            file_name(&files.key)
        );
        self.call("put", &[&format!("{ARCHIVER_DIRECTORY}/client.toml"), &client_file]);
        self.start("archiver".to_owned(), ARCHIVER_UNIT, "");
        Ok(())
    }
}

/// The port below the metaserver's, because those above belong to the servers. `None` if the
/// metrics are restricted to one address or to HTTPS, which the archiver cannot follow.
fn archiver_metrics(config: &ClusterConfig) -> Option<SocketAddr> {
    let listen = config.metrics_listen()?.ip()?;
    let is_open = listen.ip().is_unspecified() && config.metrics_credentials().is_none();
    is_open.then_some(SocketAddr::new(listen.ip(), listen.port().checked_sub(1)?))
}

fn credential_files(config: &ClusterConfig, role: IdentityRole, name: &str) -> CredentialFiles {
    let (cluster, id) = (config.name().to_owned(), name.to_owned());
    config.credential_files(&Identity { cluster, role, id })
}

/// The client addresses of the metaservers that can become active.
fn endpoints(config: &ClusterConfig) -> Vec<String> {
    let standbys = config.standbys().iter().filter(|it| !it.is_witness).map(|it| &it.addresses);
    let metaservers = [&config.addresses().meta].into_iter().chain(standbys);
    metaservers.map(|addresses| addresses.client_advertise.to_string()).collect()
}

/// The clients that get a bundle with a local sidecar.
fn application_clients(config: &ClusterConfig) -> Vec<&str> {
    let clients = config.clients().iter().map(String::as_str);
    clients.filter(|&client| client != node_sidecars::CLIENT).collect()
}

/// The other clients that can be Redis users of a client's sidecar. Only the first client has
/// them, and only if their keys give its hosts no further access to data.
fn sidecar_users<'a>(config: &'a ClusterConfig, client: &str) -> Vec<&'a str> {
    let writes_all = config.access().of(client).is_none_or(|grant| grant.writes(b""));
    match application_clients(config).split_first() {
        Some((&first, others)) if first == client && writes_all => others.to_vec(),
        _ => Vec::new(),
    }
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
