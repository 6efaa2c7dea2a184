//! Where a client finds its cluster, and which credentials and limits it uses.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use tandem_config::{Address, ClusterConfig, CredentialFiles, Limits};
use tandem_protocol::identity::{Identity, IdentityRole, META_ID};
use tandem_protocol::wire;

use crate::connect::addresses::listed_endpoints;
use crate::connect::transport::Endpoint;

/// The upper limit for [`ClientOptions::connections`].
pub const CONNECTIONS_MAX: u16 = 1_024;

/// The default timeout of an operation.
pub const TIMEOUT: Duration = Duration::from_secs(5);

/// Addresses, credentials and limits for a [`Client`](crate::Client).
///
/// New applications should use [`Client::builder`](crate::Client::builder), because this struct
/// cannot gain fields. Create the options with [`ClientOptions::from_config`], then change fields
/// as needed.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The cluster name. It must match the name in the certificates.
    pub cluster: String,
    /// The metaserver's client endpoint.
    pub metaserver: Endpoint,
    /// The endpoints from which the client discovers the cluster topology: the servers, followed by
    /// the metaserver.
    pub endpoints: Vec<Endpoint>,
    /// The path of the CA certificate (PEM).
    pub authority: PathBuf,
    /// The path of the client's certificate (PEM).
    pub certificate: PathBuf,
    /// The path of the client's private key (PEM).
    pub key: PathBuf,
    /// The cluster's maximum key and value sizes.
    pub limits: wire::Limits,
    /// The timeout of each operation, including retries. Default: 5 s.
    /// [`Session::with_timeout`](crate::Session::with_timeout) overrides it.
    pub timeout: Duration,
    /// The maximum number of operations in flight per session. Default: 4,096.
    pub outstanding_max: usize,
    /// The number of connections to each server worker, from 1 to [`CONNECTIONS_MAX`]. Default: 1.
    ///
    /// Sessions are assigned to connections round-robin, and each connection is opened on first
    /// use. One connection suits most applications, because requests from all sessions then share
    /// packets. More connections avoid head-of-line blocking between sessions, and limit how many
    /// sessions a lost connection affects. Topology and metaserver requests need no dedicated
    /// connections.
    pub connections: u16,
}

/// The error returned when a client cannot be created.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ConnectError {
    /// The configuration has no client or admin named `name`. `known` lists the defined names.
    UnknownName { name: String, known: Vec<String> },
    /// [`ClientOptions::connections`] is 0 or greater than [`CONNECTIONS_MAX`].
    Connections { asked: u16 },
    /// The credentials are unusable, or the operating system denied a resource such as a thread or
    /// a socket.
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
                "the configuration has no client or admin named \"{name}\" (defined: {}); use one \
                 of these names, or add a [[client]] section and run `tandem-certs init`",
                known.join(", ")
            ),
            ConnectError::Connections { asked } => write!(
                f,
                "invalid number of connections per worker: {asked}; `connections` \
                 must be between 1 and {CONNECTIONS_MAX}"
            ),
            ConnectError::NotStarted { reason } => write!(f, "cannot start the client: {reason}"),
        }
    }
}

impl ClientOptions {
    /// Returns the default options for `name`. An endpoint with a host name has the IP address
    /// `0.0.0.0`, which a `EndpointResolver` replaces when it is dialled.
    pub(crate) fn listed(
        config: &ClusterConfig,
        name: &str,
    ) -> Result<ClientOptions, ConnectError> {
        let identity: Identity = config.client_or_admin(name).ok_or_else(|| {
            let known = config.clients().iter().chain(config.admins()).cloned().collect();
            ConnectError::UnknownName { name: name.to_owned(), known }
        })?;
        Ok(ClientOptions::of_cluster(config, config.ca_file(), config.credential_files(&identity)))
    }

    /// Returns the default options for the addresses and limits in `config`.
    pub(crate) fn of_cluster(
        config: &ClusterConfig,
        authority: PathBuf,
        files: CredentialFiles,
    ) -> ClientOptions {
        let endpoints = listed_endpoints(config).map(|(endpoint, _)| endpoint).collect();
        ClientOptions::new(endpoints, config.limits(), authority, files)
    }

    /// Returns the default options for a client that knows only a metaserver. Its frames may be as
    /// large as those of any cluster, because the limits can be raised while it runs.
    pub(crate) fn of_metaserver(
        cluster: &str,
        address: &Address,
        authority: PathBuf,
        files: CredentialFiles,
    ) -> ClientOptions {
        let (cluster, id) = (cluster.to_owned(), META_ID.to_owned());
        let identity = Identity { cluster, role: IdentityRole::Meta, id };
        let metaserver = Endpoint { identity, address: address.or_unspecified() };
        ClientOptions::new(vec![metaserver], Limits::MAX, authority, files)
    }

    fn new(
        endpoints: Vec<Endpoint>,
        Limits { key_bytes_max, value_bytes_max }: Limits,
        authority: PathBuf,
        CredentialFiles { certificate, key }: CredentialFiles,
    ) -> ClientOptions {
        let metaserver = endpoints.last().expect("the metaserver is listed last").clone();
        ClientOptions {
            cluster: metaserver.identity.cluster.clone(),
            endpoints,
            metaserver,
            authority,
            certificate,
            key,
            limits: wire::Limits { key_bytes_max, value_bytes_max },
            timeout: TIMEOUT,
            outstanding_max: 4_096,
            connections: 1,
        }
    }
}
