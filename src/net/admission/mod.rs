//! Admission control for incoming handshakes.

pub(crate) mod dial_mode;
pub(crate) mod queue;
