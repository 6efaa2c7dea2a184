//! The state of one attempt of a script, and the commands that it runs on its transaction.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use futures_util::FutureExt;
use tandem_client::Transaction;
use tandem_os::clock;

use super::budget::{BYTES_MAX, Limit, Stop};
use super::math::Random;
use crate::commands::{find, unknown};
use crate::plan::{Plan, draft};
use crate::reply::{Reply, Version};

/// Commands that are refused by name, because planning them can have side effects.
const SCRIPTING: &[&str] = &["eval", "eval_ro", "evalsha", "evalsha_ro", "function", "script"];

/// What every attempt of a script starts with, so that each attempt uses the same keys.
#[derive(Clone)]
pub struct Inputs {
    is_read_only: bool,
    /// The result of `TIME`, which stands still during a script, as in Redis.
    unix_microseconds: i128,
    seed: u64,
}

impl Inputs {
    pub fn new(is_read_only: bool) -> Inputs {
        let unix_microseconds = clock::wall_clock().unix_timestamp_nanos() / 1_000;
        Inputs { is_read_only, unix_microseconds, seed: RandomState::new().hash_one(()) }
    }
}

pub struct Execution {
    pub draft: Transaction,
    /// The keys that the last command needs and the draft has not read.
    pub missing: Vec<Bytes>,
    /// The protocol in which the script sees replies (`redis.setresp`).
    pub version: Version,
    pub random: Random,
    inputs: Inputs,
    /// The current length of each value that the script wrote, and their sum.
    written: HashMap<Bytes, usize>,
    written_bytes: usize,
}

impl Execution {
    pub fn new(draft: Transaction, inputs: Inputs) -> Execution {
        Execution {
            draft,
            missing: Vec::new(),
            version: Version::Two,
            random: Random::new(inputs.seed),
            inputs,
            written: HashMap::new(),
            written_bytes: 0,
        }
    }

    /// Runs a command on the draft. `words` is not empty.
    pub fn call(&mut self, words: &[Bytes]) -> Result<Reply, Stop> {
        let plan = match self.plan(words) {
            Ok(plan) => plan,
            Err(reply) => return Ok(reply),
        };
        if self.find_missing(words) {
            return Err(Stop::MissingKeys);
        }
        let reply = match Box::pin(draft(&plan, &mut self.draft)).now_or_never() {
            Some(Ok(reply)) => reply,
            Some(Err(error)) => Reply::Error(format!("ERR {error}")),
            // The draft has all keys of the command, so a command on keys does not wait.
            None => not_allowed(),
        };
        self.count_writes(words)?;
        Ok(reply)
    }

    /// Whether a valid command needs keys that were not read. They are noted in `missing`.
    pub fn must_wait(&mut self, words: &[Bytes]) -> bool {
        self.plan(words).is_ok() && self.find_missing(words)
    }

    fn plan(&self, words: &[Bytes]) -> Result<Plan, Reply> {
        let Some(command) = find(&words[0]) else {
            // The reply to a command of an unsupported data type names the cause.
            return Err(match unknown(&[words[0].slice(..words[0].len().min(128))]) {
                Reply::Error(text) if text.starts_with("ERR unknown command") => {
                    Reply::error("ERR Unknown command called from script")
                }
                unsupported => unsupported,
            });
        };
        if command.check_arity(words).is_err() {
            return Err(Reply::error("ERR Wrong number of args calling command from script"));
        }
        if SCRIPTING.contains(&command.name) {
            return Err(not_allowed());
        }
        if command.is_write && self.inputs.is_read_only {
            return Err(Reply::error("ERR Write commands are not allowed from read-only scripts."));
        }
        if command.name == "time" {
            let now = self.inputs.unix_microseconds;
            let parts = [now / 1_000_000, now % 1_000_000].map(|it| Reply::text(it.to_string()));
            return Ok(Plan::Reply(Reply::List(parts.into())));
        }
        match command.plan(words)? {
            Plan::Own(..) | Plan::Eval(_) => Err(not_allowed()),
            Plan::Keys(_) => Err(Reply::Error(format!(
                "ERR {} operates on the whole keyspace and is not allowed from script",
                command.name.to_uppercase()
            ))),
            plan => Ok(plan),
        }
    }

    fn find_missing(&mut self, words: &[Bytes]) -> bool {
        let keys = find(&words[0]).into_iter().flat_map(|command| command.keys_of(words));
        self.missing = keys.filter(|it| !self.draft.has(it)).cloned().collect();
        self.missing.sort_unstable();
        self.missing.dedup();
        !self.missing.is_empty()
    }

    /// `SETRANGE` and `APPEND` create values that are larger than anything on Lua's heap.
    fn count_writes(&mut self, words: &[Bytes]) -> Result<(), Stop> {
        let writer = find(&words[0]).filter(|command| command.is_write);
        for key in writer.into_iter().flat_map(|command| command.keys_of(words)) {
            let length = match self.draft.get(key.clone()).now_or_never() {
                Some(Ok(Some(value))) => value.len(),
                _ => 0,
            };
            self.written_bytes += length;
            self.written_bytes -= self.written.insert(key.clone(), length).unwrap_or(0);
        }
        if self.written_bytes > BYTES_MAX {
            return Err(Stop::Exceeded(Limit::WrittenBytes));
        }
        Ok(())
    }
}

fn not_allowed() -> Reply {
    Reply::error("ERR This Valkey command is not allowed from script")
}
