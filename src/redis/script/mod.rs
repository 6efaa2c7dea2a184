//! Runs Lua scripts on the keys of one transaction. `commands/scripts/` compiles them.
//!
//! A script runs on the thread of its `Evaluation`, and blocks while a command reads from the
//! cluster. Its writes are committed together.
//!
//! | file | |
//! |---|---|
//! | `budget.rs` | the limits on time and memory |
//! | `sandbox.rs`, `prelude.lua` | the interpreter, and the globals that a script sees |
//! | `library.rs`, `library.lua` | the registration and the call of functions |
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
mod library;
mod math;
mod native;
mod pattern;
mod sandbox;
mod strings;
mod structs;
mod tables;

use tandem_protocol::database::Database;

use crate::commands::parsed::{AtomicCommand, ParsedCommand};
use crate::commands::procedure::reply_of;
use crate::commands::transactional::{Abort, Evaluation};
use crate::resp::reply::RespReply;

pub use library::load_library;

/// Runs a script, or applies any other command that is not local.
pub fn evaluate(
    command: &ParsedCommand,
    database: Database,
    mut evaluation: Evaluation,
) -> (Result<RespReply, Abort>, Evaluation) {
    let is_rename = matches!(command, ParsedCommand::Atomic(it) if it.only_renames());
    evaluation.keys.allow_reserve(is_rename);
    match command {
        ParsedCommand::Eval(script) => sandbox::run(script, evaluation),
        ParsedCommand::Atomic(AtomicCommand::Function(procedure)) => {
            evaluation.keys.start_command();
            let result =
                evaluation.run_procedure(|keys| reply_of(procedure.run(keys, load_library)));
            (result, evaluation)
        }
        command => (evaluation.apply(command, database), evaluation),
    }
}
