//! The network: QUIC with mutual TLS. No other module names quinn or rustls.
//!
//! ```text
//!   Endpoint --dial--------> handshake ---> Connection --run--> FrameHandler
//!            --serve: Acceptor::judge, on_connection --^
//! ```
//!
//! A connection is up once TLS is done on both sides, the certificate names the right party, and
//! the `Hello` was answered by `HelloAck`. Before that, nothing that the peer sends is passed on.
//! After that, the sender of every frame is known. An endpoint runs on one thread, in a
//! `tokio::task::LocalSet`. It moves frames and knows no state machine.

mod admission;
mod connection;
mod endpoint;
mod resolve;
mod socket;
#[cfg(test)]
mod tests;
mod thread;
mod tls;

pub use admission::dial_mode::Patience;
pub use connection::error::{CloseReason, HandshakeError};
pub use connection::handle::{Connection, FrameHandler, Lane, SendError};
pub use connection::quic_config::SILENCE_MAX;
pub use endpoint::{Acceptor, BindError, Endpoint, EndpointOptions};
pub use resolve::dial_names;
pub use resolve::look_up;
#[cfg(feature = "hooks")]
pub use socket::memory;
pub use thread::run_on_thread;
pub use tls::certificate::{CertificateRefusal, Fault, PeerCertificate};
pub use tls::credentials::{ALPN, Credentials, provider as crypto_provider};
pub use tls::pem_files::CredentialsError;
pub use tls::reload::{LiveCredentials, read_credentials_again};
