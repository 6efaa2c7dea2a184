//! `cluster.toml`: what a cluster is made of, read once and checked in full.
//!
//! The file starts a cluster; afterwards the metaserver's durable view counts. Reading returns a
//! `ClusterConfig`, or one error that names file, line, column, key and remedy. A `ClusterConfig`
//! is always valid, because its fields are private and only `parse` makes one. So no caller checks
//! it again.

mod access;
mod address;
mod addresses;
mod book;
mod elastic;
mod error;
mod etcd;
mod example;
mod keys;
mod parse;
mod section;
mod stamp;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub use address::Address;
pub use book::{AddressBook, Party};
pub use error::ConfigError;
pub use etcd::{Etcd, Standby};
pub use example::loopback_example;
pub(crate) use section::bytes_of;
pub(crate) use stamp::Stamp;

use crate::identity::{Identity, META_ID, PartyRole};
use crate::protocol::limits;
pub use crate::protocol::limits::KEY_SETS_MAX;
use crate::protocol::message::{Access, KeyRules, Revocations};
use crate::protocol::meta::Elastic;
use crate::protocol::settings::ClusterSettings;
use crate::protocol::space::Thresholds;
use crate::protocol::time::Span;
use crate::protocol::timing::Timing;
use crate::protocol::types::ServerId;
use crate::text;

/// The longest file that is read. The largest possible cluster needs far less.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The default number of key sets. There are enough to spread those of a lost server over a dozen
/// others, and few enough that the writes of a turn share messages.
pub const KEY_SETS: u16 = 64;

/// The most workers that a server may have.
pub const WORKERS_MAX: usize = 64;

/// The default number of bytes in a worker's log between two checkpoints.
pub const CHECKPOINT_LOG: u32 = 64 << 20;

/// The default time after which other servers take over the copies of one that is away. It is
/// longer than the restart of a process, because copies are expensive.
pub const REPLACE_AFTER: Span = Span::from_millis(60_000);

/// The default time without requests after which a worker is idle.
pub const IDLE_AFTER: Span = Span::from_millis(5_000);

/// A cluster as its `cluster.toml` describes it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClusterConfig {
    path: PathBuf,
    name: String,
    key_sets: u16,
    hash_tags: bool,
    metrics: Option<Address>,
    own_metrics: Option<SocketAddr>,
    metrics_credentials: Option<CredentialFiles>,
    replicas: usize,
    min_write_copies: usize,
    engine: Engine,
    checkpoint_log: u32,
    watch_history: Option<u32>,
    timing: Timing,
    replace_after: Span,
    idle_after: Span,
    limits: Limits,
    thresholds: Thresholds,
    meta: MetaConfig,
    metaservers: etcd::Metaservers,
    servers: Vec<ServerConfig>,
    /// The zone's name of each server that has one.
    zones: BTreeMap<ServerId, String>,
    /// `replicas = "all"`.
    is_everywhere: bool,
    addresses: Addresses,
    certs: PathBuf,
    clients: Vec<String>,
    admins: Vec<String>,
    access: Access,
    key_rules: KeyRules,
    elastic: Elastic,
    warnings: Vec<String>,
}

/// Where servers keep their data.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Engine {
    /// On the disk, and synced before it is acknowledged.
    #[default]
    Durable,
    /// In memory: a server that stops has lost its copies.
    Memory,
}

/// The sizes beyond which keys and values are refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Limits {
    pub key_bytes_max: u32,
    pub value_bytes_max: u32,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { key_bytes_max: 1 << 10, value_bytes_max: 1 << 20 }
    }
}

/// Where each process listens and is dialled, by name or by IP address.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Addresses {
    pub meta: MetaAddresses,
    pub servers: BTreeMap<ServerId, ServerAddresses>,
}

/// The addresses of the metaserver, as in `MetaConfig`.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct MetaAddresses {
    pub listen: Address,
    pub advertise: Address,
    pub client_listen: Address,
    pub client_advertise: Address,
}

