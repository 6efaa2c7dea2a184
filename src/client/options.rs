//! Where a client finds its cluster, and which credentials and limits it uses.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::places;
use super::transport::Endpoint;
use crate::config::{AddressBook, ClusterConfig, Party};
use crate::identity::Identity;
use crate::wire;

/// The most connections of one client to each worker. A server accepts 4,096 in all.
pub const CONNECTIONS_MAX: u16 = 1_024;

/// Where a client finds its cluster, and which credentials and limits it uses.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The cluster's name, as in its certificates.
    pub cluster: String,
    /// The metaserver's address for clients.
    pub metaserver: Endpoint,
    /// The endpoints that provide the view: the servers, and the metaserver last.
    pub endpoints: Vec<Endpoint>,
    /// The certificate of the authority that issues all parties' certificates, in PEM.
    pub authority: PathBuf,
    /// This client's certificate and its key, in PEM.
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The cluster's limits on keys and values.
    pub limits: wire::Limits,
    /// The timeout of operations, unless a session has another.
    pub timeout: Duration,
    /// Operations that a session may have in flight.
    pub outstanding_max: usize,
    /// Connections to each worker of a server, 1 to `CONNECTIONS_MAX`. Session number i of the
    /// client uses connection i modulo this, which is dialled when first needed. One connection is
    /// best for most programs, because the requests of all sessions then leave together. More
    /// connections help if sessions must not wait for one another: a connection delivers its bytes
    /// in order, and is lost as a whole. Questions for the view and to the metaserver need no
    /// connections of their own.
    pub connections: u16,
}

/// Why a client could not be made.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ConnectError {
    /// The configuration lists neither a client nor an admin of this name.
    UnknownName { name: String, known: Vec<String> },
    /// `ClientOptions::connections` is 0 or beyond `CONNECTIONS_MAX`.
    Connections { asked: u16 },
    /// The credentials cannot be used, or this machine refuses what the client needs.
    NotStarted { reason: String },
}

impl std::error::Error for ConnectError {}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConnectError::UnknownName { known, .. } if known.is_empty() => write!(
                f,
                "the configuration defines no clients; add a [[client]] section with a name, then \
                 run `tandem-certs init`"
            ),
            ConnectError::UnknownName { name, known } => write!(
                f,
                "the configuration has no client or admin named \"{name}\" (defined: {}); add a \
                 [[client]] section with that name, then run `tandem-certs init`",
                known.join(", ")
            ),
            ConnectError::Connections { asked } => write!(
                f,
                "invalid number of connections per worker: {asked}; `ClientOptions::connections` \
                 must be between 1 and {CONNECTIONS_MAX}"
            ),
            ConnectError::NotStarted { reason } => write!(f, "cannot start the client: {reason}"),
        }
    }
}

impl ClientOptions {
    /// The client or admin called `name` in `config`.
    ///
    /// # Errors
    /// The configuration lists no client or admin of this name.
    pub fn from_config(config: &ClusterConfig, name: &str) -> Result<ClientOptions, ConnectError> {
        let identity: Identity = config.client_or_admin(name).ok_or_else(|| {
            let known = config.clients().iter().chain(config.admins()).cloned().collect();
            ConnectError::UnknownName { name: name.to_owned(), known }
        })?;
        let files = config.credential_files(&identity);
        let book = Arc::new(AddressBook::new(config));
        let metaserver =
            Endpoint { identity: config.meta_identity(), address: config.meta().client_advertise };
        places::note(&metaserver, Party::MetaForClients, &book);
        let servers = config.servers().iter().filter_map(|server| {
            let &address = server.advertise.first()?;
            let endpoint = Endpoint { identity: config.server_identity(server.id), address };
            places::note(&endpoint, Party::Server(server.id), &book);
            Some(endpoint)
        });
        let limits = config.limits();
        Ok(ClientOptions {
            cluster: config.name().to_owned(),
            endpoints: servers.chain([metaserver.clone()]).collect(),
            metaserver,
            authority: config.ca_file(),
            certificate: files.certificate,
            key: files.key,
            limits: wire::Limits {
                key_bytes_max: limits.key_bytes_max,
                value_bytes_max: limits.value_bytes_max,
            },
            timeout: Duration::from_secs(5),
            outstanding_max: 4_096,
            connections: 1,
        })
    }
}
