//! Runs Lua scripts on the keys of one transaction. `commands/scripts/` compiles them.
//!
//! A script runs in the sidecar on a copy of the transaction. The caller commits its writes
//! together and runs it again after a conflict. A script cannot wait for the network: when it uses
//! a key that was not read yet, the attempt is discarded, the key is read, and the script restarts.
//!
//! | file | |
//! |---|---|
//! | `run.rs` | the attempts of one script, and the reads between them |
//! | `budget.rs` | the limits on time and memory |
//! | `sandbox.rs`, `prelude.lua` | the interpreter, and the globals that a script sees |
//! | `native.rs`, `failure.rs` | arguments and errors of functions that are written in Rust |
//! | `api.rs`, `execution.rs`, `convert.rs` | the `redis` table; `redis.call`; replies |
//! | `strings.rs`, `pattern.rs`, `tables.rs`, `math.rs` | bounded versions of Lua's library |
//! | `cjson/`, `cmsgpack.rs`, `bit.rs`, `structs.rs` | the libraries that Redis adds to Lua |

mod api;
mod bit;
mod budget;
mod cjson;
mod cmsgpack;
mod convert;
mod execution;
mod failure;
mod math;
mod native;
mod pattern;
mod run;
mod sandbox;
mod strings;
mod structs;
mod tables;

pub use run::run;
