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
mod backlog;
mod certificate;
mod chains;
mod connection;
mod endpoint;
mod files;
mod handshake;
mod lanes;
#[cfg(feature = "hooks")]
pub mod memory;
mod names;
mod outbox;
mod outgoing;
mod patience;
mod reason;
mod renewal;
mod sets;
mod socket;
#[cfg(test)]
mod tests;
mod thread;
mod tls;
mod transport;
mod trust;
mod verify;

pub use certificate::{CertificateRefusal, Fault, PeerCertificate};
pub use connection::{Connection, FrameHandler, Lane, SendError};
pub use endpoint::{Acceptor, BindError, Endpoint, EndpointOptions};
pub use files::CredentialsError;
pub use names::dial_names;
pub use names::look_up;
pub use patience::Patience;
pub use reason::{CloseReason, HandshakeError};
pub use renewal::{LiveCredentials, read_credentials_again};
pub use thread::run_on_thread;
pub use tls::{ALPN, Credentials, provider as crypto_provider};
pub use transport::SILENCE_MAX;
