//! Starts a client from `ClientOptions`.
//!
//! All fields of that struct are public and frozen, so it can carry only socket addresses, and not
//! the configuration that they came from. `from_config` therefore resolves host names once, and
//! appends the standby metaservers to `endpoints`. In the default layout, where `certs` is next to
//! `cluster.toml`, `connect` also finds the file again, and then follows it as a builder's client
//! does.

use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;

use tandem_config::{Address, AddressBook, ClusterConfig};

use crate::connect::addresses::{Resolver, listed_endpoints};
use crate::{Client, ClientBuilder, ClientOptions, ConnectError, Endpoint};

impl ClientOptions {
    /// Builds the options for the client or admin named `name` in `config`. This blocks while it
    /// resolves the host names in the configuration.
    ///
    /// A client with these options notices later changes of DNS records or of the file only if the
    /// file is `cluster.toml` in the parent directory of the certificates.
    /// [`Client::builder`] has no such restriction.
    ///
    /// # Errors
    /// [`ConnectError::UnknownName`] if the configuration does not define `name`.
    pub fn from_config(config: &ClusterConfig, name: &str) -> Result<ClientOptions, ConnectError> {
        let mut options = ClientOptions::listed(config, name)?;
        let book = AddressBook::new(config);
        options.endpoints.clear();
        for (Endpoint { identity, .. }, party) in listed_endpoints(config) {
            let endpoint = |it: Address| {
                let address = resolve(&it).into_iter().min_by_key(SocketAddr::is_ipv6);
                Endpoint {
                    identity: identity.clone(),
                    address: address.unwrap_or(it.or_unspecified()),
                }
            };
            options.endpoints.extend(book.find_all(party).into_iter().map(endpoint));
        }
        let first = options.endpoints.iter().find(|it| it.identity == options.metaserver.identity);
        options.metaserver = first.expect("the metaserver is listed").clone();
        Ok(options)
    }
}

impl From<ClientOptions> for ClientBuilder {
    fn from(mut options: ClientOptions) -> ClientBuilder {
        let mut resolver =
            find_config(&options).map(|it| follow(&it, &options)).unwrap_or_default();
        if options.endpoints.contains(&options.metaserver) {
            // Dialling the metaserver races all of its addresses, so one endpoint is enough.
            let first = &options.metaserver;
            let is_standby = |it: &mut Endpoint| it.identity == first.identity && it != first;
            let standbys = options.endpoints.extract_if(.., is_standby);
            resolver.metaservers = std::iter::once(first.clone()).chain(standbys).collect();
        }
        ClientBuilder::new(options, resolver)
    }
}

/// Loads the `cluster.toml` whose `certs` directory contains the options' credentials.
fn find_config(options: &ClientOptions) -> Option<ClusterConfig> {
    [&options.authority, &options.certificate].into_iter().find_map(|file| {
        let certs = file.parent()?;
        let config = ClusterConfig::load(certs.parent()?.join("cluster.toml")).ok()?;
        (config.name() == options.cluster && config.ca_file().parent() == Some(certs))
            .then_some(config)
    })
}

/// Binds the endpoints to the entries of `config`, except those that the application has changed.
fn follow(config: &ClusterConfig, options: &ClientOptions) -> Resolver {
    let book = AddressBook::new(config);
    let mut listed = Vec::new();
    for (entry, party) in listed_endpoints(config) {
        let resolved = book.find(party).map(|it| resolve(&it)).unwrap_or_default();
        let is_entry = |it: &&Endpoint| {
            it.identity == entry.identity
                && (it.address == entry.address || resolved.contains(&it.address))
        };
        let endpoints = options.endpoints.iter().chain([&options.metaserver]);
        listed.extend(endpoints.filter(is_entry).map(|it| (it.clone(), party)));
    }
    Resolver { book: Some(Arc::new(book)), listed, metaservers: Vec::new() }
}

/// Returns no address for a name that does not resolve yet; dialling it reports the failure.
fn resolve(address: &Address) -> Vec<SocketAddr> {
    address.to_string().to_socket_addrs().map(Vec::from_iter).unwrap_or_default()
}

impl Client {
    /// Creates a client and starts its I/O thread. Connections are opened on first use, so this
    /// succeeds even if the cluster is unreachable.
    ///
    /// # Errors
    /// The options or credentials are invalid, or a thread or socket cannot be created.
    pub fn connect(options: ClientOptions) -> Result<Client, ConnectError> {
        ClientBuilder::from(options).connect()
    }

    /// Creates a client without an I/O thread. The returned future performs the I/O: spawn it on
    /// the Tokio `LocalRuntime` or `LocalSet` that runs the tasks using the client.
    ///
    /// This avoids two thread handoffs per operation, which account for most of the latency outside
    /// the network, and suits thread-per-core applications. A task that blocks the thread also
    /// blocks the client. The future completes when the client is closed. Dropping the future fails
    /// the operations in flight with [`Error::Closed`](crate::Error::Closed).
    ///
    /// ```no_run
    /// # use tandem::client::{Client, ClientOptions, ConnectError};
    /// # async fn example(options: ClientOptions) -> Result<(), Box<dyn std::error::Error>> {
    /// let (client, running) = Client::connect_local(options)?;
    /// tokio::task::spawn_local(running);
    /// client.session().put("greeting", "hello").await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The options or credentials are invalid.
    pub fn connect_local(
        options: ClientOptions,
    ) -> Result<(Client, impl Future<Output = ()>), ConnectError> {
        ClientBuilder::from(options).connect_local()
    }

    /// Like [`Client::connect_local`], but uses `random` instead of a random seed. Available only
    /// in test builds.
    ///
    /// # Errors
    /// The options or credentials are invalid.
    #[cfg(feature = "hooks")]
    pub fn connect_here(
        options: ClientOptions,
        random: u128,
    ) -> Result<(Client, impl Future<Output = ()>), ConnectError> {
        ClientBuilder::from(options).connect_seeded(random)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: options from a configuration keep its host names and respect the application's
    //! changes.
    //! Method: one configuration under its default file name and under another.

    use super::*;

    fn options(directory: &tempfile::TempDir, file: &str) -> ClientOptions {
        let path = directory.path().join(file);
        let text = "[cluster]\nname = \"c\"\nreplicas = 1\n[meta]\nlisten = \"127.0.0.1:4\"\n\
                    client_listen = \"localhost:5\"\n[[server]]\nid = 1\n\
                    workers = [\"127.0.0.1:6\"]\n[[client]]\nname = \"app\"\n";
        std::fs::write(&path, text).expect("the directory is writable");
        let config = ClusterConfig::load(&path).expect("the file is valid");
        ClientOptions::from_config(&config, "app").expect("the client is listed")
    }

    /// The addresses that a client with these options dials for its metaserver.
    fn dialled(options: &ClientOptions) -> Vec<String> {
        let resolver = find_config(options).map(|it| follow(&it, options)).unwrap_or_default();
        resolver.find(&options.metaserver).iter().map(Address::to_string).collect()
    }

    #[test]
    fn the_default_layout_keeps_host_names() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut options = options(&directory, "cluster.toml");
        assert_eq!(dialled(&options), ["localhost:5"]);
        options.metaserver.address = ([127, 0, 0, 9], 5).into();
        assert_eq!(dialled(&options), ["127.0.0.9:5"], "the application's address has priority");
    }

    #[test]
    fn another_layout_resolves_host_names_once() {
        let directory = tempfile::tempdir().expect("a directory");
        assert_eq!(dialled(&options(&directory, "production.toml")), ["127.0.0.1:5"]);
    }
}
