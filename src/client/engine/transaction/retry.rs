//! Retries a transaction after conflicts, in a way that cannot starve it.
//!
//! A retry reserves all keys that it reads (rule 62). A client that may not write them cannot do
//! that, and waits for an exponential backoff with jitter. If its last attempt wrote nothing, it
//! then reads the same keys atomically (rule 41), which needs no validation.

use std::collections::BTreeMap;

use tandem_os::clock;
use tandem_protocol::time::{self, Span, Time};
use tandem_protocol::types::Key;
use tandem_session::session::{NotDoneReason, Waiting};

use super::hints::PageHint;
use super::reads::{KeyReader, ReadTally};
use super::reservation::KeyReservation;
use super::{Attempt, BufferedTransaction, Commit, CommitOutcome};
use crate::api::error::{Error, ErrorKind, describe};
use crate::api::handle::Session;
use crate::engine::{Engine, Result};

/// The range of the backoff. The minimum is about one commit.
const BACKOFF_MIN: Span = Span::from_millis(1);
const BACKOFF_MAX: Span = Span::from_millis(100);

impl Engine<'_> {
    /// The retry policy of `Session::transact`, for callers that run their own loop.
    #[must_use]
    pub fn transaction_attempts(&self) -> TransactionAttempts {
        let id = self.unique_id();
        TransactionAttempts {
            session: self.0.clone(),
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

impl BufferedTransaction {
    /// The keys and channels that the commit will name.
    pub fn committed_keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.keys().chain(self.guards.keys()).chain(self.messages.iter().map(|it| &it.key))
    }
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

    /// Makes the first attempt reserve its keys too. That reservation is not kept alive, so a
    /// stalled transaction soon blocks no other.
    ///
    /// # Errors
    /// The key sets of the cluster are not known.
    pub async fn expect_contention(&mut self) -> Result<()> {
        self.reservation = Some(KeyReservation::new(&self.session, true).await?);
        Ok(())
    }

    /// Begins the next attempt.
    ///
    /// # Errors
    /// A key of the previous attempt could not be read.
    pub async fn begin(&mut self) -> Result<BufferedTransaction> {
        let mut transaction = self.session.engine().begin_transaction();
        let Some(ConflictedAttempt { read, is_read_only }) = self.last.take() else {
            transaction.reservation.clone_from(&self.reservation);
            return Ok(transaction);
        };
        let expect = |(key, hint)| {
            transaction.expect(&key, hint);
            key
        };
        let read = Vec::from_iter(read.into_iter().map(expect));
        // Other commits may pass the reservation of a first attempt (rule 62), so the first retry
        // replaces it. Later retries keep theirs.
        if self.reservation.as_ref().is_none_or(KeyReservation::is_first_attempt)
            && !read.is_empty()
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
        // The client may not reserve its keys, or has read none.
        let backoff = time::backoff(&mut self.jitter, BACKOFF_MIN, BACKOFF_MAX, self.conflicts - 1);
        self.session.sleep(backoff.min(self.deadline.since(clock::now())).into()).await;
        if is_read_only {
            let hinted = KeyReader { session: &self.session, transaction: Some(&transaction) };
            match hinted.read_atomically(&read).await {
                Ok(reads) => {
                    transaction.read_ahead.extend(reads);
                    return Ok(transaction);
                }
                // Validation has no limit on the size of the values.
                Err(error) if error.kind() == ErrorKind::ValueTooLarge => {}
                Err(error) => return Err(error),
            }
        }
        let reader = KeyReader::plain(&self.session);
        let tally = ReadTally::new(transaction.read_ahead_bytes_max);
        // Parallel reads shorten the time in which the attempt can conflict.
        transaction.read_ahead.extend(reader.read_in_parallel(read, &tally).await?);
        Ok(transaction)
    }

    /// Commits the transaction that `begin` returned.
    ///
    /// # Errors
    /// See `Transaction::commit`.
    pub async fn commit(&mut self, mut transaction: BufferedTransaction) -> Result<Commit> {
        let attempt = if self.conflicts == 0 { Attempt::First } else { Attempt::Retry };
        let is_read_only = transaction.keys.values().all(|it| !it.is_written());
        if attempt == Attempt::First && is_read_only {
            // The validation arrives before the next transaction can write.
            self.reservation = None;
            transaction.reservation = None;
        }
        let key = match transaction.try_commit(attempt, &mut self.is_large).await? {
            CommitOutcome::Done { position } => return Ok(Commit::Done { position }),
            CommitOutcome::Conflict { key } => key,
        };
        self.conflicts = self.conflicts.saturating_add(1);
        if let Some(key) = key {
            *self.conflicts_by_key.entry(key).or_default() += 1;
        }
        self.last =
            Some(ConflictedAttempt { read: transaction.used_keys().collect(), is_read_only });
        Ok(Commit::Conflict)
    }

    /// Whether the session's timeout has not passed since the first attempt.
    #[must_use]
    pub fn may_retry(&self) -> bool {
        clock::now() < self.deadline
    }

    /// The key with the most conflicts.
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
