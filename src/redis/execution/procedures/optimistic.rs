//! Optimistic transactions, for commands whose writes the sidecar computes from their reads.
//!
//! ```text
//!   queue for the keys --> read them --> apply the commands locally  --> commit
//!                              ^------------------ conflict ---------------'
//! ```
//!
//! The commit validates all reads, also if nothing was written or a script has failed.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use tandem_client::engine::{BufferedTransaction, EngineError, TransactionAttempts};
use tandem_client::{Commit, Session};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use super::Outcome;
use super::evaluation::{Unit, apply_all, read_in_advance};
use crate::commands::errors::{contended, error_reply};
use crate::commands::parsed::ParsedCommand;
use crate::commands::transactional::Abort;
use crate::commands::{CommandCall, CommandFlag};
use crate::execution::cluster::ClusterAccess;
use crate::execution::runner::{CommandRunner, WatchGuards};
use crate::execution::shared::declined_scripts::ParsedCall;
use crate::execution::shared::key_cache::Contention;
use crate::execution::shared::key_locks::KeyLock;
use crate::execution::shared::offload::offload;
use crate::resp::reply::RespReply;

/// A transaction with more keys is large. It takes no locks in the sidecar, and its commit is
/// prepared on another thread, because both would delay the other connections.
pub const LOCKED_KEYS_MAX: usize = 4_096;

/// A transaction that has written this much is large too.
const LARGE_BYTES_MIN: usize = 4 << 20;

/// A transaction gets this many attempts even if they take longer than the timeout.
const ATTEMPTS_MIN: u32 = 4;

/// Runs commands atomically, and retries conflicts until the timeout.
pub async fn run(
    runner: &CommandRunner,
    commands: Vec<ParsedCall>,
    guards: &WatchGuards,
) -> Result<Outcome, RespReply> {
    let CommandRunner { cluster, session, .. } = runner;
    let (calls, parsed): (Vec<CommandCall>, Vec<ParsedCommand>) = commands.into_iter().unzip();
    // Each attempt parses the commands again, because an absolute expiry time is converted to a
    // TTL. But a script must not exist before the `SCRIPT LOAD` that follows it.
    let parsed = Cell::new(calls.iter().any(CommandCall::changes_scripts).then_some(parsed));
    // A key that is overwritten first need not be read.
    let mut is_read = BTreeMap::new();
    for call in &calls {
        for key in cluster.stored_keys(call) {
            is_read.entry(key).or_insert(!call.spec.has(CommandFlag::Overwrites));
        }
    }
    // One key above the limit is enough for `lock` to see that the transaction is large.
    let mut held =
        HeldKeys::lock(cluster, is_read.keys().take(LOCKED_KEYS_MAX + 1).cloned().collect())
            .await?;
    is_read.retain(|_, is_read| *is_read);
    let read_keys = Vec::from_iter(is_read.into_keys());
    let apply = async |transaction: &mut BufferedTransaction| {
        cluster.shared.key_cache.add_hints(&read_keys, transaction);
        read_in_advance(cluster, read_keys.clone(), transaction).await?;
        let databases = calls.iter().map(|call| call.database);
        let commands = match parsed.take() {
            Some(commands) => commands,
            None => cluster.parse_all(&calls).await,
        };
        let commands = commands.into_iter().zip(databases).collect();
        apply_all(runner, commands, Unit::AllCommands, transaction).await
    };
    let may_write = calls.iter().any(|call| call.spec.is_write);
    held.commit_with_retries(session, guards, may_write, apply).await
}

/// The sidecar's locks on the keys of a transaction, and the end of its last attempt.
pub struct HeldKeys<'a> {
    cluster: &'a Rc<ClusterAccess>,
    locks: Vec<KeyLock<'a>>,
    /// The key sets of the keys, whether they are locked or not.
    pub sets: BTreeSet<KeySet>,
    deadline: Time,
}

