//! Maps an endpoint to the addresses to dial.
//!
//! An `Endpoint` has one socket address, but its entry in `cluster.toml` may be a host name, may
//! have standbys, and may change while the client runs. Each client has its own `EndpointResolver`,
//! which knows the entry behind each of its initial endpoints.

use std::sync::Arc;

use tandem_config::{Address, AddressBook, ClusterConfig, Party};
use tandem_protocol::identity::IdentityRole;

use super::transport::Endpoint;

/// Finds the current addresses of a client's endpoints.
#[derive(Clone, Debug, Default)]
pub(crate) struct EndpointResolver {
    /// The configuration file, which is reloaded when it changes.
    pub(crate) book: Option<Arc<AddressBook>>,
    /// The endpoints that correspond to an entry of `book`.
    pub(crate) listed: Vec<(Endpoint, Party)>,
    /// The metaservers of a client without a `book`.
    metaservers: Vec<Address>,
}

/// Returns the first worker of each server of `config`, followed by the metaserver.
pub(crate) fn listed_endpoints(config: &ClusterConfig) -> impl Iterator<Item = (Endpoint, Party)> {
    let servers = config.servers().iter().filter_map(|server| {
        let (identity, &address) = (config.server_identity(server.id), server.advertise.first()?);
        Some((Endpoint { identity, address }, Party::Server(server.id)))
    });
    let metaserver =
        Endpoint { identity: config.meta_identity(), address: config.meta().client_advertise };
    servers.chain([(metaserver, Party::MetaForClients)])
}

impl EndpointResolver {
    /// Returns a resolver for `listed_endpoints(config)`.
    pub(crate) fn of(config: &ClusterConfig) -> EndpointResolver {
        let book = Some(Arc::new(AddressBook::new(config)));
        EndpointResolver { book, listed: listed_endpoints(config).collect(), metaservers: vec![] }
    }

    /// Returns a resolver that knows only the metaservers.
    pub(crate) fn of_metaservers(metaservers: Vec<Address>) -> EndpointResolver {
        EndpointResolver { metaservers, ..EndpointResolver::default() }
    }

    /// Returns the current address of `endpoint`. For a metaserver, returns the addresses of all
    /// metaservers.
    pub(crate) fn find(&self, endpoint: &Endpoint) -> Vec<Address> {
        if endpoint.identity.role == IdentityRole::Meta && !self.metaservers.is_empty() {
            return self.metaservers.clone();
        }
        let entry = self.listed.iter().find(|(it, _)| it == endpoint).zip(self.book.as_ref());
        let found = entry.map(|(&(_, party), book)| book.find_all(party)).unwrap_or_default();
        if !found.is_empty() {
            return found;
        }
        // The endpoint comes from a view, or from the application.
        let mut same_peer = self.listed.iter().filter(|(it, _)| it.identity == endpoint.identity);
        let name = same_peer.find_map(|&(_, party)| match party {
            Party::Server(id) => self.book.as_ref()?.name_for_loopback(id, endpoint.address),
            Party::Meta | Party::MetaForClients => None,
        });
        vec![name.unwrap_or_else(|| endpoint.address.into())]
    }

    /// Returns true if dialling `endpoint` now would reach the addresses in `dialled`. For a host
    /// name that is never certain.
    pub(crate) fn is_still_at(&self, endpoint: &Endpoint, dialled: &[Address]) -> bool {
        dialled.iter().all(|it| it.ip().is_some()) && self.find(endpoint) == dialled
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a link is kept only for a server that the file still lists at the same IP address.
    //! Method: one file, in which a server moves.

    use tandem_protocol::types::ServerId;

    use super::*;

    #[test]
    fn a_server_that_moves_in_the_file_is_not_where_it_was() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("cluster.toml");
        let list = |address: &str| {
            let text = format!(
                "[cluster]\nname = \"moves\"\nreplicas = 1\n[meta]\nlisten = \"127.0.0.1:4\"\n\
                 client_listen = \"127.0.0.1:5\"\n[[server]]\nid = 1\nworkers = [\"{address}\"]\n"
            );
            std::fs::write(&path, text).expect("it can be written");
        };
        list("127.0.0.1:6");
        let resolver = EndpointResolver::of(&ClusterConfig::load(&path).expect("it is right"));
        let endpoint = Endpoint::server("moves", ServerId(1), ([127, 0, 0, 1], 6).into());

        let dialled = resolver.find(&endpoint);
        assert!(resolver.is_still_at(&endpoint, &dialled));
        list("127.0.0.22:6");
        assert!(!resolver.is_still_at(&endpoint, &dialled));
        list("server-1.example.org:6");
        assert!(
            !resolver.is_still_at(&endpoint, &resolver.find(&endpoint)),
            "a name may lead elsewhere by now"
        );
    }
}
