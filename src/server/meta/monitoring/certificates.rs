//! The certificate expiry times of the cluster's processes, for `status` and the metrics.
//!
//! The control thread receives them from servers, and the client thread reports them. They are not
//! part of the state machine, because no decision depends on them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tandem_net::{LiveCredentials, QuicConnection};
use tandem_protocol::message::{CertificateValidity, CredentialsReport};
use tandem_protocol::types::{LinkId, ServerId};

use crate::mutex::lock;

/// The certificate details of the metaserver and all connected servers. Clones share the state.
#[derive(Clone)]
pub struct CertificateExpiries {
    own: LiveCredentials,
    /// The connected servers, each with the link on which it reported.
    servers: Arc<Mutex<BTreeMap<ServerId, (LinkId, CertificateValidity)>>>,
}

impl CertificateExpiries {
    pub fn new(own: LiveCredentials) -> CertificateExpiries {
        CertificateExpiries { own, servers: Arc::default() }
    }

    /// Handles a new connection from a server. Its handshake certificate is used until the server
    /// sends a report, which the first release never does.
    pub fn on_connect(&self, server: ServerId, link: LinkId, connection: &QuicConnection) {
        if let Some(shown) = connection.certificate() {
            let facts = CertificateValidity {
                ends: shown.valid_until,
                authority_ends: None,
                authorities: 0,
            };
            self.on_report(server, link, facts);
        }
    }

    pub fn on_report(&self, server: ServerId, link: LinkId, facts: CertificateValidity) {
        lock(&self.servers).insert(server, (link, facts));
    }

    pub fn on_disconnect(&self, server: ServerId, link: LinkId) {
        let mut servers = lock(&self.servers);
        // A newer link may have reported already.
        if servers.get(&server).is_some_and(|(of, _)| *of == link) {
            servers.remove(&server);
        }
    }

    pub fn report(&self) -> CredentialsReport {
        let servers = lock(&self.servers).iter().map(|(&id, &(_, facts))| (id, facts)).collect();
        CredentialsReport { metaserver: self.own.current().facts(), servers }
    }
}
