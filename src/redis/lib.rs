//! The Redis sidecar: a RESP server that lets any Redis client library use a cluster.
//!
//! ```text
//!   application --RESP, on this machine--> sidecar --QUIC with mutual TLS--> primaries
//! ```
//!
//! The sidecar runs on one thread, which it shares with the event loop of its cluster client.
//!
//! | Directory | Purpose |
//! |---|---|
//! | `server/` | the listener, and the state and limits that all connections share |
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
mod resp;
mod script;
mod server;

pub use introspection::monitor::SidecarClientCounts;
pub use introspection::stats::{RespCommandCounters, SidecarCounters};
pub use script::DEFAULT_SCRIPT_TIME;
pub use server::listener::{ClientStreamHalves, ListenAddress, ListeningSocket, RespTlsHandshake};
pub use server::{RespServer, SidecarOptions};

use tandem_protocol::collections::glob;
