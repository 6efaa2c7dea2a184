//! The client's UDP sockets: one for each IP version, bound on first use.
//!
//! The socket is chosen after name resolution, because a name may have addresses of either version.

use std::cell::OnceCell;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use tandem_net::{EndpointOptions, HandshakeError, LiveCredentials, QuicEndpoint};
use tandem_protocol::message::CertificateId;

pub(crate) struct LocalEndpoints {
    credentials: LiveCredentials,
    options: EndpointOptions,
    v4: OnceCell<QuicEndpoint>,
    v6: OnceCell<QuicEndpoint>,
}

impl LocalEndpoints {
    pub(crate) fn new(credentials: LiveCredentials, options: EndpointOptions) -> LocalEndpoints {
        LocalEndpoints { credentials, options, v4: OnceCell::new(), v6: OnceCell::new() }
    }

    /// The socket from which `to` can be reached.
    ///
    /// # Errors
    /// The socket cannot be bound, for example because the host has no IPv6.
    pub(crate) fn towards(&self, to: SocketAddr) -> Result<&QuicEndpoint, HandshakeError> {
        let (socket, any) = match to {
            SocketAddr::V4(_) => (&self.v4, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))),
            SocketAddr::V6(_) => (&self.v6, SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0))),
        };
        if let Some(socket) = socket.get() {
            return Ok(socket);
        }
        let bound = QuicEndpoint::bind(any, self.credentials.clone(), self.options.clone())
            .map_err(|error| HandshakeError::NotStarted(error.to_string()))?;
        Ok(socket.get_or_init(|| bound))
    }

    /// The ID of the certificate that the next dial will present.
    pub(crate) fn certificate(&self) -> CertificateId {
        self.credentials.current().certificate().id
    }

    /// The sockets that have been bound.
    pub(crate) fn bound(&self) -> impl Iterator<Item = &QuicEndpoint> {
        self.v4.get().into_iter().chain(self.v6.get())
    }
}
