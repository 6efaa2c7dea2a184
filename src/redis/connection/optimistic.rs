//! Optimistic transactions, for commands whose writes the sidecar computes from their reads.
//!
//! ```text
//!   queue for the keys --> read them --> apply the commands locally  --> commit
//!                              ^------------------ conflict ---------------'
//! ```
//!
//! The commit validates all reads, also if nothing was written or a script has failed.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tandem_client::{Commit, CommitError, Error, MissingData, Only, Session, Transaction};
use tandem_os::clock;
use tandem_protocol::message::{BATCH_STEPS_MAX, Step, TRANSACTION_KEYS_MAX};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use super::multi::QueuedCommand;
use super::{POLL_INTERVAL, RespConnection};
use crate::commands::CommandFlag;
use crate::commands::errors::{commit_failed, contended, error_reply, oversized};
use crate::commands::parsed::ParsedCommand;
use crate::commands::transactional::try_apply;
use crate::execution::key_locks::KeyLock;
use crate::execution::offload::offload;
use crate::resp::reply::{RespReply, value_bytes};

/// The limits at format 2. The sidecar holds all keys and values in memory, and copies the keys
/// for each attempt of a script.
const KEYS_MAX: usize = BATCH_STEPS_MAX;
const READ_BYTES_MAX: usize = 1 << 30;

/// The keys that are read before their size is checked.
const KEYS_PER_READ: usize = 256;

/// The range of `stall_timeout`.
const STALL_TIMEOUT_MIN: Duration = Duration::from_millis(100);
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// A command that has fetched this many pages, or has this many bytes of arguments, takes a few
/// milliseconds or more. It runs on another thread, so that the other connections do not wait.
const LARGE_PAGES_MIN: usize = 128;
const LARGE_BYTES_MIN: usize = 16 << 10;

/// The sidecar's locks on the keys of a transaction, and the end of its last attempt.
pub(super) struct HeldKeys<'a> {
    pub locks: Vec<KeyLock<'a>>,
    /// The key sets of the keys, whether they are locked or not.
    pub sets: BTreeSet<KeySet>,
    pub deadline: Time,
}

