//! Loading and validation of `cluster.toml`.
//!
//! [`ClusterConfig::load`] returns either a fully validated configuration or an error with the
//! file, line, column, key and remedy. The file bootstraps a cluster. Once the cluster exists, the
//! state that the metaserver has stored takes precedence.
//!
//! A client does not need this file; see [`ClientConfig`].

mod access;
mod address;
mod address_book;
mod caches;
mod client;
mod config_file;
mod conflicts;
mod elastic;
mod error;
mod etcd;
mod example;
mod keys;
mod memory;
mod namespaces;
mod parse;
mod paths;
mod redis_users;
#[doc(hidden)]
pub mod schema;
mod section;
mod settings_file;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub use address::Address;
pub use address_book::{AddressBook, Party};
pub use client::ClientConfig;
#[doc(hidden)]
pub use client::{
    CertificateDirectory, ClusterLocation, CredentialSource, RequiredRole, ResolvedClientConfig,
};
#[doc(hidden)]
pub use config_file::{FileFingerprint, ReloadableConfig};
pub use error::ConfigError;
pub use etcd::{Etcd, Standby};
pub use example::loopback_example;
#[doc(hidden)]
pub use memory::WorkerMemory;
#[doc(hidden)]
pub use namespaces::DeclaredNamespace;
#[doc(hidden)]
pub use redis_users::RedisUser;
#[doc(hidden)]
pub use section::{bytes_of, redis_bytes_of};
pub use settings_file::SettingsDocument;

use tandem_protocol::identity::{Identity, IdentityRole, META_ID};
use tandem_protocol::limits;
pub use tandem_protocol::limits::KEY_SETS_MAX;
use tandem_protocol::message::{Access, KeyRules, ProcessLocation, Revocations};
use tandem_protocol::row::FormatVersion;
use tandem_protocol::settings::ElasticSettings;
use tandem_protocol::settings::{CacheRules, ClusterSettings};
use tandem_protocol::space::SpaceThresholds;
use tandem_protocol::text;
use tandem_protocol::time::Span;
use tandem_protocol::timing::Timing;
use tandem_protocol::types::ServerId;

/// The maximum file size. The largest possible cluster needs far less.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The default number of key sets (shards). It is high enough to spread a failed server's key sets
/// over a dozen other servers, and low enough for writes to be batched.
pub const KEY_SETS: u16 = 64;

/// The maximum number of workers per server.
pub const WORKERS_MAX: usize = 64;

/// The default number of bytes that a worker writes to its log between checkpoints.
pub const CHECKPOINT_LOG: u32 = 64 << 20;

/// The default time that a server can be down before its replicas are rebuilt on other servers. It
/// is longer than a process restart, because copying data is expensive.
pub const REPLACE_AFTER: Span = Span::from_millis(60_000);

/// The default time without requests after which a worker enters idle mode.
pub const IDLE_AFTER: Span = Span::from_millis(5_000);

/// A validated `cluster.toml`.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ClusterConfig {
    path: PathBuf,
    name: String,
    key_sets: u16,
    hash_tags: bool,
    initial_format: FormatVersion,
    metrics: Option<Address>,
    own_metrics: Option<SocketAddr>,
    own_location: ProcessLocation,
    metrics_credentials: Option<CredentialFiles>,
    replicas: usize,
    min_write_copies: usize,
    engine: Engine,
    checkpoint_log: Option<u32>,
    memory_budget: Option<u64>,
    watch_history: Option<u32>,
    timing: Timing,
    replace_after: Span,
    idle_after: Span,
    scrub_interval: Span,
    slow_request: Option<Span>,
    script_executors: usize,
    limits: Limits,
    /// At most `limits.value_bytes_max`.
    inline_bytes_max: u32,
    thresholds: SpaceThresholds,
    meta: MetaConfig,
    metaservers: etcd::MetaFailoverConfig,
    servers: Vec<ServerConfig>,
    /// The zone name of each server that has one.
    zones: BTreeMap<ServerId, String>,
    /// `replicas = "all"`.
    is_everywhere: bool,
    addresses: Addresses,
    certs: PathBuf,
    clients: Vec<String>,
    admins: Vec<String>,
    access: Access,
    key_rules: KeyRules,
    caches: CacheRules,
    elastic: ElasticSettings,
    warnings: Vec<String>,
}

