//! Tandem: a strongly consistent key-value store that survives server failures without Raft.
//!
//! The crate has two halves. The pure half (`protocol`, `wire`, `sim`) decides everything and does
//! nothing: no IO, no clock, no randomness. The impure half (feature `net`) moves bytes, keeps
//! time and stores data on its behalf. Imports point one way:
//! `cli -> roles -> redis -> {client, driver} -> {net, store, clock} -> wire -> protocol <- sim`.

#[cfg(feature = "net")]
pub mod cli;
#[cfg(feature = "net")]
pub mod client;
#[cfg(feature = "clock")]
pub mod clock;
#[cfg(feature = "net")]
pub mod config;
#[cfg(feature = "net")]
pub mod driver;
#[cfg(feature = "net")]
pub mod etcd;
pub mod identity;
#[cfg(feature = "net")]
pub mod metrics;
#[cfg(feature = "net")]
pub mod net;
#[cfg(feature = "net")]
pub mod persist;
#[cfg(feature = "net")]
pub mod process;
pub mod protocol;
#[cfg(feature = "net")]
pub mod redis;
#[cfg(feature = "net")]
pub mod roles;
#[cfg(feature = "net")]
mod scheduler;
pub mod sim;
pub mod store;
#[cfg(feature = "net")]
pub mod text;
pub mod wire;

pub use protocol::mutants;

/// The version of this library, such as `"0.1.2"`.
///
/// It omits the commit, so that a commit does not force a rebuild of the library. The binaries add
/// the commit for `--version`, as in `0.1.2 (abc1234)`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
