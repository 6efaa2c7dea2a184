//! The script executor: runs scripts and procedures in a child process of a server (rule 68).
//!
//! It evaluates commands with the same code as a sidecar. Only their steps go to the primary
//! instead of a transaction's buffer.
//!
//! | file | |
//! |---|---|
//! | `program.rs`, `replies.rs` | what a sidecar sends, and what it gets back |
//! | `primary_keys.rs` | the way from a command's steps to the primary |
//! | `copies.rs` | the prediction of results |

mod copies;
mod primary_keys;
pub mod program;
pub mod replies;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::database::Database;
use tandem_protocol::message::{DeclineReason, FromExecutor, KeyCopy, ScriptResult, ScriptStart};

use self::primary_keys::PrimaryKeys;
pub use self::primary_keys::PrimaryLink;
use self::program::{Program, ProgramCommand};
use crate::commands::databases::CommandScope;
use crate::commands::parsed::ParsedCommand;
use crate::commands::scripts::ScriptInvocation;
use crate::commands::scripts::cache::{CachedScriptOrigin, ScriptCache};
use crate::commands::scripts::compile::{
    CompiledScript, DeclaredWriteMode, compile, compile_library,
};
use crate::commands::scripts::limits::ScriptLimits;
use crate::commands::time::{advance_frozen_time, with_frozen_time};
use crate::commands::transactional::{Abort, Evaluation, EvaluationLimits};
use crate::commands::user::UserState;
use crate::commands::{CommandCall, CommandFlag, find};
use crate::resp::reply::value_bytes;

/// A script that needs more runs in its sidecar, where it holds no latches.
const SCRIPT_LIMITS: ScriptLimits =
    ScriptLimits { time_max: Duration::from_millis(100), bytes_max: 16 << 20 };

/// No further transaction of a pipeline starts after this much processor time. The sidecar sends
/// the rest again, behind the requests that have waited meanwhile.
const PIPELINE_TIME_MAX: Duration = Duration::from_millis(10);

/// The limit on the replies of a program, which its log entry contains.
const REPLY_BYTES_MAX: usize = 1 << 20;

/// Runs one program at a time.
#[derive(Default)]
pub struct ScriptExecutor {
    scripts: ScriptCache,
}

impl ScriptExecutor {
    /// Runs a program, and returns the message that ends the run.
    pub fn run(&mut self, start: ScriptStart, link: PrimaryLink) -> FromExecutor {
        let ScriptStart { program, may_predict, copies } = start;
        let copies = may_predict.then_some(copies);
        let program = Program::decode(&program).ok_or(DeclineReason::Unsupported.into());
        let evaluated = program.and_then(|it| with_frozen_time(|| self.evaluate(it, copies, link)));
        let reason = match evaluated {
            Ok(replies) => return FromExecutor::Ended(ScriptResult::Finished(replies.into())),
            Err(Abort::WrongGuess) => return FromExecutor::Mispredicted,
            Err(Abort::Declined(reason)) => reason,
            Err(Abort::ScriptLimit(_)) => DeclineReason::Limit,
            Err(Abort::Failed(_) | Abort::Killed(_)) => DeclineReason::Unsupported,
        };
        FromExecutor::Ended(ScriptResult::Declined(reason))
    }

    fn evaluate(
        &mut self,
        program: Program,
        copies: Option<Vec<KeyCopy>>,
        link: PrimaryLink,
    ) -> Result<Vec<u8>, Abort> {
        let limits = EvaluationLimits {
            key_bytes_max: program.key_bytes_max,
            script: SCRIPT_LIMITS.min(ScriptLimits {
                time_max: program.script_time_max,
                bytes_max: program.script_bytes_max,
            }),
        };
        let user = UserState::with_databases(program.databases);
        let parse = |command| self.parse(command, &user, limits.key_bytes_max);
        let commands: Result<Vec<_>, _> = program.commands.into_iter().map(parse).collect();
        let keys = PrimaryKeys::new(link, program.transaction_bytes_max, copies);
        let mut evaluation = Evaluation::new(Box::new(keys), limits);
        let mut replies = Vec::new();
        let mut reply_bytes = 0;
        let started = clock::thread_time();
        for (command, database) in commands? {
            if !program.is_one_transaction && !replies.is_empty() {
                if clock::thread_time() - started >= PIPELINE_TIME_MAX {
                    break;
                }
                evaluation.keys.start_transaction();
            }
            let result;
            (result, evaluation) = crate::script::evaluate(&command, database, evaluation);
            advance_frozen_time();
            let reply = result?;
            reply_bytes += value_bytes(&reply);
            if reply_bytes > program.reply_bytes_max.min(REPLY_BYTES_MAX) {
                return Err(DeclineReason::Limit.into());
            }
            replies::encode(&reply, &mut replies);
            if replies.len() > 2 * REPLY_BYTES_MAX {
                return Err(DeclineReason::Limit.into());
            }
            evaluation.drop_replies();
        }
        evaluation.keys.finish().map(|()| replies)
    }

    fn parse(
        &mut self,
        command: ProgramCommand,
        user: &Arc<UserState>,
        key_bytes_max: usize,
    ) -> Result<(ParsedCommand, Database), DeclineReason> {
        match command {
            ProgramCommand::Script {
                database,
                digest,
                source,
                function,
                keys,
                arguments,
                is_read_only,
            } => {
                let script = ScriptInvocation {
                    program: self.load(&digest, source.as_deref(), function.is_some())?,
                    function,
                    keys,
                    arguments,
                    is_read_only,
                    writes: DeclaredWriteMode::Possible,
                    scope: CommandScope { database, user: user.clone() },
                    kill_flag: Default::default(),
                };
                Ok((ParsedCommand::Eval(script), database))
            }
            ProgramCommand::Call { database, args } => {
                let spec = args.first().and_then(|name| find(name));
                let spec = spec.filter(|spec| {
                    spec.check_arity(&args).is_ok() && !spec.has(CommandFlag::UsesScriptCache)
                });
                let spec = spec.ok_or(DeclineReason::Unsupported)?;
                let call = CommandCall { spec, args: args.into(), database };
                let scope = CommandScope { database, user: user.clone() };
                match scope.bind_call(&call, spec.parse(&call.args), key_bytes_max) {
                    ParsedCommand::Eval(_) | ParsedCommand::Local(..) => {
                        Err(DeclineReason::Unsupported)
                    }
                    parsed => Ok((parsed, database)),
                }
            }
        }
    }

    /// The cache is indexed by the digest that this process has computed, so no client can replace
    /// the script of another.
    fn load(
        &mut self,
        digest: &str,
        source: Option<&[u8]>,
        is_library: bool,
    ) -> Result<Arc<CompiledScript>, DeclineReason> {
        if let Some(script) = self.scripts.get(digest, CachedScriptOrigin::Eval) {
            return Some(script)
                .filter(|it| it.is_library == is_library)
                .ok_or(DeclineReason::Unsupported);
        }
        let source = source.ok_or(DeclineReason::UnknownScript)?;
        let compiled =
            if is_library { compile_library(source, None) } else { compile(source, None) };
        let script = compiled.ok().filter(|script| script.digest == digest);
        let script = Arc::new(script.ok_or(DeclineReason::Unsupported)?);
        self.scripts.insert(digest, script.clone(), CachedScriptOrigin::Eval);
        Ok(script)
    }
}
