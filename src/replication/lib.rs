//! The state machines of a server: a [`worker`] owns one [`replica`] for each of its key sets.
//!
//! This crate does no I/O, and reads no clock or random source. See [`tandem_protocol::Machine`].

mod copy_progress;
pub mod dedup;
pub mod effect;
pub mod expiries;
pub mod history;
pub mod lease;
mod links;
pub mod members;
pub mod outcomes;
pub mod partial_copy;
mod recent_uses;
pub mod recovered_replica;
pub mod replica;
pub mod space_claims;
pub mod stats;
pub mod worker;
