//! Retries a transaction after conflicts, in a way that cannot starve it.
//!
//! At format 3, a retry reserves all keys that it reads (rule 62). At format 2, and for a client
//! that may not write them:
//!
//! | The last attempt | The next attempt first |
//! |---|---|
//! | wrote the key that conflicted | queues for that key with `GetForUpdate` (rule 37) |
//! | wrote nothing | reads the same keys atomically (rule 41), which needs no validation |
//! | any other, or the cluster is at format 1 | waits for an exponential backoff with jitter |

use std::collections::BTreeMap;

use futures_util::future::try_join;
use tandem_os::clock;
use tandem_protocol::message::{Command, Only, Refusal};
use tandem_protocol::time::{self, Span, Time};
use tandem_protocol::types::Key;
use tandem_session::session::{NotDoneReason, Waiting};

use super::hints::PageHint;
use super::reads::{KeyReader, ReadTally};
use super::reservation::KeyReservation;
use super::{Attempt, Commit, CommitError, CommitOutcome, Transaction, reads};
use crate::api::error::{Error, ErrorKind, Result, describe};
use crate::api::handle::Session;

/// The range of the backoff. The minimum is about one commit.
const BACKOFF_MIN: Span = Span::from_millis(1);
const BACKOFF_MAX: Span = Span::from_millis(100);

impl Session {
    /// Runs `body` as a strictly serializable transaction on any keys, and commits it. After a
    /// conflict, a clone of `body` runs on a new [`Transaction`], so it should have no other
    /// effects. Transactions that conflict on a hot key queue for it in FIFO order.
    ///
    /// If `body` returns an error, nothing is written. Its reads are validated first, and an error
    /// that may come from an inconsistent state is retried like a conflict.
    ///
    /// ```no_run
    /// # use tandem_client::{Error, Session, Ttl};
    /// # async fn example(session: Session) -> Result<(), Error> {
    /// let is_moved = session
    ///     .transact(async |transaction| {
    ///         let Some(job) = transaction.get("queued/7").await? else { return Ok(false) };
    ///         transaction.delete_blind("queued/7");
    ///         transaction.put_blind("running/7", job, Ttl::Endless);
    ///         Ok::<_, Error>(true)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error of `body`, or an [`Error`] of the commit. No attempt starts after the session's
    /// timeout; the kind is then [`ErrorKind::TimedOut`]. A commit with an unknown outcome is not
    /// retried. At format 1, keys in several key sets give [`ErrorKind::FormatNotFinalized`].
    pub async fn transact<T, E: From<Error>>(
        &self,
        // With `AsyncFnMut`, the compiler cannot prove that the future is `Send` if the closure
        // captures a reference.
        body: impl AsyncFnOnce(&mut Transaction) -> std::result::Result<T, E> + Clone,
    ) -> std::result::Result<T, E> {
        let mut attempts = self.transaction_attempts();
        loop {
            let mut transaction = attempts.begin().await?;
            let result = body.clone()(&mut transaction).await;
            if result.is_err() {
                transaction.discard_writes();
            }
            match attempts.commit(transaction).await {
                Ok(Commit::Done { .. }) => return result,
                Ok(Commit::Conflict) if attempts.may_retry() => {}
                Ok(Commit::Conflict) => return Err(attempts.timed_out().into()),
                Err(CommitError::Failed(error)) => return Err(error.into_released().into()),
                Err(CommitError::Apart { one, other }) => return Err(apart(&one, &other).into()),
            }
        }
    }

    /// The retry policy of [`Session::transact`], for callers that run their own loop.
    #[doc(hidden)]
    #[must_use]
    pub fn transaction_attempts(&self) -> TransactionAttempts {
        let id = self.unique_id();
        TransactionAttempts {
            session: self.clone(),
            deadline: clock::now() + Span::from(self.timeout()),
            jitter: (id ^ (id >> 64)) as u64,
            conflicts: 0,
            conflicts_by_key: BTreeMap::new(),
            last: None,
            reservation: None,
            is_kept_alive: false,
            is_large: false,
        }
    }
}

impl Transaction {
    /// The keys and channels that the commit will name.
    #[doc(hidden)]
    pub fn committed_keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.keys().chain(self.guards.keys()).chain(self.messages.iter().map(|it| &it.key))
    }
}

fn apart(one: &Key, other: &Key) -> Error {
    let (one, other) = (describe("transaction on", one), describe("and", other));
    let why = NotDoneReason::Refused(Refusal::FormatNotFinalized).into();
    Error::NotDone { what: format!("{one} {other}, which are in different key sets,"), why }
}

/// The attempts of one transaction: call `begin`, run the transaction and call `commit`. After a
/// conflict, repeat this while `may_retry` is true.
pub struct TransactionAttempts {
    session: Session,
    deadline: Time,
    jitter: u64,
    conflicts: u32,
    conflicts_by_key: BTreeMap<Key, u32>,
    last: Option<ConflictedAttempt>,
    reservation: Option<KeyReservation>,
    is_kept_alive: bool,
    /// An attempt had to be staged (rule 61).
    is_large: bool,
}

/// An attempt that ended in a conflict.
struct ConflictedAttempt {
    read: Vec<(Key, PageHint)>,
    is_read_only: bool,
    /// The key to queue for.
    contended: Option<Key>,
}

impl TransactionAttempts {
    /// Keeps the reservation of the retries for as long as they run. Otherwise it ends a second
    /// after their last read.
    #[must_use]
    pub fn kept_alive(self) -> TransactionAttempts {
        TransactionAttempts { is_kept_alive: true, ..self }
    }

    #[must_use]
    pub fn has_reservation(&self) -> bool {
        self.reservation.as_ref().is_some_and(KeyReservation::is_complete)
    }

