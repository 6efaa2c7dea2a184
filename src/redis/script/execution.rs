//! The state of one attempt of a script, and the commands that it runs on its transaction.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use tandem_client::{MissingData, Transaction};
use tandem_os::clock;

use super::budget::{ScriptLimit, ScriptStopReason};
use super::math::{AttemptRandom, Lrand48Generator};
use crate::commands::databases::{CommandScope, check_name};
use crate::commands::parsed::{LocalCommand, ParsedCommand};
use crate::commands::scripts::limits::BYTES_MAX;
use crate::commands::transactional::{find_missing, try_apply};
use crate::commands::{CommandFlag, find, unsupported};
use crate::resp::reply::{RespReply, RespVersion};

/// The initial state of every attempt of a script, so that each attempt uses the same keys.
#[derive(Clone)]
pub struct ScriptInitialState {
    is_read_only: bool,
    /// `SELECT` changes it for the rest of the attempt.
    scope: CommandScope,
    /// The result of `TIME`, which stands still during a script, as in Redis.
    unix_microseconds: i128,
    /// Set once an interrupted attempt has drawn random numbers, which later attempts repeat.
    random: Option<Lrand48Generator>,
}

impl ScriptInitialState {
    pub fn new(is_read_only: bool, scope: CommandScope) -> ScriptInitialState {
        let unix_microseconds = clock::wall_clock().unix_timestamp_nanos() / 1_000;
        ScriptInitialState { is_read_only, scope, unix_microseconds, random: None }
    }

    /// Accounts for the random numbers of an attempt that has just ended. No other script may
    /// draw the same numbers while this one waits for a read.
    pub fn on_attempt(&mut self, attempt: &ScriptAttemptState, is_complete: bool) {
        if let (None, AttemptRandom { first, current: Some(last) }) = (self.random, attempt.random)
        {
            self.random = Some(first.unwrap_or_else(Lrand48Generator::unpredictable));
            if is_complete {
                last.share();
            }
        }
    }

    /// The state for a dry run, which cannot use the shared sequence because it is suspended.
    pub fn for_dry_run(&mut self) -> ScriptInitialState {
        self.random.get_or_insert_with(Lrand48Generator::unpredictable);
        self.clone()
    }
}

pub struct ScriptAttemptState {
    pub transaction: Transaction,
    /// What the last command needs and the transaction has not read.
    pub missing: Vec<MissingData>,
    /// The protocol in which the script sees replies (`redis.setresp`).
    pub version: RespVersion,
    pub random: AttemptRandom,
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
            random: AttemptRandom { first: inputs.random, current: inputs.random },
            inputs,
            written: HashMap::new(),
            written_bytes: 0,
        }
    }

    /// Runs a command on the transaction. `args` is not empty.
    pub fn call(&mut self, args: &[Bytes]) -> Result<RespReply, ScriptStopReason> {
        let parsed = match self.parse(args) {
            Ok(ParsedCommand::Local(LocalCommand::Select(database), _)) => {
                self.inputs.scope.database = database;
                return Ok(RespReply::OK);
            }
            Ok(parsed) => parsed,
            Err(reply) => return Ok(reply),
        };
        if self.lacks_keys(args) {
            return Err(ScriptStopReason::MissingKeys);
        }
        let reply = try_apply(&parsed, &mut self.transaction).map_err(|missing| {
            self.missing = vec![missing];
            ScriptStopReason::MissingKeys
        })?;
        self.count_writes(args)?;
        Ok(reply)
    }

    /// Whether a valid command needs data that was not read. It is noted in `missing`.
    pub fn must_wait(&mut self, args: &[Bytes]) -> bool {
        if let Ok(parsed) = self.parse(args)
            && !self.lacks_keys(args)
        {
            self.missing.extend(find_missing(&parsed, &mut self.transaction));
        }
        !self.missing.is_empty()
    }

    fn parse(&self, args: &[Bytes]) -> Result<ParsedCommand, RespReply> {
        let Some(command) = find(&args[0]) else {
            // The reply to a command of an unsupported data type names the cause.
            let unknown = || RespReply::error("ERR Unknown command called from script");
            return Err(unsupported(&args[0]).unwrap_or_else(unknown));
        };
        if command.check_arity(args).is_err() {
            return Err(RespReply::error("ERR Wrong number of args calling command from script"));
        }
        if command.has(CommandFlag::RefusedInScript) {
            return Err(not_allowed());
        }
        if command.is_write && self.inputs.is_read_only {
            return Err(RespReply::error(
                "ERR Write commands are not allowed from read-only scripts.",
            ));
        }
        if command.has(CommandFlag::ReadsClock) {
            let now = self.inputs.unix_microseconds;
            let parts =
                [now / 1_000_000, now % 1_000_000].map(|it| RespReply::bulk(it.to_string()));
            return Ok(ParsedCommand::Reply(RespReply::Array(parts.into())));
        }
        match command.parse(args)? {
            select @ ParsedCommand::Local(LocalCommand::Select(_), _) => Ok(select),
            ParsedCommand::Local(LocalCommand::PubSub, _) => self
                .inputs
                .scope
                .subscribers
                .describe(&args[1], &args[2..])
                .map(ParsedCommand::Reply),
            ParsedCommand::Local(..) | ParsedCommand::Eval(_) => Err(not_allowed()),
            ParsedCommand::Keyspace(_) => Err(RespReply::error(format!(
                "ERR {} operates on the whole keyspace and is not allowed from script",
                command.name.to_uppercase()
            ))),
            parsed => {
                let scope = &self.inputs.scope;
                command.keys_of(args).try_for_each(|key| check_name(scope.database, key))?;
                scope.bind(command, parsed, args)
            }
        }
    }

    /// Finds all unread keys of a command at once.
    fn lacks_keys(&mut self, args: &[Bytes]) -> bool {
        let keys = find(&args[0]).into_iter().flat_map(|command| command.keys_of(args));
        let keys = keys.map(|key| self.inputs.scope.database.key(key));
        let unread: BTreeSet<Bytes> = keys.filter(|it| !self.transaction.has_read(it)).collect();
        self.missing = unread.into_iter().map(MissingData::Key).collect();
        !self.missing.is_empty()
    }

    /// `SETRANGE` and `APPEND` create values that are larger than anything on Lua's heap.
    fn count_writes(&mut self, args: &[Bytes]) -> Result<(), ScriptStopReason> {
        let writer = find(&args[0]).filter(|command| command.is_write);
        for key in writer.into_iter().flat_map(|command| command.keys_of(args)) {
            let key = self.inputs.scope.database.key(key);
            let length = self.transaction.written_bytes(&key);
            self.written_bytes += length;
            self.written_bytes -= self.written.insert(key, length).unwrap_or(0);
        }
        if self.written_bytes + self.transaction.message_bytes() > BYTES_MAX {
            return Err(ScriptStopReason::Exceeded(ScriptLimit::WrittenBytes));
        }
        Ok(())
    }
}

fn not_allowed() -> RespReply {
    RespReply::error("ERR This Valkey command is not allowed from script")
}
