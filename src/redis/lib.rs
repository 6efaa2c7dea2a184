//! The Redis sidecar: a RESP server that lets any Redis client library use a cluster.
//!
//! ```text
//!   application --RESP, on this machine--> sidecar --QUIC with mutual TLS--> primaries
//! ```
//!
//! Each thread of the sidecar is a `RespServer`, which shares the thread with the event loop of its
//! own cluster client. A connection stays on one thread. `SharedSidecar` accepts the connections,
//! and has the state that all threads share. Each further user, and each namespace, has its own
//! `RespServer` on each thread (`state/users.rs`).
//!
//! A module imports only those above it in this table (`tests/tidy/sidecar_layers.rs`).
//!
//! | Module | Purpose |
//! |---|---|
//! | `resp/` | the request parser, the reply encoder and `Failure` |
//! | `commands/` | the command table (`table.rs`) and the argument parsers |
//! | `plan.rs` | chooses the route of a command |
//! | `script/` | the Lua interpreter |
//! | `executor/` | runs scripts next to a primary, in a child process of its server |
//! | `execution/` | runs commands against the cluster |
//! | `follow/` | applies the replication stream of a Redis server, for `import --follow` |
//! | `pubsub/` | delivers published messages, keyspace notifications and invalidations |
//! | `state/` | what the connections of a thread share, and what all threads share |
//! | `introspection/` | `INFO`, `CONFIG`, `COMMAND`, `SENTINEL` and the readiness probe |
//! | `connection/` | one client: buffers, command order, `MULTI`, blocking and subscriptions |
//! | `server/` | the listening sockets |
//!
//! Only `server/` opens sockets. A connection gets byte streams, and reaches the cluster only
//! through its `Client`, so the simulator runs all other modules in virtual time.

mod commands;
mod connection;
mod execution;
mod executor;
pub mod follow;
mod introspection;
mod memory;
mod options;
mod plan;
mod pubsub;
mod random;
mod resp;
mod script;
mod server;
mod state;

pub use commands::command_names;
pub use commands::hyperloglogs::hyperloglog_registers;
pub use commands::missing_feature;
pub use commands::scripts::limits::DEFAULT_SCRIPT_TIME;
pub use executor::{PrimaryLink, ScriptExecutor};
pub use introspection::monitor::SidecarClientCounts;
pub use introspection::sentinel::SentinelOptions;
pub use options::SidecarOptions;
#[cfg(feature = "hooks")]
pub use random::seed_thread;
pub use server::listener::{ListenAddress, ListeningSocket};
pub use state::RespServer;
pub use state::clients::ClientSocketAddresses;
pub use state::namespaces::NamespaceConnector;
pub use state::reports::SidecarLocation;
pub use state::shared::{
    ClientStreamHalves, NamespaceSnapshotSource, RespTlsHandshake, SharedSidecar, SnapshotSource,
};
pub use state::stats::{CommandLatencyObserver, RespCommandCounters, SidecarCounters};
pub use state::tcp::{ClientTcpStream, TcpOptions};
pub use state::threads::SidecarThreadInbox;
pub use state::users::{DEFAULT_USER, PasswordCheck, UserDefinition, UserIdentity};
