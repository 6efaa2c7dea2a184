//! Optimistic transactions, for commands whose writes the sidecar computes from their reads.
//!
//! ```text
//!   queue for the keys --> read them --> apply the commands locally  --> commit
//!                              ^------------------ conflict ---------------'
//! ```
//!
//! The commit validates all reads, also if nothing was written or a script has failed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tandem_client::{Commit, CommitError, Only, Transaction};
use tandem_os::clock;
use tandem_protocol::message::{BATCH_STEPS_MAX, TRANSACTION_KEYS_MAX};
use tandem_protocol::time::{Span, Time};

use super::multi::QueuedCommand;
use super::{POLL_INTERVAL, RespConnection};
use crate::commands::parsed::ParsedCommand;
use crate::execution::errors::{commit_failed, contended, error_reply, oversized};
use crate::execution::key_locks::KeyLock;
use crate::execution::transactional::apply_to_transaction;
use crate::resp::reply::{RespReply, value_bytes};

/// The limits at format 2. The sidecar holds all keys and values in memory, and copies the keys
/// for each attempt of a script.
const KEYS_MAX: usize = BATCH_STEPS_MAX;
const READ_BYTES_MAX: usize = 1 << 30;

/// The keys that are read before their size is checked.
const KEYS_PER_READ: usize = 256;

/// The sidecar's locks on the keys of a transaction, and the end of its last attempt.
pub(super) struct HeldKeys<'a> {
    pub locks: Vec<KeyLock<'a>>,
    pub deadline: Time,
}

