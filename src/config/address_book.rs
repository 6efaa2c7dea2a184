//! Looks up the current addresses of a cluster's processes, which may move while this process runs.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tandem_protocol::types::ServerId;

use super::{Address, ClusterConfig, ReloadableConfig};

/// A process whose address can be looked up in an [`AddressBook`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Party {
    /// The metaserver's port for servers.
    Meta,
    /// The metaserver's port for clients.
    MetaForClients,
    /// The first worker of a server.
    Server(ServerId),
}

/// The addresses in a `cluster.toml`. The file is reloaded when it changes.
#[derive(Debug)]
pub struct AddressBook {
    file: Mutex<ReloadableConfig>,
}

impl AddressBook {
    #[must_use]
    pub fn new(config: &ClusterConfig) -> AddressBook {
        AddressBook { file: Mutex::new(ReloadableConfig::new(config)) }
    }

    /// The advertised address of `party`, or `None` if it is not listed. If the file has become
    /// invalid or names a different cluster, the previous addresses remain in use.
    #[must_use]
    pub fn find(&self, party: Party) -> Option<Address> {
        self.find_all(party).into_iter().next()
    }

    /// Like [`find`](Self::find), but includes standby metaservers.
    #[must_use]
    pub fn find_all(&self, party: Party) -> Vec<Address> {
        let file = self.current();
        let addresses = file.config().addresses();
        let metaservers = || {
            let standbys = file.config().standbys().iter().map(|it| &it.addresses);
            std::iter::once(&addresses.meta).chain(standbys)
        };
        match party {
            Party::Meta => metaservers().map(|it| it.advertise.clone()).collect(),
            Party::MetaForClients => metaservers().map(|it| it.client_advertise.clone()).collect(),
            Party::Server(id) => {
                let server = addresses.servers.get(&id);
                server.and_then(|it| it.advertise.first()).cloned().into_iter().collect()
            }
        }
    }

    /// The listed name to dial instead of `advertised`, if server `id` advertises a loopback
    /// address. The name resolves to that address only on the server's own machine.
    #[doc(hidden)]
    pub fn name_for_loopback(&self, id: ServerId, advertised: SocketAddr) -> Option<Address> {
        if !advertised.ip().is_loopback() {
            return None;
        }
        let file = self.current();
        let listed = &file.config().addresses().servers.get(&id)?.advertise;
        listed.iter().find(|it| it.may_be_remote_name() && it.port() == advertised.port()).cloned()
    }

    /// The configuration, reloaded if the file has changed.
    fn current(&self) -> MutexGuard<'_, ReloadableConfig> {
        let mut file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        if file.has_changed() {
            // After an error, the previous addresses stay in use.
            let _ = file.reload();
        }
        file
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a moved process is found at its new address. A file that is invalid, missing or for
    //! another cluster changes nothing.
    //! Method: one file that is rewritten repeatedly.

    use super::*;

    fn text(name: &str, meta: &str) -> String {
        format!(
            "[cluster]\nname = \"{name}\"\nreplicas = 1\n[meta]\nlisten = \"{meta}\"\n\
             client_listen = \"127.0.0.1:5\"\n[[server]]\nid = 1\nworkers = [\"127.0.0.1:6\"]\n"
        )
    }

    #[test]
    fn a_changed_file_is_read_again() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("cluster.toml");
        let write = |text: &str| std::fs::write(&path, text).expect("it can be written");
        write(&text("one", "127.0.0.1:4"));
        let book = AddressBook::new(&ClusterConfig::load(&path).expect("the file is valid"));
        let meta = || book.find(Party::Meta).expect("it is listed").to_string();
        assert_eq!(meta(), "127.0.0.1:4");
        write(&text("one", "moved.example.org:40"));
        assert_eq!(meta(), "moved.example.org:40");
        for useless in [&text("another", "127.0.0.1:400"), "not a cluster"] {
            write(useless);
            assert_eq!(meta(), "moved.example.org:40");
        }
        std::fs::remove_file(&path).expect("the file exists");
        assert_eq!(meta(), "moved.example.org:40");
        let server = |id| book.find(Party::Server(ServerId(id))).map(|it| it.to_string());
        assert_eq!((server(1), server(2)), (Some("127.0.0.1:6".to_owned()), None));
    }
}
