//! The state of one attempt of a script, and the commands that it runs on its transaction.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use futures_util::FutureExt;
use tandem_client::Transaction;
use tandem_os::clock;

use super::budget::{BYTES_MAX, ScriptLimit, ScriptStopReason};
use super::math::Lrand48Generator;
use crate::commands::parsed::ParsedCommand;
use crate::commands::{find, unknown};
use crate::execution::transactional::apply_to_transaction;
use crate::resp::reply::{RespReply, RespVersion};

/// Commands that are refused by name, because planning them can have side effects.
const SCRIPTING: &[&str] = &["eval", "eval_ro", "evalsha", "evalsha_ro", "function", "script"];

/// The initial state of every attempt of a script, so that each attempt uses the same keys.
#[derive(Clone)]
pub struct ScriptInitialState {
    is_read_only: bool,
    /// The result of `TIME`, which stands still during a script, as in Redis.
    unix_microseconds: i128,
    seed: u64,
}

impl ScriptInitialState {
    pub fn new(is_read_only: bool) -> ScriptInitialState {
        let unix_microseconds = clock::wall_clock().unix_timestamp_nanos() / 1_000;
        ScriptInitialState {
            is_read_only,
            unix_microseconds,
            seed: RandomState::new().hash_one(()),
        }
    }
}

pub struct ScriptAttemptState {
    pub transaction: Transaction,
    /// The keys that the last command needs and the transaction has not read.
    pub missing: Vec<Bytes>,
    /// The protocol in which the script sees replies (`redis.setresp`).
    pub version: RespVersion,
    pub random: Lrand48Generator,
    inputs: ScriptInitialState,
    /// The current length of each value that the script wrote, and their sum.
    written: HashMap<Bytes, usize>,
    written_bytes: usize,
}

impl ScriptAttemptState {
    pub fn new(transaction: Transaction, inputs: ScriptInitialState) -> ScriptAttemptState {
        ScriptAttemptState {
            transaction,
            missing: Vec::new(),
            version: RespVersion::Resp2,
            random: Lrand48Generator::new(inputs.seed),
            inputs,
            written: HashMap::new(),
            written_bytes: 0,
        }
    }

    /// Runs a command on the transaction. `args` is not empty.
    pub fn call(&mut self, args: &[Bytes]) -> Result<RespReply, ScriptStopReason> {
        let parsed = match self.parse(args) {
            Ok(parsed) => parsed,
            Err(reply) => return Ok(reply),
        };
        if self.find_missing(args) {
            return Err(ScriptStopReason::MissingKeys);
        }
        let reply =
            match Box::pin(apply_to_transaction(parsed, &mut self.transaction)).now_or_never() {
                Some(Ok(reply)) => reply,
                Some(Err(error)) => RespReply::Error(format!("ERR {error}")),
                // The transaction has all keys of the command, so a command on keys does not wait.
                None => not_allowed(),
            };
        self.count_writes(args)?;
        Ok(reply)
    }

    /// Whether a valid command needs keys that were not read. They are noted in `missing`.
    pub fn must_wait(&mut self, args: &[Bytes]) -> bool {
        self.parse(args).is_ok() && self.find_missing(args)
    }

    fn parse(&self, args: &[Bytes]) -> Result<ParsedCommand, RespReply> {
        let Some(command) = find(&args[0]) else {
            // The reply to a command of an unsupported data type names the cause.
            return Err(match unknown(&[args[0].slice(..args[0].len().min(128))]) {
                RespReply::Error(text) if text.starts_with("ERR unknown command") => {
                    RespReply::error("ERR Unknown command called from script")
                }
                unsupported => unsupported,
            });
        };
        if command.check_arity(args).is_err() {
            return Err(RespReply::error("ERR Wrong number of args calling command from script"));
        }
        if SCRIPTING.contains(&command.name) {
            return Err(not_allowed());
        }
        if command.is_write && self.inputs.is_read_only {
            return Err(RespReply::error(
                "ERR Write commands are not allowed from read-only scripts.",
            ));
        }
        if command.name == "time" {
            let now = self.inputs.unix_microseconds;
            let parts =
                [now / 1_000_000, now % 1_000_000].map(|it| RespReply::bulk(it.to_string()));
            return Ok(ParsedCommand::Reply(RespReply::Array(parts.into())));
        }
        match command.parse(args)? {
            ParsedCommand::Local(..) | ParsedCommand::Eval(_) => Err(not_allowed()),
            ParsedCommand::Keyspace(_) => Err(RespReply::Error(format!(
                "ERR {} operates on the whole keyspace and is not allowed from script",
                command.name.to_uppercase()
            ))),
            parsed => Ok(parsed),
        }
    }

    fn find_missing(&mut self, args: &[Bytes]) -> bool {
        let keys = find(&args[0]).into_iter().flat_map(|command| command.keys_of(args));
        self.missing = keys.filter(|it| !self.transaction.has(it)).cloned().collect();
        self.missing.sort_unstable();
        self.missing.dedup();
        !self.missing.is_empty()
    }

    /// `SETRANGE` and `APPEND` create values that are larger than anything on Lua's heap.
    fn count_writes(&mut self, args: &[Bytes]) -> Result<(), ScriptStopReason> {
        let writer = find(&args[0]).filter(|command| command.is_write);
        for key in writer.into_iter().flat_map(|command| command.keys_of(args)) {
            let length = match self.transaction.get(key.clone()).now_or_never() {
                Some(Ok(Some(value))) => value.len(),
                _ => 0,
            };
            self.written_bytes += length;
            self.written_bytes -= self.written.insert(key.clone(), length).unwrap_or(0);
        }
        if self.written_bytes > BYTES_MAX {
            return Err(ScriptStopReason::Exceeded(ScriptLimit::WrittenBytes));
        }
        Ok(())
    }
}

fn not_allowed() -> RespReply {
    RespReply::error("ERR This Valkey command is not allowed from script")
}
