//! `tandem::client`: the library with which programs use a Tandem cluster.
//!
//! A `Client` owns a thread with the runtime and the connections. Its handles work from any async
//! runtime, and without one (`block_on`). Many `Session`s share the connections: one to each worker
//! of a server, unless `ClientOptions::connections` says otherwise. A session identifies a writer
//! to the cluster, so that each of its writes is done exactly once, however often it has to be
//! sent.
//!
//! Every operation ends in exactly one of three ways: a result, an error that is surely not done,
//! or an error whose outcome is unknown (`Error::is_surely_not_done`). Within its timeout an
//! operation survives the failure of a server: it waits for the new primary and is sent again.
//!
//! To keep many operations in flight from one task, use a `Pipeline`: it takes a fraction of the
//! time that as many futures take.
//!
//! ```no_run
//! use tandem::client::{Client, ClientOptions, block_on};
//! use tandem::config::ClusterConfig;
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let config = ClusterConfig::load("cluster.toml")?;
//!     let client = Client::connect(ClientOptions::from_config(&config, "app")?)?;
//!     let session = client.session();
//!     block_on(async {
//!         let written = session.put("greeting", "hello").await?;
//!         let read = session.get("greeting").await?;
//!         let item = read.item.expect("it was just stored");
//!         assert_eq!(item.value, "hello");
//!         assert_eq!(item.revision, written.revision());
//!         session.incr("visits", 1).await?;
//!         Ok::<(), tandem::client::Error>(())
//!     })?;
//!     Ok(())
//! }
//! ```

mod answers;
mod asks;
mod batching;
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
mod watch_position;

pub use answers::{CasAnswer, Count, Deleted, Item, Read, Write};
pub use asks::AskError;
pub use error::{Error, Result};
pub use handle::{Client, ReadFrom, Session, WriteTo, block_on};
pub use lease::Lease;
pub use lock::Lock;
pub(crate) use lock::vacancy;
pub use options::{CONNECTIONS_MAX, ClientOptions, ConnectError};
pub use pipeline::{Ended, Pipeline};
#[cfg(test)]
pub(crate) use scan::HELD_BYTES_MAX;
pub use scan::{Scan, ScanOptions};
pub use snapshot::{Piece, Snapshot};
pub use transaction::{Commit, CommitError, Transaction};
pub use transport::{Endpoint, Event, Events, Transport};
pub use update::{Look, Measure, UpdateAnswer};
pub(crate) use update::{measure, update_answer};
pub use watch::{Watch, WatchEvent, WatchFrom};

pub use crate::protocol::message::{
    Action, Answer, Expect, Fate, Lifetime, Only, Operation, Update, When,
};
pub use crate::protocol::session::{NotDone, Unknown};
pub use crate::protocol::watch::{RestartReason, WatchPosition};