/// The storage engine of the servers.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Engine {
    /// Data is stored on disk. Writes are synced before they are acknowledged.
    #[default]
    Durable,
    /// Data is stored in RAM. A server loses its replicas when it exits.
    Memory,
}

/// The maximum sizes of keys and values, in bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Limits {
    pub key_bytes_max: u32,
    pub value_bytes_max: u32,
}

impl Limits {
    /// The highest limits that a cluster can have: a frame must fit in a connection's buffers.
    #[doc(hidden)]
    pub const MAX: Limits = Limits { key_bytes_max: 64 << 10, value_bytes_max: 64 << 20 };
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { key_bytes_max: 1 << 10, value_bytes_max: 1 << 20 }
    }
}

/// The listen and advertised addresses of all processes, as host names or IP addresses.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Addresses {
    pub meta: MetaAddresses,
    pub servers: BTreeMap<ServerId, ServerAddresses>,
}

/// A metaserver's addresses, with host names preserved. [`MetaConfig`] describes the fields.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct MetaAddresses {
    pub listen: Address,
    pub advertise: Address,
    pub client_listen: Address,
    pub client_advertise: Address,
}

/// A server's addresses, one per worker, with host names preserved. See [`ServerConfig`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct ServerAddresses {
    pub workers: Vec<Address>,
    pub advertise: Vec<Address>,
}

/// A metaserver's settings. Servers and clients use separate ports, so that client load cannot
/// delay heartbeats. A host name appears here as `0.0.0.0`; [`Addresses`] has the name.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct MetaConfig {
    /// The UDP address on which the metaserver accepts servers.
    pub listen: SocketAddr,
    /// The address that servers connect to.
    pub advertise: SocketAddr,
    /// The UDP address on which the metaserver accepts clients.
    pub client_listen: SocketAddr,
    /// The address that clients connect to.
    pub client_advertise: SocketAddr,
    /// The state directory.
    pub state: PathBuf,
}

/// A server's settings. A host name appears here as `0.0.0.0`; [`Addresses`] has the name.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ServerConfig {
    pub id: ServerId,
    /// The UDP listen address of each worker. Never empty.
    pub workers: Vec<SocketAddr>,
    /// The advertised address of each worker, in the same order as `workers`.
    pub advertise: Vec<SocketAddr>,
    /// Whether the metaserver starts this server as a child process.
    pub spawn: bool,
    /// The state directory, which contains the server's lock file, log and data.
    pub state: PathBuf,
    /// The maximum size of the state directory in bytes. `None` allows the whole file system.
    pub disk_capacity: Option<u64>,
    /// The maximum bytes of keys and values with the memory engine. `None` means unlimited.
    pub memory_capacity: Option<u64>,
}

/// The paths of a certificate and its private key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CredentialFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl CredentialFiles {
    /// The files of `identity` in a certificate directory.
    fn in_directory(directory: &Path, identity: &Identity) -> CredentialFiles {
        let stem = identity.file_stem();
        CredentialFiles {
            certificate: directory.join(format!("{stem}.pem")),
            key: directory.join(format!("{stem}.key")),
        }
    }

    /// Where a sidecar with these files finds those of its Redis users.
    #[must_use]
    #[doc(hidden)]
    pub fn users_directory(&self) -> PathBuf {
        self.certificate.with_extension("users")
    }

    /// The files of a Redis user's client, which may be missing.
    #[must_use]
    #[doc(hidden)]
    pub fn of_user(&self, client: &str) -> CredentialFiles {
        let (cluster, id) = (String::new(), client.to_owned());
        let identity = Identity { cluster, role: IdentityRole::Client, id };
        let files = CredentialFiles::in_directory(&self.users_directory(), &identity);
        let is_own = files.certificate.file_name() == self.certificate.file_name();
        if is_own { self.clone() } else { files }
    }
}

/// Reads a configuration file in UTF-8 or UTF-16.
///
/// # Errors
/// The file cannot be read, or is not text.
#[doc(hidden)]
pub fn read_text(path: &Path) -> Result<String, ConfigError> {
    let unreadable = |cause| ConfigError::Unreadable { path: path.to_path_buf(), cause };
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(unreadable)?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let message = format!("the file is larger than {} MiB", FILE_BYTES_MAX >> 20);
        return Err(unreadable(io::Error::other(message)));
    }
    text::decode_file(bytes).map_err(|line| ConfigError::Wrong {
        path: path.to_path_buf(),
        line,
        column: 1,
        key: String::new(),
        problem: "the file is not valid UTF-8 or UTF-16".to_owned(),
        remedy: "save the file as UTF-8".to_owned(),
    })
}

