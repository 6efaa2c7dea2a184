//! Connections to servers: the `Transport` interface, its QUIC implementation, and the pool.

pub(crate) mod addresses;
pub(crate) mod dialler;
pub(crate) mod keepalive;
pub(crate) mod learned;
pub(crate) mod logins;
pub(crate) mod pool;
pub(crate) mod quic;
pub(crate) mod redirects;
pub(crate) mod request_ids;
pub(crate) mod sockets;
pub(crate) mod transport;
