//! Runs the top level of a library, to learn which functions it registers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tandem_protocol::message::{Step, StepResult};

use super::sandbox;
use crate::commands::errors::unexpected_result;
use crate::commands::scripts::ScriptInvocation;
use crate::commands::scripts::compile::{DeclaredWriteMode, compile_library};
use crate::commands::scripts::library::{Function, Library, library_name};
use crate::commands::scripts::limits::ScriptLimits;
use crate::commands::scripts::share::ScriptShare;
use crate::commands::transactional::{Abort, EvaluatedKeys, Evaluation, EvaluationLimits};
use crate::resp::reply::RespReply;

/// The time is Redis's.
const LIMITS: ScriptLimits =
    ScriptLimits { time_max: Duration::from_millis(500), bytes_max: 16 << 20 };

/// Sidecars keep the functions of a library in memory. They may exceed its source by this much.
const GENERATED_BYTES_MAX: usize = 128 << 10;
const FUNCTION_BYTES: usize = 32;

/// The top level of a library has no `redis.call`.
struct NoKeys;

impl EvaluatedKeys for NoKeys {
    fn start_command(&mut self) {}

    fn start_transaction(&mut self) {}

    fn memory_bytes_max(&self) -> usize {
        usize::MAX
    }

    fn run_steps(&mut self, _: Vec<Step>) -> Result<Vec<StepResult>, Abort> {
        Err(unexpected_result().into())
    }

    fn move_collection(&mut self, _: &Bytes, _: &Bytes) -> Result<bool, Abort> {
        Ok(false)
    }
}

/// Needs the stack of an evaluation's thread.
pub fn load_library(code: &Bytes, share: &ScriptShare) -> Result<Arc<Library>, RespReply> {
    if let Some(library) = share.libraries.lock().get(code) {
        return Ok(library);
    }
    let library = Arc::new(run_top_level(code, share)?);
    share.libraries.lock().insert(library.clone());
    Ok(library)
}

fn run_top_level(code: &Bytes, share: &ScriptShare) -> Result<Library, RespReply> {
    let (name, program) = (library_name(code)?, Arc::new(compile_library(code, Some(share))?));
    let (keys, arguments, scope, kill_flag) = Default::default();
    let script = ScriptInvocation {
        program: program.clone(),
        function: None,
        keys,
        arguments,
        is_read_only: true,
        writes: DeclaredWriteMode::Forbidden,
        scope,
        kill_flag,
    };
    let limits = EvaluationLimits { key_bytes_max: 0, script: LIMITS };
    let functions = match sandbox::run(&script, Evaluation::new(Box::new(NoKeys), limits)).0 {
        Ok(RespReply::Array(functions)) if !functions.is_empty() => functions,
        Ok(RespReply::Error(cause)) | Err(Abort::Failed(RespReply::Error(cause))) => {
            return Err(RespReply::error(format!("ERR Error registering functions: {cause}")));
        }
        Ok(_) => return Err(RespReply::error("ERR No functions registered")),
        Err(_) => {
            return Err(RespReply::error(
                "ERR Error registering functions: FUNCTION LOAD timeout, or over 16 MiB of memory",
            ));
        }
    };
    let functions: Option<Vec<_>> = functions.into_iter().map(function_of).collect();
    let functions = functions.ok_or_else(unexpected_result)?;
    let bytes = |it: &Function| {
        FUNCTION_BYTES + it.name.len() + it.description.as_ref().map_or(0, Bytes::len)
    };
    if functions.iter().map(bytes).sum::<usize>() > code.len() + GENERATED_BYTES_MAX {
        return Err(RespReply::error(
            "ERR the library generates over 128 KiB of function names and descriptions",
        ));
    }
    Ok(Library { name, program, functions })
}

/// Reads an element of the list that `library.lua` returns.
fn function_of(reply: RespReply) -> Option<Function> {
    let RespReply::Array(fields) = reply else { return None };
    let text = |field| if let RespReply::Bulk(text) = field { Some(text) } else { None };
    let mut fields = fields.into_iter().map(text);
    let (name, description) = (fields.next()??, fields.next()?);
    Some(Function { name, description, flags: fields.collect::<Option<_>>()? })
}
