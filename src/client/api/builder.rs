//! Configures and starts a client.

use std::path::PathBuf;
use std::time::Duration;

use futures_util::FutureExt;
use tandem_config::{
    ClientConfig, ClusterConfig, ClusterLocation, CredentialFiles, RequiredRole,
    ResolvedClientConfig,
};
use tandem_net::LiveCredentials;
use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::FEATURES;

use super::credentials::ClientCredentials;
use super::handle::Client;
use super::options::{ClientOptions, ConnectError};
use super::start::draw;
use crate::connect::addresses::EndpointResolver;
use crate::connect::learned::{ClusterLimits, LearnedCluster};
use crate::connect::logins::NamespaceLogins;
use crate::connect::quic::{QuicOptions, QuicTransport};
use crate::connect::transport::Events;

/// Configures a [`Client`]. Create a builder with [`Client::from_config`] or [`Client::builder`].
///
/// ```no_run
/// # use std::time::Duration;
/// # use tandem_client::{Client, ClusterConfig};
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let config = ClusterConfig::load("cluster.toml")?;
/// let client = Client::builder(&config, "app")?.timeout(Duration::from_secs(2)).connect()?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    options: ClientOptions,
    quic: QuicOptions,
    paged_bytes_max: u32,
}

impl Client {
    /// Returns a builder for the endpoints and credentials in `config`. The client's identity and
    /// the name of its cluster are those in its certificate.
    ///
    /// ```no_run
    /// # use tandem_client::{Client, ClientConfig};
    /// # fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// // Reads TANDEM_ENDPOINTS, TANDEM_CACERT, TANDEM_CERT and TANDEM_KEY.
    /// let client = Client::from_config(&ClientConfig::from_env())?.connect()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// An option is missing or invalid, or the file or the credentials cannot be loaded.
    pub fn from_config(config: &ClientConfig) -> Result<ClientBuilder, ConnectError> {
        let config = config.resolve().map_err(|reason| ConnectError::NotStarted { reason })?;
        let credentials = ClientCredentials::select(&config, RequiredRole::ClientOnly)?;
        Ok(ClientBuilder::resolved(&config, &credentials))
    }

    /// Returns a builder for the client or admin named `name` in `config`.
    ///
    /// The client resolves the host names in the configuration at every connection attempt, knows
    /// the standby metaservers, and reloads the addresses when the file changes.
    ///
    /// # Errors
    /// [`ConnectError::UnknownName`] if the configuration does not define `name`.
    pub fn builder(config: &ClusterConfig, name: &str) -> Result<ClientBuilder, ConnectError> {
        Ok(ClientBuilder::listed(ClientOptions::listed(config, name)?, config))
    }
}

impl ClientBuilder {
    pub(crate) fn new(options: ClientOptions, resolver: EndpointResolver) -> ClientBuilder {
        let is_brief = false;
        let learns_limits = false;
        let learned = LearnedCluster::default();
        let quic = QuicOptions {
            resolver,
            is_brief,
            learns_limits,
            learned,
            logins: NamespaceLogins::default(),
            features: FEATURES,
        };
        ClientBuilder { options, quic, paged_bytes_max: 0 }
    }

    /// Unlike `Client::connect`, it knows which values are paged, and does not try to send them.
    fn listed(mut options: ClientOptions, config: &ClusterConfig) -> ClientBuilder {
        let limits @ ServerLimits { value_bytes_max, paged_bytes_max, .. } = config.server_limits();
        options.limits.value_bytes_max = value_bytes_max;
        let mut builder = ClientBuilder::new(options, EndpointResolver::of(config));
        builder.paged_bytes_max = paged_bytes_max;
        builder.quic.learns_limits = true;
        builder.quic.learned =
            LearnedCluster::with_limits(ClusterLimits { rows: limits.sizes(), paged_bytes_max });
        builder
    }

    /// The last step of [`Client::from_config`], for a caller that selects the credentials itself.
    #[doc(hidden)]
    pub fn resolved(config: &ResolvedClientConfig, own: &ClientCredentials) -> ClientBuilder {
        let authority = config.ca_file.clone();
        let files = own.files.clone();
        match &config.location {
            ClusterLocation::Listed(cluster) => {
                ClientBuilder::listed(ClientOptions::of_cluster(cluster, authority, files), cluster)
            }
            ClusterLocation::Endpoints(all) => {
                let cluster = config.cluster_name.as_ref().unwrap_or(&own.identity.cluster);
                let options = ClientOptions::of_metaserver(cluster, &all[0], authority, files);
                let resolver = EndpointResolver::of_metaservers(all.clone());
                let mut builder = ClientBuilder::new(options, resolver);
                builder.quic.learns_limits = true;
                builder
            }
        }
    }