/// The addresses of a server, one for each worker, as in `ServerConfig`.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct ServerAddresses {
    pub workers: Vec<Address>,
    pub advertise: Vec<Address>,
}

/// The metaserver. Servers and clients have separate ports, so that a flood of clients cannot
/// starve heartbeats. A host name in the file is 0.0.0.0 here: see `Addresses`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct MetaConfig {
    /// Where it accepts the servers' control connections.
    pub listen: SocketAddr,
    /// Where servers dial it.
    pub advertise: SocketAddr,
    /// Where it accepts clients.
    pub client_listen: SocketAddr,
    /// Where clients dial it.
    pub client_advertise: SocketAddr,
    /// The folder of its durable state.
    pub state: PathBuf,
}

/// One server. A host name in the file is 0.0.0.0 here: see `Addresses`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ServerConfig {
    pub id: ServerId,
    /// Where each worker listens; at least one.
    pub workers: Vec<SocketAddr>,
    /// Where each worker is dialled; as many as `workers`.
    pub advertise: Vec<SocketAddr>,
    /// Whether the metaserver starts this server, on its own machine.
    pub spawn: bool,
    /// The folder of its lock, its log and its durable state.
    pub state: PathBuf,
    /// Bytes that it may keep there; none = all that its file system has.
    pub disk_capacity: Option<u64>,
    /// Bytes of keys and values that an engine in memory may hold; none = not limited.
    pub memory_capacity: Option<u64>,
}

