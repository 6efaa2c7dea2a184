//! The Rust client for a Tandem cluster.
//!
//! Create one [`Client`] per process with [`Client::connect`], then run operations on a
//! [`Session`]. The [crate documentation](crate) has a complete example.
//!
//! | Task | Start with |
//! |---|---|
//! | Read and write | [`Session::get`], [`Session::put`], [`Session::delete`], [`Session::incr`] |
//! | Conditional writes | [`Session::cas`], [`Session::update`] |
//! | TTLs | [`Session::put_with_ttl`], [`Session::get_with_ttl`], [`Session::stat`] |
//! | List keys | [`Session::scan`], [`Session::scan_keys`] |
//! | Transactions | [`Session::transaction`] |
//! | Watches | [`Session::watch`], [`Session::watch_key`] |
//! | Locks and leases | [`Session::lock`], [`Session::grant_lease`] |
//! | High throughput | [`Session::batch`], [`Session::pipeline`] |
//! | Consistency options | [`Session::with_reads`], [`Session::with_writes`] |
//!
//! # Runtimes
//!
//! A client runs its network I/O on a background thread. Its futures work on any async runtime,
//! or without a runtime through [`block_on`]. All sessions share the client's QUIC connections:
//! by default, one to each worker of each server.
//!
//! # Errors and retries
//!
//! Every operation succeeds, fails with no effect, or has an unknown outcome; see [`Error`]. The
//! client retries automatically until the operation's timeout, including across a failover. The
//! servers deduplicate these retries, so a write is applied at most once.

mod api;
mod compat;
mod connect;
mod overload;
mod runtime;
#[cfg(test)]
mod tests;

pub use api::answers::{CasAnswer, Count, Deleted, Item, Read, Write};
pub use api::error::{Error, Result};
pub use api::handle::{Client, ReadFrom, Session, WriteTo, block_on};
pub use api::lease::Lease;
pub use api::lock::Lock;
#[doc(hidden)]
pub use api::lock::vacancy;
pub use api::options::{CONNECTIONS_MAX, ClientOptions, ConnectError};
pub use api::pipeline::{Ended, Pipeline};
#[doc(hidden)]
pub use api::scan::HELD_BYTES_MAX;
pub use api::scan::{Scan, ScanOptions};
pub use api::snapshot::{Piece, Snapshot};
pub use api::transaction::{Commit, CommitError, Transaction};
#[doc(hidden)]
pub use api::update::{ReadWithTtl as Look, Stat as Measure};
pub use api::update::{ReadWithTtl, Stat, UpdateAnswer};
#[doc(hidden)]
pub use api::update::{measure, update_answer};
pub use api::watch::{Watch, WatchEvent, WatchFrom};
pub use connect::transport::{Endpoint, Event, Events, Transport};
pub use runtime::cluster_requests::AskError;

#[doc(inline)]
pub use tandem_protocol::message::{
    Action, Answer, Expect, Only, Operation, Refusal, Rejection, Ttl, Update, When, WriteStatus,
};
#[doc(hidden)]
pub use tandem_protocol::message::{Fate, Lifetime};
#[doc(inline)]
pub use tandem_protocol::session::{NotDone, Unknown, Waiting};
#[doc(inline)]
pub use tandem_protocol::types::{Key, KeySet, Position, Record, Revision, Value, Written};
#[doc(inline)]
pub use tandem_protocol::watch::{RestartReason, WatchPosition};