impl<'a> HeldKeys<'a> {
    /// Queues for keys, for at most the sidecar's timeout.
    pub async fn lock(
        cluster: &'a Rc<ClusterAccess>,
        keys: BTreeSet<Bytes>,
    ) -> Result<HeldKeys<'a>, RespReply> {
        HeldKeys::lock_by(cluster, keys, clock::now() + Span::from(cluster.options.timeout)).await
    }

    async fn lock_by(
        cluster: &'a Rc<ClusterAccess>,
        mut keys: BTreeSet<Bytes>,
        deadline: Time,
    ) -> Result<HeldKeys<'a>, RespReply> {
        if keys.len() > LOCKED_KEYS_MAX {
            keys.clear();
        }
        let sets = cluster.sets_of(&keys);
        let locking = cluster.shared.key_locks.lock_unless_suspect(keys, &sets);
        let timeout = deadline.since(clock::now()).into();
        let locks = tokio::time::timeout(timeout, locking).await.map_err(|_| contended())?;
        Ok(HeldKeys { cluster, locks, sets, deadline })
    }

    /// False for a transaction on a suspect key set, which takes no locks.
    pub fn has_locks(&self) -> bool {
        !self.locks.is_empty()
    }

    /// Commits what `apply` does to a transaction. One that `may_write` queues for contended keys.
    pub async fn commit_with_retries(
        &mut self,
        session: &Session,
        guards: &WatchGuards,
        may_write: bool,
        apply: impl AsyncFn(&mut BufferedTransaction) -> Result<Vec<RespReply>, Abort>,
    ) -> Result<Outcome, RespReply> {
        let cluster = self.cluster;
        let guarded = |mut transaction: BufferedTransaction| {
            guards.iter().for_each(|(key, only)| transaction.guard(key.clone(), only.clone()));
            transaction
        };
        let mut attempts = session.engine().transaction_attempts().kept_alive();
        let mut conflicts = 0;
        let cache = &cluster.shared.key_cache;
        let mut contention = cache.contention(self.locks.iter().map(KeyLock::key));
        loop {
            let evaluate = async {
                if conflicts == 0 && may_write && contention.is_expected() {
                    attempts.expect_contention().await.map_err(|error| error_reply(&error))?;
                }
                // A retry reserves its keys at their primaries (rule 62).
                let mut transaction =
                    guarded(attempts.begin().await.map_err(|error| error_reply(&error))?);
                match apply(&mut transaction).await {
                    // The commit of a stale transaction reports the conflict.
                    Err(_) if transaction.is_stale() => Ok((transaction, Ok(Vec::new()))),
                    // The error is final only if the script has seen a consistent state.
                    Err(Abort::ScriptLimit(error)) => {
                        transaction.discard_writes();
                        Ok((transaction, Err(error)))
                    }
                    Err(Abort::Failed(error) | Abort::Killed(error)) => Err(error),
                    Err(Abort::WrongGuess) => unreachable!("the evaluation has run again"),
                    Err(Abort::Declined(_)) => unreachable!("only an executor declines"),
                    Ok(results) => Ok((transaction, Ok(results))),
                }
            };
            let evaluated = self.release_on_stall(Box::pin(evaluate)).await;
            let locked = || self.locks.iter().map(KeyLock::key);
            // The next transaction must not repeat a prediction that may have caused the error.
            let (transaction, results) = evaluated.inspect_err(|_| cache.remove(locked()))?;
            cache.insert(&transaction, locked(), contention);
            let mut keys: BTreeSet<Bytes> =
                transaction.keys().take(LOCKED_KEYS_MAX + 1).cloned().collect();
            let is_large =
                keys.len() > LOCKED_KEYS_MAX || transaction.written_bytes() >= LARGE_BYTES_MIN;
            let outcome;
            (outcome, attempts) =
                self.release_on_stall(Box::pin(commit(attempts, transaction, is_large))).await;
            // A script's own error says more than that of the commit which validates its reads.
            let has_committed = outcome
                .map(|commit| commit != Commit::Conflict)
                .map_err(|error| results.as_ref().err().cloned().unwrap_or(error_reply(&error)))?;
            cluster.shared.key_locks.clear_suspicion(&self.sets);
            if has_committed {
                return Ok(Outcome::Finished(results?.into_iter().map(Ok).collect()));
            }
            // A changed watched key ends the transaction, but any other conflict is retried. A
            // commit of only the guards distinguishes the two cases.
            let check_guards = Box::pin(guarded(session.engine().begin_transaction()).commit());
            let checked = self.release_on_stall(check_guards).await;
            if checked.map_err(|error| error_reply(&error))? == Commit::Conflict {
                return Ok(Outcome::GuardFailed);
            }
            conflicts += 1;
            contention = Contention::AFTER_CONFLICT;
            let is_overdue = clock::now() >= self.deadline;
            if is_overdue && conflicts >= ATTEMPTS_MIN {
                return Err(contended());
            }
            // A script may have used keys that it did not declare. Waiting for their locks with a
            // reservation could deadlock.
            keys.extend(self.locks.iter().map(|lock| lock.key().clone()));
            if self.locks.len() < keys.len() && !is_overdue && !attempts.has_reservation() {
                // Locks are taken in ascending order to prevent deadlocks, so the held locks are
                // released first.
                self.locks.clear();
                *self = HeldKeys::lock_by(cluster, keys, self.deadline).await?;
            }
        }
    }

    /// Waits for `work`, and releases the locks if it stalls.
    async fn release_on_stall<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        if self.has_locks() {
            if let Ok(output) = tokio::time::timeout(self.cluster.stall_timeout(), &mut work).await
            {
                return output;
            }
            // A key set may be down, and must not block those who queue for the other keys (rule
            // 58).
            self.cluster.shared.key_locks.suspect(&self.sets);
            self.locks.clear();
        }
        work.await
    }
}

async fn commit(
    mut attempts: TransactionAttempts,
    transaction: BufferedTransaction,
    is_large: bool,
) -> (Result<Commit, EngineError>, TransactionAttempts) {
    let commit = async move { (attempts.commit(transaction).await, attempts) };
    if !is_large || clock::is_virtual() {
        return commit.await;
    }
    offload(move || tokio::runtime::Handle::current().block_on(commit)).await
}
