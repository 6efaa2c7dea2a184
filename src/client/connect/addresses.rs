//! The current addresses of a configuration's endpoints.
//!
//! `ClientOptions` names each endpoint by a socket address, which a program may set itself. For
//! endpoints that come from a `cluster.toml`, this module keeps their entry in that file. The names
//! in the file are looked up at every dial, and the file is read again once it has changed.

use std::sync::{Arc, Mutex, PoisonError};

use tandem_config::{Address, AddressBook, Party};

use super::transport::Endpoint;

/// One entry for each endpoint of every configuration that this process has used.
static KNOWN: Mutex<Vec<Place>> = Mutex::new(Vec::new());

struct Place {
    endpoint: Endpoint,
    party: Party,
    book: Arc<AddressBook>,
}

/// Records that `endpoint` is `party` of this configuration.
pub(crate) fn note(endpoint: &Endpoint, party: Party, book: &Arc<AddressBook>) {
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    known.retain(|it| it.endpoint != *endpoint);
    known.push(Place { endpoint: endpoint.clone(), party, book: book.clone() });
}

/// The current address of `endpoint`; several if it is one of several metaservers.
pub(crate) fn find(endpoint: &Endpoint) -> Vec<Address> {
    let known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    let place = known.iter().find(|it| it.endpoint == *endpoint);
    let found = place.map(|it| it.book.find_all(it.party)).unwrap_or_default();
    if !found.is_empty() {
        return found;
    }
    // The endpoint comes from a view, or from the program.
    let mut listed = known.iter().rev().filter(|it| it.endpoint.identity == endpoint.identity);
    let name = listed.find_map(|it| match it.party {
        Party::Server(id) => it.book.name_for_loopback(id, endpoint.address),
        Party::Meta | Party::MetaForClients => None,
    });
    vec![name.unwrap_or_else(|| endpoint.address.into())]
}

/// Whether a new dial of `endpoint` would go to the same place as one to `dialled`. That is not
/// known of a name.
pub(crate) fn is_still_at(endpoint: &Endpoint, dialled: &[Address]) -> bool {
    dialled.iter().all(|it| it.ip().is_some()) && find(endpoint) == dialled
}

#[cfg(test)]
mod tests {
    //! Goal: a link is kept only for a server that the file still lists at the same IP address.
    //! Method: one file, in which a server moves.

    use tandem_config::ClusterConfig;
    use tandem_protocol::types::ServerId;

    use super::*;

    #[test]
    fn a_server_that_moves_in_the_file_is_not_where_it_was() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("cluster.toml");
        let list = |address: &str| {
            let text = format!(
                "[cluster]\nname = \"moves\"\nreplicas = 1\n[meta]\nlisten = \"127.0.0.1:4\"\n\
                 client_listen = \"127.0.0.1:5\"\n[[server]]\nid = 1\nworkers = [\"{address}\"]\n"
            );
            std::fs::write(&path, text).expect("it can be written");
        };
        list("127.0.0.1:6");
        let book = Arc::new(AddressBook::new(&ClusterConfig::load(&path).expect("it is right")));
        let endpoint = Endpoint::server("moves", ServerId(1), ([127, 0, 0, 1], 6).into());
        note(&endpoint, Party::Server(ServerId(1)), &book);
        let dialled = find(&endpoint);
        assert!(is_still_at(&endpoint, &dialled));
        list("127.0.0.22:6");
        assert!(!is_still_at(&endpoint, &dialled));
        list("server-1.example.org:6");
        assert!(!is_still_at(&endpoint, &find(&endpoint)), "a name may lead elsewhere by now");
    }
}
