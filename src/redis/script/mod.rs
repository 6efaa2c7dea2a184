//! Runs Lua scripts on the keys of one transaction. `commands/scripts/` compiles them.
//!
//! A script runs on the thread of its `Evaluation`, and blocks while a command reads from the
//! cluster. The caller commits its writes together, and runs it again after a conflict.
//!
//! | file | |
//! |---|---|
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
mod sandbox;
mod strings;
mod structs;
mod tables;

pub use sandbox::run;