impl ClusterConfig {
    /// Reads and validates the file at `path`.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid. The error describes the first problem.
    pub fn load(path: impl AsRef<Path>) -> Result<ClusterConfig, ConfigError> {
        let path = path.as_ref();
        ClusterConfig::parse(&read_text(path)?, path)
    }

    /// Parses and validates `text`. `path` appears in error messages, and relative paths are
    /// resolved against its directory.
    ///
    /// # Errors
    /// Fails if the text is invalid. The error describes the first problem.
    pub fn parse(text: &str, path: impl AsRef<Path>) -> Result<ClusterConfig, ConfigError> {
        parse::cluster(error::ConfigSource { path: path.as_ref(), text })
    }

    /// The path of the configuration file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The cluster name, which is part of every certificate identity.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The number of key sets (shards), from 1 to [`KEY_SETS_MAX`].
    #[must_use]
    pub fn key_sets(&self) -> u16 {
        self.key_sets
    }

    /// The address of this process's metrics endpoint. `None` until a metaserver or server has
    /// resolved its own addresses, or if metrics are disabled.
    #[must_use]
    pub fn metrics(&self) -> Option<SocketAddr> {
        self.own_metrics
    }

    /// The certificate and key for serving metrics over HTTPS.
    #[must_use]
    pub fn metrics_credentials(&self) -> Option<&CredentialFiles> {
        self.metrics_credentials.as_ref()
    }

    /// The metaserver's metrics address. Server N uses this port plus N.
    #[must_use]
    #[doc(hidden)]
    pub fn metrics_listen(&self) -> Option<&Address> {
        self.metrics.as_ref()
    }

    /// Returns this configuration with the process's own metrics address set.
    #[must_use]
    #[doc(hidden)]
    pub fn with_metrics(&self, address: Option<SocketAddr>) -> ClusterConfig {
        ClusterConfig { own_metrics: address, ..self.clone() }
    }

    /// Returns this configuration with the location that the process reports.
    #[must_use]
    #[doc(hidden)]
    pub fn with_location(self, own_location: ProcessLocation) -> ClusterConfig {
        ClusterConfig { own_location, ..self }
    }

    #[must_use]
    #[doc(hidden)]
    pub fn location(&self) -> &ProcessLocation {
        &self.own_location
    }

    /// The zone of each metaserver that has one, by ID.
    #[must_use]
    pub fn metaserver_zones(&self) -> &BTreeMap<u16, String> {
        &self.metaservers.zones
    }

    /// Whether keys that contain the same `{tag}` are placed in the same key set.
    #[must_use]
    pub fn hash_tags(&self) -> bool {
        self.hash_tags
    }

    /// The value of `initial_format`, which no longer has an effect.
    #[must_use]
    #[doc(hidden)]
    pub fn initial_format(&self) -> FormatVersion {
        self.initial_format
    }

    /// The number of replicas of each key set, from 1 to the number of servers.
    #[must_use]
    pub fn replicas(&self) -> usize {
        self.replicas
    }

    /// Whether every server has a replica of every key set (`replicas = "all"`).
    #[must_use]
    pub fn is_everywhere(&self) -> bool {
        self.is_everywhere
    }

    /// The zone (failure domain) of each server that has a zone, as a number.
    #[must_use]
    pub fn zones(&self) -> BTreeMap<ServerId, u16> {
        let names: BTreeSet<&String> = self.zones.values().collect();
        let numbers: BTreeMap<&String, u16> = names.into_iter().zip(0..).collect();
        self.zones.iter().map(|(&server, name)| (server, numbers[name])).collect()
    }

    /// The minimum number of replicas that a key set needs to accept writes, from 1 to `replicas`.
    #[must_use]
    pub fn min_write_copies(&self) -> usize {
        self.min_write_copies
    }

    /// The storage engine.
    #[must_use]
    pub fn engine(&self) -> Engine {
        self.engine
    }