/// What counts as one transaction for a watch.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Unit {
    AllCommands,
    EachCommand,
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
            self.apply_all(commands.iter().map(parse), Unit::AllCommands, transaction).await
        };
        self.commit_with_retries(&self.session, &mut held, &guards, apply).await
    }

    pub(super) async fn lock_keys(&self, keys: BTreeSet<Bytes>) -> Result<HeldKeys<'_>, RespReply> {
        let deadline = clock::now() + Span::from(self.server.options.timeout);
        self.lock_keys_by(keys, deadline).await
    }

    pub(super) async fn lock_keys_by(
        &self,
        keys: BTreeSet<Bytes>,
        deadline: Time,
    ) -> Result<HeldKeys<'_>, RespReply> {
        let sets = self.sets_of(keys.iter());
        let locks = self.server.shared.key_locks.lock_unless_suspect(keys, &sets);
        Ok(HeldKeys { locks: until(deadline, locks).await?, sets, deadline })
    }

    /// The key sets of stored keys, or none if the sidecar has not reached the cluster yet.
    pub(super) fn sets_of<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) -> BTreeSet<KeySet> {
        let partitioner = self.server.known_spread();
        keys.filter_map(|key| Some(partitioner?.key_set(key))).collect()
    }

    /// How long a transaction may keep other connections waiting for the cluster.
    pub(super) fn stall_timeout(&self) -> Duration {
        (self.server.options.timeout / 10).clamp(STALL_TIMEOUT_MIN, STALL_TIMEOUT_MAX)
    }

    /// Waits for `work`, and releases the locks if it stalls.
    async fn release_on_stall<T>(
        &self,
        held: &mut HeldKeys<'_>,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = pin!(work);
        if !held.locks.is_empty() {
            if let Ok(output) = tokio::time::timeout(self.stall_timeout(), &mut work).await {
                return output;
            }
            self.server.shared.key_locks.suspect(&held.sets);
            held.locks.clear();
        }
        work.await
    }

    /// Commits what `apply` does to a transaction. Returns none if a guard does not hold.
    pub(super) async fn commit_with_retries<'a>(
        &'a self,
        session: &Session,
        held: &mut HeldKeys<'a>,
        guards: &BTreeMap<Bytes, Only>,
        apply: impl AsyncFn(&mut Transaction) -> Result<Vec<ParsedCommand>, RespReply>,
    ) -> Result<Option<Vec<ParsedCommand>>, RespReply> {
        let guarded = |mut transaction: Transaction| {
            guards.iter().for_each(|(key, only)| transaction.guard(key.clone(), only.clone()));
            transaction
        };
        let mut attempts = session.transaction_attempts();
        loop {
            let evaluate = async {
                // At format 2, a retry queues for the contended key at its primary (rule 37).
                // Without that queue, a backoff would only let another sidecar win every race.
                let mut transaction = guarded(match self.server.is_format_2() {
                    true => attempts.begin().await.map_err(|error| error_reply(&error))?,
                    false => session.transaction(),
                });
                match apply(&mut transaction).await {
                    Err(_) if transaction.is_stale() => Ok((transaction, Vec::new())),
                    results => results.map(|results| (transaction, results)),
                }
            };
            let (transaction, results) = self.release_on_stall(held, Box::pin(evaluate)).await?;
            let mut keys: BTreeSet<Bytes> = transaction.keys().cloned().collect();
            let commit = Box::pin(attempts.commit(transaction));
            let has_committed = is_committed(self.release_on_stall(held, commit).await)?;
            self.server.shared.key_locks.clear_suspicion(&held.sets);
            if has_committed {
                return Ok(Some(results));
            }
            let check_guards = Box::pin(guarded(session.transaction()).commit());
            if !is_committed(self.release_on_stall(held, check_guards).await)? {
                return Ok(None);
            }
            if clock::now() >= held.deadline {
                return Err(contended());
            }
            // A script may have used keys that it did not declare.
            keys.extend(held.locks.iter().map(|it| it.key().clone()));
            if held.locks.len() < keys.len() {
                held.locks.clear();
                *held = self.lock_keys_by(keys, held.deadline).await?;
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
        unit: Unit,
        transaction: &mut Transaction,
    ) -> Result<Vec<ParsedCommand>, RespReply> {
        let mut results = Vec::new();
        let (mut reply_bytes, mut yielded_at) = (0, clock::now());
        for parsed in commands {
            if unit == Unit::EachCommand && !results.is_empty() {
                transaction.start_merged();
            }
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
            let reads = !queued.command.has(CommandFlag::Overwrites);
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

/// Applies a command to an uncommitted transaction.
///
/// # Errors
/// A key could not be read.
async fn apply_to_transaction(
    mut parsed: ParsedCommand,
    transaction: &mut Transaction,
) -> Result<RespReply, Error> {
    if let ParsedCommand::Eval(script) = parsed {
        return crate::script::run(&script, transaction).await;
    }
    let is_large = |it: Step| it.data_bytes() >= LARGE_BYTES_MIN;
    let has_many_elements =
        parsed.operations().any(|it| it.op.is_collection()) && parsed.steps().any(is_large);
    let mut fetched_pages = 0;
    loop {
        let result;
        if has_many_elements || fetched_pages >= LARGE_PAGES_MIN {
            let mut copy = transaction.clone();
            let apply = move || (try_apply(&parsed, &mut copy), parsed, copy);
            (result, parsed, *transaction) = offload(apply).await;
        } else {
            result = try_apply(&parsed, transaction);
        }
        let missing = match result {
            Ok(reply) => return Ok(reply),
            Err(missing) => missing,
        };
        if let MissingData::Pages(_, pages) = &missing {
            fetched_pages += pages.len();
        }
        transaction.fetch(&missing).await?;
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
