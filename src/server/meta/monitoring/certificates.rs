//! How long the certificates of the cluster's processes are valid, as `status` shows it.
//!
//! The control thread learns this from servers, and the clients' thread reports it. It is not part
//! of the state machine, because no decision depends on it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tandem_net::{Connection, LiveCredentials};
use tandem_protocol::message::{CredentialFacts, CredentialsReport};
use tandem_protocol::types::{LinkId, ServerId};

/// What is known of each process. Clones share their content.
#[derive(Clone)]
pub struct CertificateExpiries {
    own: LiveCredentials,
    /// The servers that have a link, each with the link that its facts came from.
    servers: Arc<Mutex<BTreeMap<ServerId, (LinkId, CredentialFacts)>>>,
}

impl CertificateExpiries {
    pub fn new(own: LiveCredentials) -> CertificateExpiries {
        CertificateExpiries { own, servers: Arc::default() }
    }

    fn servers(&self) -> MutexGuard<'_, BTreeMap<ServerId, (LinkId, CredentialFacts)>> {
        self.servers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Handles a new link of a server. Until the server reports more, the certificate of its
    /// handshake counts. Servers of the first version never report more.
    pub fn on_connect(&self, server: ServerId, link: LinkId, connection: &Connection) {
        if let Some(shown) = connection.certificate() {
            let facts =
                CredentialFacts { ends: shown.valid_until, authority_ends: None, authorities: 0 };
            self.on_report(server, link, facts);
        }
    }

    pub fn on_report(&self, server: ServerId, link: LinkId, facts: CredentialFacts) {
        self.servers().insert(server, (link, facts));
    }

    pub fn on_disconnect(&self, server: ServerId, link: LinkId) {
        let mut servers = self.servers();
        // A newer link may have reported already.
        if servers.get(&server).is_some_and(|(of, _)| *of == link) {
            servers.remove(&server);
        }
    }

    pub fn report(&self) -> CredentialsReport {
        let servers = self.servers().iter().map(|(&id, &(_, facts))| (id, facts)).collect();
        CredentialsReport { metaserver: self.own.now().facts(), servers }
    }
}
