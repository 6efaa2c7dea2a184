//! The state of a running script, and the commands that it runs on its transaction.

use std::sync::Arc;

use bytes::Bytes;
use tandem_protocol::message::{Action, Step, StepAction, Ttl};

use super::math::ScriptRandom;
use crate::commands::databases::{
    CommandScope, check_name, name_bytes_max, shorten_missing_keys, shorten_missing_names,
};
use crate::commands::parsed::{LocalCommand, ParsedCommand};
use crate::commands::scripts::ScriptInvocation;
use crate::commands::scripts::compile::{CompiledScript, DeclaredWriteMode};
use crate::commands::time::{time_reply, wall_micros};
use crate::commands::transactional::{Abort, Evaluation, ReplyUse, SidecarQuery};
use crate::commands::{CommandFlag, CommandSpec, advice, expires_fields, find};
use crate::resp::reply::{RespReply, RespVersion};

pub struct ScriptState {
    pub evaluation: Evaluation,
    /// The protocol in which the script sees replies (`redis.setresp`).
    pub version: RespVersion,
    pub random: ScriptRandom,
    pub program: Arc<CompiledScript>,
    is_read_only: bool,
    /// The script has no flags, and has not called a write command yet.
    awaits_first_write: bool,
    /// `SELECT` changes it for the rest of the script.
    scope: CommandScope,
    /// The result of `TIME`, which stands still during a script, as in Redis.
    unix_microseconds: i128,
}

impl ScriptState {
    pub fn new(script: &ScriptInvocation, mut evaluation: Evaluation) -> ScriptState {
        if script.writes == DeclaredWriteMode::EvenIfFull {
            evaluation.keys.allow_reserve(true);
        }
        ScriptState {
            evaluation,
            version: RespVersion::Resp2,
            random: ScriptRandom::default(),
            program: script.program.clone(),
            is_read_only: script.is_read_only,
            awaits_first_write: script.writes == DeclaredWriteMode::Undeclared,
            scope: script.scope.clone(),
            unix_microseconds: wall_micros(),
        }
    }

    /// Runs a command on the transaction. `args` is not empty.
    pub fn call(&mut self, args: &[Bytes], reply_use: ReplyUse) -> Result<RespReply, Abort> {
        let database = self.scope.database;
        let parsed = self.parse(args);
        if self.awaits_first_write
            && let Ok(parsed) = &parsed
            && let Some(spec) = find(&args[0]).filter(|spec| spec.is_write)
        {
            // As in Redis, the first write decides whether a script runs when the memory is full.
            self.awaits_first_write = false;
            self.evaluation.keys.allow_reserve(adds_no_data(spec, parsed));
        }
        match parsed {
            Ok(ParsedCommand::Local(LocalCommand::Select(number), _)) => {
                self.scope.database = database.select(number);
                Ok(RespReply::OK)
            }
            Ok(ParsedCommand::Local(LocalCommand::Info, _)) => {
                self.evaluation.keys.ask(SidecarQuery::Info(args[1..].to_vec()))
            }
            Ok(ParsedCommand::Local(LocalCommand::PubSub, _)) => {
                let user = self.scope.user.clone();
                self.evaluation.keys.ask(SidecarQuery::Subscribers(user, args[1..].to_vec()))
            }
            Ok(procedure @ ParsedCommand::Atomic(_)) => {
                let spec = find(&args[0]).expect("it has been parsed");
                let bytes_max = name_bytes_max(database, self.evaluation.limits.key_bytes_max);
                if let Some(args) = shorten_missing_names(spec, args, bytes_max) {
                    return self.call(&args, reply_use);
                }
                let names = spec.keys_of(args);
                self.evaluation
                    .keys
                    .read_in_advance(names.map(|name| database.key(name)).collect())?;
                self.evaluation.apply(&procedure, database)
            }
            Ok(mut parsed) => {
                // The cluster refuses any other key that is too long, and with it the whole script.
                shorten_missing_keys(&mut parsed, self.evaluation.limits.key_bytes_max);
                self.evaluation.apply_for(reply_use, &parsed, database)
            }
            Err(reply) => Ok(reply),
        }
    }

    fn parse(&self, args: &[Bytes]) -> Result<ParsedCommand, RespReply> {
        let Some(command) = find(&args[0]) else {
            let advice = advice(&String::from_utf8_lossy(&args[0]));
            let advice = advice.map(|advice| format!(" {advice}")).unwrap_or_default();
            return Err(RespReply::error(format!(
                "ERR Unknown command called from script{advice}"
            )));
        };
        if command.check_arity(args).is_err() {
            return Err(RespReply::error("ERR Wrong number of args calling command from script"));
        }
        if command.has(CommandFlag::RefusedInScript) {
            return Err(not_allowed());
        }
        if command.is_write && self.is_read_only {
            return Err(RespReply::error(
                "ERR Write commands are not allowed from read-only scripts.",
            ));
        }
        if command.has(CommandFlag::ReadsClock) {
            return Ok(ParsedCommand::Reply(time_reply(self.unix_microseconds)));
        }
        match command.parse(args)? {
            local @ ParsedCommand::Local(
                LocalCommand::Select(_) | LocalCommand::Info | LocalCommand::PubSub,
                _,
            ) => self.scope.bind(command, local, args),
            ParsedCommand::Local(..) | ParsedCommand::Eval(_) => Err(not_allowed()),
            parsed => {
                let scope = &self.scope;
                command.keys_of(args).try_for_each(|key| check_name(scope.database, key))?;
                scope.bind(command, parsed, args)
            }
        }
    }
}

fn adds_no_data(spec: &CommandSpec, parsed: &ParsedCommand) -> bool {
    match parsed {
        ParsedCommand::Atomic(_) => {
            spec.has(CommandFlag::RemovesElements) || spec.has(CommandFlag::MovesElements)
        }
        _ => parsed
            .steps()
            .all(|step| !step.stores() || stores_token(&step) || expires_fields(&step)),
    }
}

/// Whether a step stores a lock's token or a timestamp, with a TTL, as BullMQ's workers do.
fn stores_token(step: &Step) -> bool {
    const TOKEN_BYTES_MAX: usize = 64;
    let (StepAction::Update { update, operand } | StepAction::UpdateString { update, operand }) =
        &step.action
    else {
        return false;
    };
    matches!(update.action, Action::Put(Ttl::Milliseconds(_))) && operand.len() <= TOKEN_BYTES_MAX
}

fn not_allowed() -> RespReply {
    RespReply::error("ERR This Valkey command is not allowed from script")
}
