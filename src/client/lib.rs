//! The Rust client for a Tandem cluster.
//!
//! Create one [`Client`] per process with [`Client::from_config`], then run operations on a
//! [`Session`]. The manual (`docs/rust.md` in the repository) has more examples.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use tandem_client::{Client, ClientConfig, block_on};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let config = ClientConfig::new()
//!         .endpoints("meta-1:4701,meta-2:4701")
//!         .cacert("certs/ca.pem")
//!         .cert("certs/client-app.pem")
//!         .key("certs/client-app.key");
//!     let client = Client::from_config(&config)?.connect()?;
//!     let session = client.session();
//!
//!     // The futures also run on Tokio or any other async runtime.
//!     block_on(async {
//!         session.put("greeting", "hello").await?;
//!         if let Some(item) = session.get("greeting").await?.item {
//!             println!("{:?} at revision {:?}", item.value, item.revision);
//!         }
//!         session.put_with_ttl("session/42", "alice", Duration::from_secs(30)).await?;
//!         let visits = session.incr("visits", 1).await?;
//!         println!("{} visits", visits.value);
//!         Ok(())
//!     })
//! }
//! ```
//!
//! | Task | Start with |
//! |---|---|
//! | Read and write | [`Session::get`], [`Session::put`], [`Session::delete`], [`Session::incr`] |
//! | Conditional writes | [`Session::cas`], [`Session::update`] |
//! | TTLs | [`Session::put_with_ttl`], [`Session::get_with_ttl`], [`Session::stat`] |
//! | List keys | [`Session::scan`], [`Session::scan_keys`] |
//! | Lists, hashes, sets, sorted sets, streams | [`collections`] |
//! | Transactions | [`Session::transact`], [`Session::get_many`], [`Session::write_many`] |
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
#[doc(hidden)]
pub mod engine;
mod overload;
mod runtime;
#[cfg(test)]
mod tests;

pub use api::answers::{CasAnswer, Count, Deleted, Item, Read, Write};
pub use api::atomic::{WriteBatch, WriteBatchAnswer};
pub use api::builder::ClientBuilder;
pub use api::collections;
#[doc(hidden)]
pub use api::credentials::ClientCredentials;
#[doc(hidden)]
pub use api::error::QUOTA_EXCEEDED;
pub use api::error::{Error, ErrorKind, Result};
pub use api::handle::{Client, ReadFrom, Session, WriteTo, block_on};
pub use api::lease::{AttachAnswer, Lease};
pub use api::lock::Lock;
pub use api::options::{CONNECTIONS_MAX, ClientOptions, ConnectError, TIMEOUT};
pub use api::scan::{Scan, ScanOptions};
pub use api::snapshot::{Piece, Snapshot};
pub use api::transaction::{Commit, CommitError, Transaction};
#[doc(hidden)]
pub use api::update::update_answer;
pub use api::update::{KeyDescription, ReadWithTtl, Stat, UpdateAnswer};
#[doc(hidden)]
pub use api::update::{ReadWithTtl as Look, Stat as Measure};
pub use api::watch::{Watch, WatchEvent, WatchFrom};
#[doc(inline)]
pub use compat::{
    Answer, Ended, MetaAnswer, MetaRefusal, MetaRequest, NotDone, Operation, Pipeline, ReadLevel,
    Refusal, Request, Unknown,
};
#[doc(hidden)]
pub use connect::logins::NamespaceLogins;
pub use connect::transport::{Endpoint, Event, Events, Transport};
pub use runtime::cluster_requests::AskError;

#[doc(inline)]
pub use self::compat::{ScannedKey, ValueKind};
#[doc(inline)]
pub use tandem_protocol::identity::{Identity, IdentityRole};
#[doc(inline)]
pub use tandem_protocol::message::{
    AckLevel, Action, CertificateId, ClusterAnswer, ClusterRefusal, ClusterRequest, Expect, Only,
    Rejection, Ttl, Update, When, WriteStatus,
};
#[doc(hidden)]
pub use tandem_protocol::message::{Fate, Lifetime};
#[doc(inline)]
pub use tandem_protocol::types::{
    ClusterId, Configuration, Epoch, Incarnation, Key, KeySet, LinkId, LossEpoch, Member, Op,
    Origin, Position, Record, RequestNumber, Revision, ServerId, SessionId, Value, ViewVersion,
    Written,
};
#[doc(inline)]
pub use tandem_protocol::view::View;
#[doc(inline)]
pub use tandem_protocol::wire::Limits;
#[doc(inline)]
pub use tandem_session::session::Waiting;
#[doc(no_inline)]
pub use {
    bytes::Bytes,
    tandem_config::{self as config, ClientConfig, ClusterConfig, ConfigError},
};

/// The types inside a [`View`], a [`ClusterConfig`] and the responses to administrative requests.
pub mod cluster {
    #[doc(inline)]
    pub use tandem_protocol::message::{
        Access, CertificateValidity, CredentialsReport, ElasticAction, ElasticDecision,
        ElasticReport, ElasticRequest, Grant, KeyRules, KeyTtls, LostWrites, Membership,
        MetaserverSpace, Move, MoveCommand, OnPending, Overview, ProcessExit, ReplicaShortage,
        ScalingReason, SetLoss, SettingsReport, SettingsRequest, ShortageAction, StaleReplica,
        StopPhase, StopReport, StopState,
    };
    #[doc(inline)]
    pub use tandem_protocol::{
        limits::ServerLimits,
        placement::Partitioner,
        records::LostOps,
        settings::{ElasticSettings, Scaling, SettingsError},
        space::{Resource, SpaceLevel, SpaceThresholds, SpaceUsage},
        status::{ServerState, ServerStatus, SetStatus, Status},
        time::Span,
        timing::Timing,
        view::{ServerEntry, SetEntry, SetState},
    };
}

#[doc(inline)]
pub use tandem_session::watch::{RestartReason, WatchPosition};
