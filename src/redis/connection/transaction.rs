//! `MULTI`, `WATCH` and `EXEC`, and single commands that need a transaction (rule 22).
//!
//! ```text
//!   queue for the keys --> read them --> apply the commands locally  --> commit
//!                              ^------------------ conflict ---------------'
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tandem_client::{Commit, Only, Transaction};
use tandem_os::clock;
use tandem_protocol::message::TRANSACTION_KEYS_MAX;
use tandem_protocol::time::{Span, Time};

use super::dispatch::cancelled;
use super::{POLL_INTERVAL, RespConnection};
use crate::commands::CommandSpec;
use crate::commands::parsed::ParsedCommand;
use crate::execution::errors::{commit_failed, contended, error_reply};
use crate::execution::key_command::KeyOp;
use crate::execution::multi_key::{RevisionAtPosition, submit_all};
use crate::execution::transactional::apply_to_transaction;
use crate::resp::reply::{RespReply, value_bytes};

/// The maximum number of commands in a transaction.
const COMMANDS_MAX: usize = 1 << 16;

/// A queued command. It is parsed when it runs, because Redis checks its arguments only then.
struct QueuedCommand {
    command: &'static CommandSpec,
    args: Vec<Bytes>,
}

/// The commands since `MULTI`.
#[derive(Default)]
pub struct MultiState {
    commands: Vec<QueuedCommand>,
    bytes: usize,
    is_aborted: bool,
}

impl MultiState {
    /// Makes `EXEC` fail.
    pub fn abort(&mut self) {
        self.is_aborted = true;
    }
}

/// The keys since `WATCH`.
#[derive(Default)]
pub struct WatchedKeys {
    /// The condition that each key is unchanged.
    guards: BTreeMap<Bytes, Only>,
    /// A `WATCH` failed. Its client may have pipelined the `EXEC`, which must not run unguarded.
    is_incomplete: bool,
}

impl RespConnection {
    pub(super) fn enqueue(
        &mut self,
        command: &'static CommandSpec,
        args: Vec<Bytes>,
    ) -> Result<(), RespReply> {
        let (name, bytes_max) = (command.name, self.server.limits().command_bytes_max);
        let multi = self.multi.as_mut().expect("the client is in MULTI");
        if matches!(name, "multi" | "watch") || name.ends_with("subscribe") {
            let message = format!("ERR Command '{name}' not allowed inside a transaction");
            return Err(RespReply::Error(message));
        }
        // Each argument counts with its overhead, because empty ones take memory too.
        multi.bytes += args.iter().map(|it| it.len() + size_of::<Bytes>()).sum::<usize>();
        if multi.commands.len() >= COMMANDS_MAX || multi.bytes > bytes_max {
            return Err(RespReply::Error(format!(
                "ERR a transaction can queue at most {COMMANDS_MAX} commands and {bytes_max} bytes"
            )));
        }
        multi.commands.push(QueuedCommand { command, args });
        Ok(())
    }

    pub(super) async fn watch(&mut self, keys: &[Bytes]) -> Result<RespReply, RespReply> {
        let result = self.add_guards(keys).await;
        self.watched.is_incomplete |= result.is_err();
        result.map(|()| RespReply::OK)
    }

    async fn add_guards(&mut self, keys: &[Bytes]) -> Result<(), RespReply> {
        if self.is_cancelled(None) {
            return Err(cancelled());
        }
        let guards = &mut self.watched.guards;
        let new: BTreeSet<&Bytes> = keys.iter().filter(|it| !guards.contains_key(*it)).collect();
        if guards.len() + new.len() > TRANSACTION_KEYS_MAX {
            let message = format!("ERR a client can watch at most {TRANSACTION_KEYS_MAX} keys");
            return Err(RespReply::Error(message));
        }
        let answers = submit_all(&self.session, new.iter().map(|&key| (key, &KeyOp::Stat))).await;
        for (key, answer) in new.into_iter().zip(answers) {
            let RevisionAtPosition { position, revision } = RevisionAtPosition::of(&answer)?;
            let only = revision.map_or(Only::AbsentSince(position.revision()), Only::Revision);
            guards.insert(Bytes::copy_from_slice(key), only);
        }
        Ok(())
    }

    pub(super) async fn exec(&mut self) -> Result<RespReply, RespReply> {
        let Some(MultiState { commands, is_aborted, .. }) = self.multi.take() else {
            return Err(RespReply::error("ERR EXEC without MULTI"));
        };
        let WatchedKeys { guards, is_incomplete } = std::mem::take(&mut self.watched);
        if is_aborted {
            return Err(RespReply::error(
                "EXECABORT Transaction discarded because of previous errors.",
            ));
        }
        if self.is_cancelled(None) {
            return Err(cancelled());
        }
        if is_incomplete {
            return Ok(RespReply::NullArray);
        }
        if self.server.options.allow_split && guards.is_empty() {
            let keys = Vec::from_iter(self.keys_of(&commands));
            if !self.session.are_together(&keys).await.map_err(|error| error_reply(&error))? {
                return Ok(self.run_separately(commands).await);
            }
        }
        Ok(self.commit(&commands, guards).await?.map_or(RespReply::NullArray, RespReply::Array))
    }

