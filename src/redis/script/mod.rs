//! Lua scripts (`EVAL`), which read and write the keys of one transaction.
//!
//! A script runs in the sidecar on a copy of the transaction. The caller commits its writes
//! together and runs it again after a conflict. A script cannot wait for the network: when it uses
//! a key that was not read yet, the attempt is discarded, the key is read, and the script restarts.
//!
//! | file | |
//! |---|---|
//! | `entry.rs`, `cache.rs`, `compile.rs` | `EVAL` and `SCRIPT`; compiled scripts by digest |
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
mod cache;
mod cjson;
mod cmsgpack;
mod compile;
mod convert;
mod entry;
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

use std::sync::Arc;

use bytes::Bytes;
use tandem_client::{Error, Transaction};

use crate::commands::databases::CommandScope;
use crate::resp::reply::RespReply;
use compile::CompiledScript;

pub use budget::{DEFAULT_SCRIPT_TIME, set_time_max};
pub use entry::{eval, manage};

/// A compiled script with its keys and arguments.
#[derive(Clone, Debug, PartialEq)]
pub struct ScriptInvocation {
    program: Arc<CompiledScript>,
    keys: Vec<Bytes>,
    arguments: Vec<Bytes>,
    is_read_only: bool,
    pub scope: CommandScope,
}

impl ScriptInvocation {
    /// Runs the script on a transaction. As in Redis, writes that precede an error are kept, so
    /// the caller commits after an error reply too. A script that exceeds a limit writes nothing.
    ///
    /// # Errors
    /// A key could not be read.
    pub async fn run(&self, transaction: &mut Transaction) -> Result<RespReply, Error> {
        run::run(self, transaction).await
    }
}
