//! The network layer: QUIC with mutual TLS.
//!
//! ```text
//!   Endpoint::dial  ----------------> handshake --> Connection::run --> FrameHandler
//!   Endpoint::serve --> admission --> handshake --> ConnectionHandler::on_connection
//! ```
//!
//! A connection is established once TLS has completed on both sides, the peer's certificate has the
//! expected identity, and the `Hello` has been answered with `HelloAck`. No data from the peer is
//! delivered before that, so the sender of every frame is authenticated. An endpoint and its
//! connections run on one thread. This crate transports frames, and knows no state machine.
//!
//! | Directory | Subject |
//! |---|---|
//! | `admission` | The queue of incoming handshakes (docs/internals/overload.md) |
//! | `connection` | The handshake, streams, send queues and QUIC parameters |
//! | `socket` | UDP with send batching, and an in-memory network for tests |
//! | `tls` | Credentials, their reloading, verification and revocation |

mod admission;
mod connection;
mod endpoint;
mod name_cache;
mod resolve;
mod socket;
#[cfg(test)]
mod tests;
mod thread;
mod tls;

pub use admission::dial_mode::DialMode;
pub use connection::error::{CloseReason, HandshakeError};
pub use connection::handle::{FrameHandler, QuicConnection, SendError, StreamLane};
pub use connection::quic_config::IDLE_TIMEOUT;
pub use endpoint::{BindError, ConnectionHandler, EndpointOptions, PendingRedirect, QuicEndpoint};
pub use name_cache::{LookupPolicy, NameCache};
pub use resolve::dial_names;
#[cfg(feature = "hooks")]
pub use socket::memory;
pub use thread::run_on_thread;
pub use tls::certificate::{CertificateFault, CertificateRefusal, PeerCertificate};
pub use tls::credentials::{ALPN, TlsCredentials, provider as crypto_provider};
pub use tls::pem_files::{CredentialsError, require_regular_file};
pub use tls::reload::{LiveCredentials, reload_credentials};