    /// Runs the commands of a transaction like a pipeline.
    async fn run_separately(&mut self, commands: Vec<QueuedCommand>) -> RespReply {
        let mut replies = Vec::with_capacity(commands.len());
        for QueuedCommand { command, args } in commands {
            let parsed = self.parse(command, &args);
            replies.push(Box::pin(self.run(command, &args, parsed)).await);
        }
        RespReply::Array(replies)
    }

    /// Runs one command as a transaction. It neither depends on `WATCH` nor ends it.
    pub(super) async fn commit_one(
        &mut self,
        command: &'static CommandSpec,
        args: &[Bytes],
    ) -> Result<RespReply, RespReply> {
        let commands = [QueuedCommand { command, args: args.to_vec() }];
        let replies = self.commit(&commands, BTreeMap::new()).await?;
        Ok(replies.and_then(|mut it| it.pop()).expect("a command without guards has a reply"))
    }

    /// The valid keys that commands name.
    fn keys_of<'a>(
        &self,
        commands: impl IntoIterator<Item = &'a QueuedCommand>,
    ) -> BTreeSet<Bytes> {
        let keys = commands.into_iter().flat_map(|it| it.command.keys_of(&it.args));
        keys.filter(|it| self.server.check_key(it).is_ok()).cloned().collect()
    }

    /// Runs commands atomically, and retries conflicts until the timeout. Returns none if a watched
    /// key has changed. Each sidecar has only one attempt per key in flight, and a backoff would
    /// only let another sidecar win every race, so there is none.
    async fn commit(
        &mut self,
        commands: &[QueuedCommand],
        guards: BTreeMap<Bytes, Only>,
    ) -> Result<Option<Vec<RespReply>>, RespReply> {
        let server = self.server.clone();
        let deadline = clock::now() + Span::from(server.options.timeout);
        let mut keys = self.keys_of(commands);
        if keys.len() > TRANSACTION_KEYS_MAX {
            return Err(commit_failed(&self.session.transaction_too_large().into()));
        }
        let (mut locks, mut locked_keys) = (Vec::new(), 0);
        let results = loop {
            // A script may have used keys that it did not declare.
            if locked_keys < keys.len() {
                locks.clear();
                locks = until(deadline, server.key_locks.lock(keys.clone())).await?;
                locked_keys = keys.len();
            }
            let mut transaction = self.guarded(&guards);
            let results = self.apply_all(commands, &mut transaction).await?;
            keys.extend(transaction.keys().cloned());
            if commit(transaction).await? {
                break results;
            }
            if !commit(self.guarded(&guards)).await? {
                return Ok(None);
            }
            if clock::now() >= deadline {
                return Err(contended());
            }
        };
        drop(locks);
        // Commands about the connection take effect once, and only after a commit.
        let mut replies = Vec::with_capacity(results.len());
        for parsed in results {
            replies.push(match parsed {
                ParsedCommand::Local(local, args) => self.run_local(local, &args).await,
                ParsedCommand::Reply(reply) => reply,
                _ => unreachable!("all other commands ran in the transaction"),
            });
        }
        Ok(Some(replies))
    }

    fn guarded(&self, guards: &BTreeMap<Bytes, Only>) -> Transaction {
        let mut transaction = self.session.transaction();
        guards.iter().for_each(|(key, only)| transaction.guard(key.clone(), only.clone()));
        transaction
    }

    /// Applies commands to the uncommitted transaction. Each result is a reply, or a connection
    /// command that has not run.
    async fn apply_all(
        &self,
        commands: &[QueuedCommand],
        transaction: &mut Transaction,
    ) -> Result<Vec<ParsedCommand>, RespReply> {
        // A key that is overwritten first is never read, so other writers do not conflict with it.
        let mut is_read = BTreeMap::new();
        for queued in commands {
            let reads = !matches!(queued.command.name, "mset" | "psetex" | "set" | "setex");
            for key in self.keys_of([queued]) {
                is_read.entry(key).or_insert(reads);
            }
        }
        let keys: Vec<Bytes> = is_read.into_iter().filter(|it| it.1).map(|it| it.0).collect();
        transaction.prefetch(&keys).await.map_err(|error| error_reply(&error))?;
        let mut results = Vec::with_capacity(commands.len());
        let (mut reply_bytes, mut yielded_at) = (0, clock::now());
        for QueuedCommand { command, args } in commands {
            let result = match self.parse(command, args) {
                local @ ParsedCommand::Local(..) => local,
                parsed => {
                    let reply = apply_to_transaction(&parsed, transaction)
                        .await
                        .map_err(|it| error_reply(&it))?;
                    reply_bytes += value_bytes(&reply);
                    ParsedCommand::Reply(reply)
                }
            };
            results.push(result);
            self.server.check_reply_size(reply_bytes)?;
            if clock::now().since(yielded_at) >= POLL_INTERVAL {
                tokio::task::yield_now().await;
                yielded_at = clock::now();
            }
        }
        Ok(results)
    }
}

/// Whether the transaction was committed; false after a conflict.
async fn commit(transaction: Transaction) -> Result<bool, RespReply> {
    Ok(transaction.commit().await.map_err(|error| commit_failed(&error))? != Commit::Conflict)
}

async fn until<T>(deadline: Time, future: impl Future<Output = T>) -> Result<T, RespReply> {
    let left = deadline.since(clock::now()).into();
    tokio::time::timeout(left, future).await.map_err(|_| contended())
}