    /// The number of bytes that a worker writes to its log between checkpoints (durable engine
    /// only). A server's memory budget may lower it.
    #[must_use]
    pub fn checkpoint_log(&self) -> u32 {
        self.checkpoint_log.unwrap_or(CHECKPOINT_LOG)
    }

    /// The heartbeat interval, lease duration and timeouts.
    #[must_use]
    pub fn timing(&self) -> Timing {
        // A server that handles a large value sends no heartbeats.
        let suspect = self.timing.suspect + self.server_limits().large_read_allowance();
        Timing { suspect, ..self.timing }
    }

    /// The time that a server can be down before its replicas are rebuilt on other servers.
    #[must_use]
    pub fn replace_after(&self) -> Span {
        self.replace_after
    }

    /// The time from the end of a scrub to the start of the next one.
    #[must_use]
    pub fn scrub_interval(&self) -> Span {
        self.scrub_interval
    }

    /// The latency from which a server logs a request. `None` if the log is off.
    #[must_use]
    pub fn slow_request(&self) -> Option<Span> {
        self.slow_request
    }

    /// The most processes in which each worker runs scripts.
    #[must_use]
    pub fn script_executors(&self) -> usize {
        self.script_executors
    }

    /// The time without requests after which a worker enters idle mode.
    #[must_use]
    pub fn idle_after(&self) -> Span {
        // The metaserver must learn of the last change before the worker goes idle.
        self.idle_after.max(self.timing().suspect.scaled(2, 1))
    }

    /// The maximum sizes of keys and values.
    #[must_use]
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// The limits of the servers' state machines, derived from this configuration.
    #[must_use]
    pub fn server_limits(&self) -> limits::ServerLimits {
        let default = limits::ServerLimits::default();
        // By default the history holds at least two rows of the largest size.
        let history = default.watch_history_bytes_max.max(3 * self.inline_bytes_max as usize);
        limits::ServerLimits {
            watch_history_bytes_max: self.watch_history.map_or(history, |it| it as usize),
            key_bytes_max: self.limits.key_bytes_max,
            value_bytes_max: self.inline_bytes_max,
            paged_bytes_max: Some(self.limits.value_bytes_max)
                .filter(|&longest| longest > self.inline_bytes_max)
                .unwrap_or(0),
            min_write_copies: u16::try_from(self.min_write_copies).unwrap_or(u16::MAX),
            ..default
        }
    }

    /// The released form of `server_limits`.
    #[doc(hidden)]
    #[must_use]
    pub fn machine_limits(&self) -> tandem_protocol::wire::compat::released_api::Limits {
        self.server_limits().into()
    }

    /// The storage usage thresholds: `space_soft`, `space_high` and `space_hard`.
    #[must_use]
    pub fn thresholds(&self) -> SpaceThresholds {
        self.thresholds
    }

    /// The metaserver in the `[meta]` section.
    #[must_use]
    pub fn meta(&self) -> &MetaConfig {
        &self.meta
    }

    /// The `[etcd]` section, if present. It is also used to migrate the metaserver's state to etcd.
    #[must_use]
    pub fn etcd(&self) -> Option<&Etcd> {
        self.metaservers.etcd.as_ref()
    }

    /// Whether the metaserver stores its state in etcd instead of a local file.
    #[must_use]
    pub fn is_meta_in_etcd(&self) -> bool {
        self.metaservers.store == etcd::MetaStoreKind::Etcd
    }

    /// Whether each metaserver keeps a copy of the state, and a majority of them commits changes.
    #[must_use]
    pub fn is_meta_by_majority(&self) -> bool {
        self.metaservers.store == etcd::MetaStoreKind::Majority
    }

    /// The metaservers in `[[standby]]` sections. Only one metaserver is active at a time.
    #[must_use]
    pub fn standbys(&self) -> &[Standby] {
        &self.metaservers.standbys
    }

    /// The listen and advertised addresses of all processes.
    #[must_use]
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Returns this configuration with the metaserver's addresses and state directory replaced.
    #[must_use]
    pub fn with_meta(&self, meta: MetaConfig) -> ClusterConfig {
        ClusterConfig { meta, ..self.clone() }
    }

    /// Returns this configuration with `server` in place of the server that has the same ID.
    #[must_use]
    pub fn with_server(&self, server: ServerConfig) -> ClusterConfig {
        let mut config = self.clone();
        if let Some(listed) = config.servers.iter_mut().find(|it| it.id == server.id) {
            *listed = server;
        }
        config
    }