impl RespConnection {
    /// The valid keys that commands name, as they are stored.
    pub(super) fn keys_of<'a>(
        &self,
        commands: impl IntoIterator<Item = &'a QueuedCommand>,
    ) -> BTreeSet<Bytes> {
        let stored = |&QueuedCommand { command, ref args, database }: &'a QueuedCommand| {
            let valid =
                command.keys_of(args).filter(move |it| self.server.check_key(database, it).is_ok());
            valid.map(move |it| database.key(it))
        };
        commands.into_iter().flat_map(stored).collect()
    }

    /// Runs commands atomically, and retries conflicts until the timeout. Each result is a reply,
    /// or a connection command that has not run. Returns none if a watched key has changed.
    pub(super) async fn run_optimistically(
        &self,
        commands: &[QueuedCommand],
        guards: BTreeMap<Bytes, Only>,
    ) -> Result<Option<Vec<ParsedCommand>>, RespReply> {
        let keys = self.keys_of(commands);
        self.check_key_count(keys.len()).await?;
        let mut held = self.lock_keys(keys).await?;
        let read = self.read_keys(commands);
        let apply = async |transaction: &mut Transaction| {
            self.read_in_advance(&read, transaction).await?;
            let parse = |it: &QueuedCommand| self.parse_in(it.database, it.command, &it.args);
            self.apply_all(commands.iter().map(parse), transaction).await
        };
        self.commit_with_retries(&mut held, &guards, apply).await
    }

    pub(super) async fn lock_keys(&self, keys: BTreeSet<Bytes>) -> Result<HeldKeys<'_>, RespReply> {
        let deadline = clock::now() + Span::from(self.server.options.timeout);
        Ok(HeldKeys {
            locks: until(deadline, self.server.shared.key_locks.lock(keys)).await?,
            deadline,
        })
    }

    /// Commits what `apply` does to a transaction. Returns none if a guard does not hold.
    pub(super) async fn commit_with_retries<'a>(
        &'a self,
        held: &mut HeldKeys<'a>,
        guards: &BTreeMap<Bytes, Only>,
        apply: impl AsyncFn(&mut Transaction) -> Result<Vec<ParsedCommand>, RespReply>,
    ) -> Result<Option<Vec<ParsedCommand>>, RespReply> {
        let guarded = |mut transaction: Transaction| {
            guards.iter().for_each(|(key, only)| transaction.guard(key.clone(), only.clone()));
            transaction
        };
        let mut attempts = self.session.transaction_attempts();
        loop {
            // At format 2, a retry queues for the contended key at its primary (rule 37). Without
            // that queue, a backoff would only let another sidecar win every race.
            let mut transaction = guarded(match self.server.is_format_2() {
                true => attempts.begin().await.map_err(|error| error_reply(&error))?,
                false => self.session.transaction(),
            });
            let results = match apply(&mut transaction).await {
                Err(_) if transaction.is_stale() => Vec::new(),
                results => results?,
            };
            let mut keys: BTreeSet<Bytes> = transaction.keys().cloned().collect();
            if is_committed(attempts.commit(transaction).await)? {
                return Ok(Some(results));
            }
            if !is_committed(guarded(self.session.transaction()).commit().await)? {
                return Ok(None);
            }
            if clock::now() >= held.deadline {
                return Err(contended());
            }
            // A script may have used keys that it did not declare.
            keys.extend(held.locks.iter().map(|it| it.key().clone()));
            if held.locks.len() < keys.len() {
                held.locks.clear();
                held.locks = until(held.deadline, self.server.shared.key_locks.lock(keys)).await?;
            }
            self.server.refresh_format();
        }
    }

    async fn check_key_count(&self, keys: usize) -> Result<(), RespReply> {
        if keys > TRANSACTION_KEYS_MAX && !self.server.fetch_format_2().await? {
            return Err(error_reply(&self.session.transaction_too_large()));
        }
        if keys > KEYS_MAX {
            return Err(oversized(&format!("{KEYS_MAX} keys")));
        }
        Ok(())
    }

    /// Applies commands to the uncommitted transaction.
    pub(super) async fn apply_all(
        &self,
        commands: impl Iterator<Item = ParsedCommand>,
        transaction: &mut Transaction,
    ) -> Result<Vec<ParsedCommand>, RespReply> {
        let mut results = Vec::new();
        let (mut reply_bytes, mut yielded_at) = (0, clock::now());
        for parsed in commands {
            let result = match parsed {
                local @ ParsedCommand::Local(..) => local,
                parsed => {
                    let reply = apply_to_transaction(parsed, transaction)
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

    /// The keys that the commands name, except those that are overwritten first.
    fn read_keys(&self, commands: &[QueuedCommand]) -> Vec<Bytes> {
        let mut is_read = BTreeMap::new();
        for queued in commands {
            let reads = !matches!(queued.command.name, "mset" | "psetex" | "set" | "setex");
            for key in self.keys_of([queued]) {
                is_read.entry(key).or_insert(reads);
            }
        }
        is_read.into_iter().filter(|it| it.1).map(|it| it.0).collect()
    }

    /// Reads keys in parallel. The commit validates only those that a command then uses.
    pub(super) async fn read_in_advance(
        &self,
        keys: &[Bytes],
        transaction: &mut Transaction,
    ) -> Result<(), RespReply> {
        let mut bytes = 0;
        for keys in keys.chunks(KEYS_PER_READ) {
            if bytes > READ_BYTES_MAX {
                return Err(oversized(&format!("{READ_BYTES_MAX} bytes of reads")));
            }
            transaction.read_in_advance(keys).await.map_err(|error| error_reply(&error))?;
            bytes += keys.iter().map(|key| transaction.read_bytes(key)).sum::<usize>();
        }
        Ok(())
    }
}

/// Whether the transaction was committed; false after a conflict.
fn is_committed(result: Result<Commit, CommitError>) -> Result<bool, RespReply> {
    Ok(result.map_err(|error| commit_failed(&error))? != Commit::Conflict)
}

async fn until<T>(deadline: Time, future: impl Future<Output = T>) -> Result<T, RespReply> {
    let left = deadline.since(clock::now()).into();
    tokio::time::timeout(left, future).await.map_err(|_| contended())
}
