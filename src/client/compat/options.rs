//! Starts a client from `ClientOptions`.
//!
//! All fields of that struct are public and frozen, so it can carry only socket addresses, and not
//! the configuration that they came from. A released client nevertheless resolves host names at
//! every dial, knows the standby metaservers and follows changes of the file. To preserve that,
//! `from_config` leaves its `EndpointResolver` in a table, where `connect` finds it by the
//! endpoints. `Client::builder` passes the resolver directly, and never uses the table.

use std::sync::{Mutex, PoisonError};

use tandem_config::ClusterConfig;

use crate::connect::addresses::EndpointResolver;
use crate::{Client, ClientBuilder, ClientOptions, ConnectError};

/// One resolver for each distinct list of endpoints that `from_config` has returned, oldest first.
static RESOLVERS: Mutex<Vec<EndpointResolver>> = Mutex::new(Vec::new());

impl ClientOptions {
    /// Builds the options for the client or admin named `name` in `config`. New code should use
    /// [`Client::builder`].
    ///
    /// # Errors
    /// [`ConnectError::UnknownName`] if the configuration does not define `name`.
    pub fn from_config(config: &ClusterConfig, name: &str) -> Result<ClientOptions, ConnectError> {
        let options = ClientOptions::listed(config, name)?;
        let resolver = EndpointResolver::of(config);
        let mut resolvers = RESOLVERS.lock().unwrap_or_else(PoisonError::into_inner);
        resolvers.retain(|it| it.listed != resolver.listed);
        resolvers.push(resolver);
        Ok(options)
    }
}

impl From<ClientOptions> for ClientBuilder {
    fn from(options: ClientOptions) -> ClientBuilder {
        let resolver = resolver_for(&options);
        ClientBuilder::new(options, resolver)
    }
}

/// Returns the latest resolver that has the most endpoints in common with `options`. The
/// application may have changed or removed some of them.
fn resolver_for(options: &ClientOptions) -> EndpointResolver {
    let is_used = |it: &&_| options.endpoints.contains(it) || options.metaserver == **it;
    let shared = |it: &&EndpointResolver| it.listed.iter().map(|it| &it.0).filter(is_used).count();
    let resolvers = RESOLVERS.lock().unwrap_or_else(PoisonError::into_inner);
    resolvers.iter().filter(|it| shared(it) > 0).max_by_key(shared).cloned().unwrap_or_default()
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
    /// # use tandem_client::{Client, ClientOptions, ConnectError};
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
    //! changes. Extreme limits cause no panic.
    //! Method: one configuration under a file name that is not the default.

    use tandem_config::Address;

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
        resolver_for(options).find(&options.metaserver).iter().map(Address::to_string).collect()
    }

    #[test]
    fn options_keep_the_host_names_of_any_file() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut options = options(&directory, "production.toml");
        assert_eq!(dialled(&options), ["localhost:5"]);
        options.endpoints.clear();
        assert_eq!(dialled(&options), ["localhost:5"]);
        options.metaserver.address = ([127, 0, 0, 9], 5).into();
        assert_eq!(dialled(&options), ["127.0.0.9:5"], "the application's address has priority");
    }

    #[test]
    fn an_outstanding_max_of_zero_is_refused_and_a_huge_one_is_capped() {
        let directory = tempfile::tempdir().expect("a directory");
        let options = options(&directory, "production.toml");
        let client =
            |outstanding_max| Client::new(&ClientOptions { outstanding_max, ..options.clone() }, 1);
        assert!(matches!(client(0), Err(ConnectError::NotStarted { .. })));
        let (client, _mailbox) = client(usize::MAX).expect("the limit is capped");
        drop(client.session());
    }
}