    /// All servers, sorted by ID. Never empty.
    #[must_use]
    pub fn servers(&self) -> &[ServerConfig] {
        &self.servers
    }

    /// The server with this ID, if the file lists it.
    #[must_use]
    pub fn server(&self, id: ServerId) -> Option<&ServerConfig> {
        let index = self.servers.binary_search_by_key(&id, |server| server.id).ok()?;
        Some(&self.servers[index])
    }

    /// The client names, in file order.
    #[must_use]
    pub fn clients(&self) -> &[String] {
        &self.clients
    }

    /// The admin names, in file order. No name is both a client and an admin.
    #[must_use]
    pub fn admins(&self) -> &[String] {
        &self.admins
    }

    /// The `[elastic]` settings for automatic rebalancing and scaling.
    #[must_use]
    pub fn elastic(&self) -> ElasticSettings {
        self.elastic
    }

    /// The `[[keys]]` rules, which enable primary-only acknowledgement for key prefixes.
    #[must_use]
    pub fn key_rules(&self) -> &KeyRules {
        &self.key_rules
    }

    /// The `[access]` rules: the permissions and quotas of each client.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.access
    }

    /// The settings that the metaserver stores for the whole cluster.
    #[must_use]
    #[doc(hidden)]
    pub fn cluster_settings(&self) -> ClusterSettings {
        let clients = self.clients.iter().map(|name| Revocations::holder("client", name));
        let admins = self.admins.iter().map(|name| Revocations::holder("admin", name));
        let zone = |it: &ServerConfig| (it.id, self.zones.get(&it.id).cloned());
        let settings = ClusterSettings {
            servers: self.servers.iter().map(zone).collect(),
            identities: clients.chain(admins).collect(),
            access: self.access.clone(),
            keys: self.key_rules.0.iter().cloned().collect(),
            caches: self.caches.clone(),
            elastic: self.elastic,
        };
        settings.normalized()
    }

    /// Warnings about settings that are valid but should be changed, each with a location and
    /// remedy.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The identity of the client or admin called `name`, if the file lists that name.
    #[must_use]
    pub fn client_or_admin(&self, name: &str) -> Option<Identity> {
        let role = if self.clients.iter().any(|client| client == name) {
            IdentityRole::Client
        } else if self.admins.iter().any(|admin| admin == name) {
            IdentityRole::Admin
        } else {
            return None;
        };
        Some(self.identity_of(role, name))
    }

    /// The metaserver's identity.
    #[must_use]
    pub fn meta_identity(&self) -> Identity {
        self.identity_of(IdentityRole::Meta, META_ID)
    }

    /// The identity of server `id`, even if the file does not list that server.
    #[must_use]
    pub fn server_identity(&self, id: ServerId) -> Identity {
        self.identity_of(IdentityRole::Server, &id.0.to_string())
    }

    /// All identities that need a certificate: the metaserver, servers, clients and admins.
    #[must_use]
    pub fn identities(&self) -> Vec<Identity> {
        let servers = self.servers.iter().map(|server| self.server_identity(server.id));
        let clients = self.clients.iter().map(|name| self.identity_of(IdentityRole::Client, name));
        let admins = self.admins.iter().map(|name| self.identity_of(IdentityRole::Admin, name));
        std::iter::once(self.meta_identity()).chain(servers).chain(clients).chain(admins).collect()
    }

    /// The certificate directory.
    #[must_use]
    pub fn certs(&self) -> &Path {
        &self.certs
    }

    /// The path of the cluster's CA certificate.
    #[must_use]
    pub fn ca_file(&self) -> PathBuf {
        self.certs.join("ca.pem")
    }

    /// The path of the CA's private key. Only `tandem-certs` needs this file.
    #[must_use]
    pub fn ca_key_file(&self) -> PathBuf {
        self.certs.join("ca.key")
    }

    /// The paths of the certificate and private key of `identity`.
    #[must_use]
    pub fn credential_files(&self, identity: &Identity) -> CredentialFiles {
        CredentialFiles::in_directory(&self.certs, identity)
    }

    /// An identity in this cluster. `id` was validated when the file was parsed.
    fn identity_of(&self, role: IdentityRole, id: &str) -> Identity {
        Identity { cluster: self.name.clone(), role, id: id.to_owned() }
    }
}
