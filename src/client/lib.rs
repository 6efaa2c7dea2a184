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

mod answers;
mod asks;
mod batching;
mod compat;
mod dials;
mod error;
mod failovers;
mod finder;
mod handle;
mod lease;
mod lock;
mod mailbox;
mod options;
mod pending_replies;
mod pipeline;
mod places;
mod pool;
mod probe;
mod quic;
mod renewals;
mod restraint;
mod scan;
mod shell;
mod snapshot;
mod sockets;
mod start;
#[cfg(test)]
mod tests;
mod transaction;
mod transport;
mod update;
mod watch;

pub use answers::{CasAnswer, Count, Deleted, Item, Read, Write};
pub use asks::AskError;
pub use error::{Error, Result};
pub use handle::{Client, ReadFrom, Session, WriteTo, block_on};
pub use lease::Lease;
pub use lock::Lock;
#[doc(hidden)]
pub use lock::vacancy;
pub use options::{CONNECTIONS_MAX, ClientOptions, ConnectError};
pub use pipeline::{Ended, Pipeline};
#[doc(hidden)]
pub use scan::HELD_BYTES_MAX;
pub use scan::{Scan, ScanOptions};
pub use snapshot::{Piece, Snapshot};
pub use transaction::{Commit, CommitError, Transaction};
pub use transport::{Endpoint, Event, Events, Transport};
#[doc(hidden)]
pub use update::{ReadWithTtl as Look, Stat as Measure};
pub use update::{ReadWithTtl, Stat, UpdateAnswer};
#[doc(hidden)]
pub use update::{measure, update_answer};
pub use watch::{Watch, WatchEvent, WatchFrom};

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
