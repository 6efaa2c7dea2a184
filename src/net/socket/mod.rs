//! The socket under a QUIC endpoint: UDP in production, or an in-memory network in test builds.

#[cfg(feature = "hooks")]
pub mod memory;
pub(crate) mod send_batch;
pub(crate) mod udp;
