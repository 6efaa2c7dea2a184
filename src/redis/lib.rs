//! The Redis sidecar: a RESP server that lets any Redis client library use a cluster.
//!
//! ```text
//!   application --RESP, on this machine--> sidecar --QUIC with mutual TLS--> primaries
//! ```
//!
//! Each thread of the sidecar is a `RespServer`, which shares the thread with the event loop of its
//! own cluster client. A connection stays on one thread. `SharedSidecar` accepts the connections,
//! and has the state that all threads share.
//!
//! | Directory | Purpose |
//! |---|---|
//! | `server/` | the listener, the threads, and the state and limits that connections share |
//! | `resp/` | the request parser and the reply encoder |
//! | `connection/` | one client: buffers, command order, `MULTI`, `WATCH` and subscriptions |
//! | `commands/` | the command table (`table.rs`) and the argument parsers |
//! | `execution/` | runs parsed commands against the cluster |
//! | `pubsub/` | delivers published messages and keyspace notifications |
//! | `script/` | Lua scripts |
//! | `introspection/` | `INFO`, `CONFIG`, the list of clients, and statistics |

mod commands;
mod connection;
mod execution;
mod introspection;
mod pubsub;
mod random;
mod resp;
mod script;
mod server;
mod state;

pub use commands::scripts::limits::DEFAULT_SCRIPT_TIME;
pub use introspection::monitor::SidecarClientCounts;
pub use server::listener::{ClientStreamHalves, ListenAddress, ListeningSocket, RespTlsHandshake};
pub use state::shared::SharedSidecar;
pub use state::stats::{CommandLatencyObserver, RespCommandCounters, SidecarCounters};
pub use state::threads::SidecarThreadInbox;
pub use state::{RespServer, SidecarOptions};

use tandem_protocol::collections::glob;