    /// Makes the first attempt reserve its keys too, if the cluster is known to have format 3.
    /// That reservation is not kept alive, so a stalled transaction soon blocks no other.
    ///
    /// # Errors
    /// The key sets of the cluster are not known.
    pub async fn expect_contention(&mut self) -> Result<()> {
        if self.session.format().is_format_3() {
            self.reservation = Some(KeyReservation::new(&self.session, true).await?);
        }
        Ok(())
    }

    /// Begins the next attempt.
    ///
    /// # Errors
    /// A key of the previous attempt could not be read.
    pub async fn begin(&mut self) -> Result<Transaction> {
        let mut transaction = self.session.transaction();
        let Some(ConflictedAttempt { read, is_read_only, contended }) = self.last.take() else {
            transaction.reservation.clone_from(&self.reservation);
            return Ok(transaction);
        };
        let expect = |(key, hint)| {
            transaction.expect(&key, hint);
            key
        };
        let mut read = Vec::from_iter(read.into_iter().map(expect));
        if self.reservation.as_ref().is_none_or(KeyReservation::is_first_attempt)
            && let Some(key) = read.first()
            && self.session.supports_format_3(key).await?
        {
            let reservation = match self.reservation.take() {
                Some(first) => first.renewed(&self.session),
                None => KeyReservation::new(&self.session, false).await?,
            };
            if self.is_kept_alive {
                reservation.claims.keep_alive();
            }
            self.reservation = Some(reservation);
        }
        if self.has_reservation() {
            transaction.reservation.clone_from(&self.reservation);
            transaction.read_in_advance(&read).await?;
            return Ok(transaction);
        }
        let reader = KeyReader::plain(&self.session);
        let tally = ReadTally::new(transaction.read_ahead_bytes_max);
        if is_read_only && self.session.supports_format_2().await? {
            match reads::read_atomically(&self.session, read.clone()).await {
                Ok(reads) => {
                    transaction.read_ahead.extend(reads);
                    return Ok(transaction);
                }
                // Validation has no limit on the size of the values.
                Err(error) if error.kind() == ErrorKind::ValueTooLarge => {}
                Err(error) => return Err(error),
            }
        }
        if let Some(key) = contended {
            let command = Command::GetForUpdate { key: key.clone() };
            read.retain(|it| *it != key);
            // Reading the other keys in advance shortens the turn, unless they are contended too.
            let early = read.extract_if(.., |_| self.conflicts_by_key.len() == 1).collect();
            let turn = reads::read_one(&self.session, command);
            let (turn, early) = try_join(turn, reader.read_in_parallel(early, &tally)).await?;
            // A condition on the key ends the turn, also if this attempt writes nothing.
            transaction.guard(key.clone(), Only::Always);
            transaction.read_ahead.extend(early.into_iter().chain([(key, turn)]));
        } else {
            let step = self.conflicts - 1;
            let backoff = time::backoff(&mut self.jitter, BACKOFF_MIN, BACKOFF_MAX, step);
            self.session.sleep(backoff.min(self.deadline.since(clock::now())).into()).await;
        }
        // Parallel reads shorten the time in which the attempt can conflict.
        transaction.read_ahead.extend(reader.read_in_parallel(read, &tally).await?);
        Ok(transaction)
    }

    /// Commits the transaction that `begin` returned.
    ///
    /// # Errors
    /// See [`Transaction::commit`].
    pub async fn commit(
        &mut self,
        mut transaction: Transaction,
    ) -> std::result::Result<Commit, CommitError> {
        let attempt = if self.conflicts == 0 { Attempt::First } else { Attempt::Retry };
        let is_read_only = transaction.keys.values().all(|it| !it.is_written());
        if attempt == Attempt::First && is_read_only {
            // The validation arrives before the next transaction can write.
            (self.reservation, transaction.reservation) = (None, None);
        }
        let key = match transaction.try_commit(attempt, &mut self.is_large).await? {
            CommitOutcome::Done { position } => return Ok(Commit::Done { position }),
            CommitOutcome::Conflict { key } => key,
        };
        self.conflicts = self.conflicts.saturating_add(1);
        if let Some(key) = key {
            *self.conflicts_by_key.entry(key).or_default() += 1;
        }
        let keys = &transaction.keys;
        // Reading the pages of a collection takes several requests, so a reader needs a turn too.
        let needs_turn = |key: &&Key| {
            keys.get(*key).is_some_and(|it| it.is_written())
                || transaction.stale.as_ref() == Some(*key)
        };
        let is_format_2 = self.session.format().is_format_2();
        self.last = Some(ConflictedAttempt {
            read: transaction.used_keys().collect(),
            is_read_only: is_read_only && !transaction.is_stale(),
            contended: self.most_contended().filter(needs_turn).filter(|_| is_format_2).cloned(),
        });
        Ok(Commit::Conflict)
    }

    /// Whether the session's timeout has not passed since the first attempt.
    #[must_use]
    pub fn may_retry(&self) -> bool {
        clock::now() < self.deadline
    }

    /// The key with the most conflicts. The lowest key wins a tie, so that transactions on the same
    /// hot keys join the same queue.
    fn most_contended(&self) -> Option<&Key> {
        self.conflicts_by_key.iter().rev().max_by_key(|(_, count)| **count).map(|(key, _)| key)
    }

    pub(crate) fn timed_out(&self) -> Error {
        let conflicts = match self.most_contended() {
            Some(key) => describe("conflicts on", key),
            None => "conflicts".to_owned(),
        };
        let why = NotDoneReason::Deadline { waiting: Waiting::Turn, refusal: None }.into();
        Error::NotDone { what: format!("a transaction with repeated {conflicts}"), why }
    }
}
