//! Redis's protocol in front of a cluster: a side-car that every language's Redis library can use.
//!
//! ```text
//!   program --RESP, on this machine--> side-car --QUIC with mutual TLS--> primaries
//! ```
//!
//! The side-car runs on one thread, beside the loop of its client. A connection reads all commands
//! that have come, has them done in waves, and writes all answers at once.
//!
//! | file | |
//! |---|---|
//! | `port.rs`, `connection.rs` | sockets; one client's commands and answers in their order |
//! | `request.rs`, `reply.rs` | bytes in, bytes out |
//! | `commands.rs` | the table of commands, and what each asks for (`plan.rs`) |
//! | `step.rs`, `wave.rs` | one operation on one key; operations that run at the same time |
//! | `keyspace.rs`, `own.rs` | commands about all keys; commands about the connection |
//! | `script.rs` | scripts in Lua |
//! | `subscriptions.rs` | notifications of changed keys |

mod commands;
mod connection;
mod glob;
mod keyspace;
mod number;
mod own;
mod plan;
mod port;
mod reply;
mod request;
mod script;
mod socket_file;
mod step;
mod subscriptions;
mod wave;

use plan::Join;

pub use port::{Listen, Options, Port, Socket};
