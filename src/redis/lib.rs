//! Redis's protocol in front of a cluster: a side-car that every language's Redis library can use.
//!
//! ```text
//!   program --RESP, on this machine--> side-car --QUIC with mutual TLS--> primaries
//! ```
//!
//! The sidecar runs on one thread, beside the loop of its client.
//!
//! | file | |
//! |---|---|
//! | `port.rs`, `connection.rs` | sockets; the state and the loop of one connection |
//! | `input.rs`, `request.rs`, `output.rs`, `reply.rs` | buffers, parsing and encoding |
//! | `commands.rs`, `plan.rs` | the table of commands, and what each does |
//! | `dispatch.rs` | runs commands in order |
//! | `step.rs`, `wave.rs` | one operation on one key; operations that are sent together |
//! | `multi_key.rs` | `MGET`, `MSET`, `DEL` and `EXISTS`, atomic per key set |
//! | `transaction.rs`, `key_locks.rs` | `MULTI` and `WATCH`; the queue for hot keys |
//! | `keyspace.rs`, `cursors.rs` | commands on all keys |
//! | `own.rs` | commands about the connection |
//! | `script/` | scripts in Lua |
//! | `subscriptions.rs` | notifications of changed keys |

mod commands;
mod connection;
mod cursors;
mod dispatch;
mod glob;
mod input;
mod key_locks;
mod keyspace;
mod multi_key;
mod number;
mod output;
mod own;
mod plan;
mod port;
mod reply;
mod request;
mod script;
mod socket_file;
mod step;
mod subscriptions;
mod transaction;
mod wave;

pub use port::{Listen, Options, Port, Socket};
