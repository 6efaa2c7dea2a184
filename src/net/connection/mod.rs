//! A QUIC connection: its handshake, its streams and their send queues, and its errors.

pub(crate) mod error;
pub(crate) mod handle;
pub(crate) mod handshake;
pub(crate) mod key_set_streams;
pub(crate) mod lanes;
pub(crate) mod probing;
pub(crate) mod quic_config;
pub(crate) mod send_queue;
