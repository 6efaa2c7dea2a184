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
use crate::execution::transactional::apply_to_transaction;
use crate::resp::reply::{RespReply, value_bytes};

/// The limits at format 2. The sidecar holds all keys and values in memory, and copies the keys
/// for each attempt of a script.
const KEYS_MAX: usize = BATCH_STEPS_MAX;
const READ_BYTES_MAX: usize = 1 << 30;

/// The keys that are read before their size is checked.
const KEYS_PER_READ: usize = 256;

impl RespConnection {
    /// The valid keys that commands name.
    pub(super) fn keys_of<'a>(
        &self,
        commands: impl IntoIterator<Item = &'a QueuedCommand>,
    ) -> BTreeSet<Bytes> {
        let keys = commands.into_iter().flat_map(|it| it.command.keys_of(&it.args));
        keys.filter(|it| self.server.check_key(it).is_ok()).cloned().collect()
    }

    /// Runs commands atomically, and retries conflicts until the timeout. Each result is a reply,
    /// or a connection command that has not run. Returns none if a watched key has changed.
    pub(super) async fn run_optimistically(
        &self,
        commands: &[QueuedCommand],
        guards: BTreeMap<Bytes, Only>,
    ) -> Result<Option<Vec<ParsedCommand>>, RespReply> {
        let deadline = clock::now() + Span::from(self.server.options.timeout);
        let mut keys = self.keys_of(commands);
        self.check_key_count(keys.len()).await?;
        let guarded = |mut transaction: Transaction| {
            guards.iter().for_each(|(key, only)| transaction.guard(key.clone(), only.clone()));
            transaction
        };
        let mut attempts = self.session.transaction_attempts();
        let (mut locks, mut locked_keys) = (Vec::new(), 0);
        loop {
            // A script may have used keys that it did not declare.
            if locked_keys < keys.len() {
                locks.clear();
                locks = until(deadline, self.server.key_locks.lock(keys.clone())).await?;
                locked_keys = keys.len();
            }
            // At format 2, a retry queues for the contended key at its primary (rule 37). Without
            // that queue, a backoff would only let another sidecar win every race.
            let mut transaction = guarded(match self.server.is_format_2() {
                true => attempts.begin().await.map_err(|error| error_reply(&error))?,
                false => self.session.transaction(),
            });
            let results = self.apply_all(commands, &mut transaction).await?;
            keys.extend(transaction.keys().cloned());
            if is_committed(attempts.commit(transaction).await)? {
                return Ok(Some(results));
            }
            if !is_committed(guarded(self.session.transaction()).commit().await)? {
                return Ok(None);
            }
            if clock::now() >= deadline {
                return Err(contended());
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
    async fn apply_all(
        &self,
        commands: &[QueuedCommand],
        transaction: &mut Transaction,
    ) -> Result<Vec<ParsedCommand>, RespReply> {
        self.prefetch(commands, transaction).await?;
        let mut results = Vec::with_capacity(commands.len());
        let (mut reply_bytes, mut yielded_at) = (0, clock::now());
        for QueuedCommand { command, args } in commands {
            let result = match self.parse(command, args) {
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

    /// Reads the keys that the commands name. A key that is overwritten first is not read, so other
    /// writers do not conflict with it.
    async fn prefetch(
        &self,
        commands: &[QueuedCommand],
        transaction: &mut Transaction,
    ) -> Result<(), RespReply> {
        let mut is_read = BTreeMap::new();
        for queued in commands {
            let reads = !matches!(queued.command.name, "mset" | "psetex" | "set" | "setex");
            for key in self.keys_of([queued]) {
                is_read.entry(key).or_insert(reads);
            }
        }
        let keys: Vec<Bytes> = is_read.into_iter().filter(|it| it.1).map(|it| it.0).collect();
        let mut bytes = 0;
        for keys in keys.chunks(KEYS_PER_READ) {
            if bytes > READ_BYTES_MAX {
                return Err(oversized(&format!("{READ_BYTES_MAX} bytes of reads")));
            }
            transaction.prefetch_with_ttls(keys).await.map_err(|error| error_reply(&error))?;
            for key in keys {
                let value = transaction.get(key.clone()).await.map_err(|it| error_reply(&it))?;
                bytes += value.map_or(0, |it| it.len());
            }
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