    /// Sets the timeout of each operation, including retries. Default: 5 s.
    pub fn timeout(mut self, timeout: Duration) -> ClientBuilder {
        self.options.timeout = timeout;
        self
    }

    /// Sets the maximum number of operations in flight per session. Default: 4,096.
    pub fn outstanding_max(mut self, operations: usize) -> ClientBuilder {
        self.options.outstanding_max = operations;
        self
    }

    /// Sets the number of connections to each server worker; see [`ClientOptions::connections`].
    /// Default: 1.
    pub fn connections(mut self, connections: u16) -> ClientBuilder {
        self.options.connections = connections;
        self
    }

    /// Sets the path of the CA certificate (PEM). Default: the file in the `certs` directory.
    pub fn authority(mut self, path: impl Into<PathBuf>) -> ClientBuilder {
        self.options.authority = path.into();
        self
    }

    /// Sets the paths of the client's certificate and private key (PEM). Default: the files in the
    /// `certs` directory.
    pub fn credentials(
        mut self,
        certificate: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> ClientBuilder {
        (self.options.certificate, self.options.key) = (certificate.into(), key.into());
        self
    }

    /// Trades throughput for cheaper connections, for a process that sends a few requests and
    /// exits.
    #[doc(hidden)]
    pub fn short_lived(mut self) -> ClientBuilder {
        self.quic.is_brief = true;
        self
    }

    /// Shares the metaservers and the limits that the clients of `other` learn, as a clone does.
    #[doc(hidden)]
    pub fn learning_with(mut self, other: &ClientBuilder) -> ClientBuilder {
        self.quic.learned = other.quic.learned.clone();
        self
    }

    /// Presents these passwords of namespaces on every connection.
    #[doc(hidden)]
    pub fn with_logins(mut self, logins: NamespaceLogins) -> ClientBuilder {
        self.quic.logins = logins;
        self
    }

    /// Leaves `features` out of the handshake, so that tests can act as an older version.
    #[doc(hidden)]
    pub fn without_features(mut self, features: u64) -> ClientBuilder {
        self.quic.features &= !features;
        self
    }

    /// Creates the client and starts its I/O thread. Connections are opened on first use, so this
    /// succeeds even if the cluster is unreachable.
    ///
    /// # Errors
    /// The options or credentials are invalid, or a thread or socket cannot be created.
    pub fn connect(self) -> Result<Client, ConnectError> {
        let client = Client::start(&self.options, self.transport(draw()?)?)?;
        client.set_paged_bytes_max(self.paged_bytes_max);
        Ok(client)
    }

    /// Creates the client without an I/O thread; see [`Client::connect_local`].
    ///
    /// # Errors
    /// The options or credentials are invalid.
    pub fn connect_local(self) -> Result<(Client, impl Future<Output = ()>), ConnectError> {
        self.connect_seeded(draw()?)
    }

    pub(crate) fn connect_seeded(
        self,
        random: u128,
    ) -> Result<(Client, impl Future<Output = ()>), ConnectError> {
        let (client, event_loop) =
            Client::start_local(&self.options, random, self.transport(random)?)?;
        client.set_paged_bytes_max(self.paged_bytes_max);
        // Otherwise the caller's crate would compile the event loop again.
        Ok((client, event_loop.boxed_local()))
    }

    /// Loads the credentials, and returns a function that creates the transport on the I/O thread.
    fn transport(
        &self,
        random: u128,
    ) -> Result<impl FnOnce(Events) -> Result<QuicTransport, String> + Send + use<>, ConnectError>
    {
        let ClientOptions { authority, certificate, key, limits, .. } = &self.options;
        for (name, path) in [("authority", authority), ("certificate", certificate), ("key", key)] {
            CredentialFiles::check_path(name, path)
                .map_err(|reason| ConnectError::NotStarted { reason })?;
        }
        let credentials = LiveCredentials::load(authority, certificate, key)
            .map_err(|error| ConnectError::NotStarted { reason: error.to_string() })?;
        let limits = *limits;
        let quic = self.quic.clone();
        Ok(move |events| Ok(QuicTransport::new(credentials, limits, quic, random as u64, events)))
    }
}