/// Where a party's certificate and private key are.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CredentialFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl ClusterConfig {
    /// Reads and checks the file at `path`.
    ///
    /// # Errors
    /// The file cannot be read or is invalid; the error names the first mistake.
    pub fn load(path: impl AsRef<Path>) -> Result<ClusterConfig, ConfigError> {
        let path = path.as_ref();
        let unreadable = |cause| ConfigError::Unreadable { path: path.to_path_buf(), cause };
        let mut bytes = Vec::new();
        let file = File::open(path).map_err(unreadable)?;
        file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            let words = format!("it is longer than {} MiB", FILE_BYTES_MAX >> 20);
            return Err(unreadable(io::Error::other(words)));
        }
        let text = text::of_file(bytes).map_err(|line| ConfigError::Wrong {
            path: path.to_path_buf(),
            line,
            column: 1,
            key: String::new(),
            problem: "this is neither UTF-8 nor UTF-16".to_owned(),
            remedy: "save the file as UTF-8".to_owned(),
        })?;
        ClusterConfig::parse(&text, path)
    }

    /// Checks the `text` of the file at `path`. Messages and relative paths in the file use `path`.
    ///
    /// # Errors
    /// The text is invalid; the error names the first mistake.
    pub fn parse(text: &str, path: impl AsRef<Path>) -> Result<ClusterConfig, ConfigError> {
        parse::cluster(error::Source { path: path.as_ref(), text })
    }

    /// The file that this was read from.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The cluster's name, as in every identity of it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The number of key sets: 1 to `KEY_SETS_MAX`.
    #[must_use]
    pub fn key_sets(&self) -> u16 {
        self.key_sets
    }

    /// Where this process serves its metrics, once it has its own place.
    #[must_use]
    pub fn metrics(&self) -> Option<SocketAddr> {
        self.own_metrics
    }

    /// The certificate and the key with which metrics are served over TLS.
    #[must_use]
    pub fn metrics_credentials(&self) -> Option<&CredentialFiles> {
        self.metrics_credentials.as_ref()
    }

    /// Where the metaserver serves its metrics. Server N does so N ports further.
    #[must_use]
    pub(crate) fn metrics_listen(&self) -> Option<&Address> {
        self.metrics.as_ref()
    }

    /// The same configuration for a process that serves its metrics here.
    #[must_use]
    pub(crate) fn with_metrics(&self, address: Option<SocketAddr>) -> ClusterConfig {
        ClusterConfig { own_metrics: address, ..self.clone() }
    }

    /// Whether keys with the same tag in braces are in one key set.
    #[must_use]
    pub fn hash_tags(&self) -> bool {
        self.hash_tags
    }

    /// Copies of each key set: 1 to the number of servers.
    #[must_use]
    pub fn replicas(&self) -> usize {
        self.replicas
    }

    /// Whether every server has a copy of every key set: `replicas = "all"`.
    #[must_use]
    pub fn is_everywhere(&self) -> bool {
        self.is_everywhere
    }

    /// The number of each server's zone, for those that have one. Servers of one zone fail
    /// together.
    #[must_use]
    pub fn zones(&self) -> BTreeMap<ServerId, u16> {
        let names: BTreeSet<&String> = self.zones.values().collect();
        let numbers: BTreeMap<&String, u16> = names.into_iter().zip(0..).collect();
        self.zones.iter().map(|(&server, name)| (server, numbers[name])).collect()
    }

    /// A key set with fewer members refuses writes: 1 to `replicas`.
    #[must_use]
    pub fn min_write_copies(&self) -> usize {
        self.min_write_copies
    }

    #[must_use]
    pub fn engine(&self) -> Engine {
        self.engine
    }

    /// Bytes by which a worker's log grows before the next checkpoint; for the durable engine.
    #[must_use]
    pub fn checkpoint_log(&self) -> u32 {
        self.checkpoint_log
    }

    #[must_use]
    pub fn timing(&self) -> Timing {
        // A server that handles a large value sends no heartbeats.
        let suspect = self.timing.suspect + self.machine_limits().silence();
        Timing { suspect, ..self.timing }
    }

    /// The time after which other servers take over the copies of one that is away.
    #[must_use]
    pub fn replace_after(&self) -> Span {
        self.replace_after
    }

    /// The time without requests after which a worker is idle.
    #[must_use]
    pub fn idle_after(&self) -> Span {
        // The metaserver has to hear the last change before that.
        self.idle_after.max(self.timing().suspect.scaled(2, 1))
    }

    #[must_use]
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// All limits of servers' machines, which follow from those of the file.
    #[must_use]
    pub fn machine_limits(&self) -> limits::Limits {
        let usual = limits::Limits::default();
        // By default the history holds at least two values of the largest size.
        let history = usual.watch_history_bytes_max.max(3 * self.limits.value_bytes_max as usize);
        limits::Limits {
            watch_history_bytes_max: self.watch_history.map_or(history, |it| it as usize),
            key_bytes_max: self.limits.key_bytes_max,
            value_bytes_max: self.limits.value_bytes_max,
            min_write_copies: u16::try_from(self.min_write_copies).unwrap_or(u16::MAX),
            ..usual
        }
    }

    /// When a server counts as filling up, nearly full and full.
    #[must_use]
    pub fn thresholds(&self) -> Thresholds {
        self.thresholds
    }

    #[must_use]
    pub fn meta(&self) -> &MetaConfig {
        &self.meta
    }

    /// The etcd that holds the metaserver's state, or is to hold it.
    #[must_use]
    pub fn etcd(&self) -> Option<&Etcd> {
        self.metaservers.etcd.as_ref()
    }

    /// Whether the metaserver's state is in etcd, and not in a file.
    #[must_use]
    pub fn is_meta_in_etcd(&self) -> bool {
        self.metaservers.in_etcd
    }

    /// The metaservers beside that of `[meta]`. One of all of them is active.
    #[must_use]
    pub fn standbys(&self) -> &[Standby] {
        &self.metaservers.standbys
    }

    /// Where each process listens and is dialled.
    #[must_use]
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// The same configuration with the addresses and the folder that the metaserver's process uses.
    #[must_use]
    pub fn with_meta(&self, meta: MetaConfig) -> ClusterConfig {
        ClusterConfig { meta, ..self.clone() }
    }

    /// The same configuration with the addresses and the folder that a server's process uses.
    #[must_use]
    pub fn with_server(&self, server: ServerConfig) -> ClusterConfig {
        let mut config = self.clone();
        config
            .servers
            .iter_mut()
            .filter(|it| it.id == server.id)
            .for_each(|it| it.clone_from(&server));
        config
    }

    /// All servers, by id; at least one.
    #[must_use]
    pub fn servers(&self) -> &[ServerConfig] {
        &self.servers
    }

    #[must_use]
    pub fn server(&self, id: ServerId) -> Option<&ServerConfig> {
        let index = self.servers.binary_search_by_key(&id, |server| server.id).ok()?;
        Some(&self.servers[index])
    }

    /// The names of the clients, in the order of the file.
    #[must_use]
    pub fn clients(&self) -> &[String] {
        &self.clients
    }

    /// The names of the admins, in the order of the file; none is a client's name too.
    #[must_use]
    pub fn admins(&self) -> &[String] {
        &self.admins
    }

    /// Whether key sets and the number of servers follow the load.
    #[must_use]
    pub fn elastic(&self) -> Elastic {
        self.elastic
    }

    /// Which writes are answered once their primary has them.
    #[must_use]
    pub fn key_rules(&self) -> &KeyRules {
        &self.key_rules
    }

    /// What each client may do.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// The settings that the metaserver stores for the whole cluster.
    #[must_use]
    pub(crate) fn cluster_settings(&self) -> ClusterSettings {
        let clients = self.clients.iter().map(|name| Revocations::holder("client", name));
        let admins = self.admins.iter().map(|name| Revocations::holder("admin", name));
        let zone = |it: &ServerConfig| (it.id, self.zones.get(&it.id).cloned());
        let settings = ClusterSettings {
            servers: self.servers.iter().map(zone).collect(),
            identities: clients.chain(admins).collect(),
            access: self.access.clone(),
            keys: self.key_rules.0.iter().cloned().collect(),
            elastic: self.elastic,
        };
        settings.normalized()
    }

    /// Settings that are accepted but should be changed, each with its place and remedy.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The client or admin called `name`.
    #[must_use]
    pub fn client_or_admin(&self, name: &str) -> Option<Identity> {
        let role = if self.clients.iter().any(|client| client == name) {
            PartyRole::Client
        } else if self.admins.iter().any(|admin| admin == name) {
            PartyRole::Admin
        } else {
            return None;
        };
        Some(self.party(role, name))
    }

    /// The metaserver's identity.
    #[must_use]
    pub fn meta_identity(&self) -> Identity {
        self.party(PartyRole::Meta, META_ID)
    }

    /// The identity of a server, whether listed or not.
    #[must_use]
    pub fn server_identity(&self, id: ServerId) -> Identity {
        self.party(PartyRole::Server, &id.0.to_string())
    }

    /// All parties that need a certificate: the metaserver, the servers, clients and admins.
    #[must_use]
    pub fn identities(&self) -> Vec<Identity> {
        let servers = self.servers.iter().map(|server| self.server_identity(server.id));
        let clients = self.clients.iter().map(|name| self.party(PartyRole::Client, name));
        let admins = self.admins.iter().map(|name| self.party(PartyRole::Admin, name));
        std::iter::once(self.meta_identity()).chain(servers).chain(clients).chain(admins).collect()
    }

    /// The folder of the certificates.
    #[must_use]
    pub fn certs(&self) -> &Path {
        &self.certs
    }

    /// The certificate of the cluster's CA, which all parties trust.
    #[must_use]
    pub fn ca_file(&self) -> PathBuf {
        self.certs.join("ca.pem")
    }

    /// The CA's private key; only `tools/certs` needs it.
    #[must_use]
    pub fn ca_key_file(&self) -> PathBuf {
        self.certs.join("ca.key")
    }

    /// Where the certificate and the key of `identity` are.
    #[must_use]
    pub fn credential_files(&self, identity: &Identity) -> CredentialFiles {
        let stem = identity.file_stem();
        CredentialFiles {
            certificate: self.certs.join(format!("{stem}.pem")),
            key: self.certs.join(format!("{stem}.key")),
        }
    }

    /// An identity of this cluster; `id` was checked when the file was read.
    fn party(&self, role: PartyRole, id: &str) -> Identity {
        Identity { cluster: self.name.clone(), role, id: id.to_owned() }
    }
}
