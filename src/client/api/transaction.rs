//! Optimistic transactions on the keys of one key set.
//!
//! ```text
//!   read a, read b --> buffer: a = 5, delete b --commit--> primary: if a and b are unchanged,
//!                                                          logs both writes as one entry
//! ```
//!
//! A transaction takes no locks. After a conflict it has written nothing, and the application
//! retries it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use futures_util::future::join_all;
use tandem_os::clock;
use tandem_protocol::message::{
    Action, Command, CurrentValue, KeyUpdate, Only, Refusal, Reply, TRANSACTION_KEYS_MAX, Ttl,
    Update, UpdateOutcome,
};
use tandem_protocol::session::{NotDoneReason, SessionCallOutcome, UnknownOutcomeReason};
use tandem_protocol::text;
use tandem_protocol::types::{Change, Expiry, Key, Position, Revision, Value};

use super::answers::ErrorContext;
use super::error::OVERSIZED_TRANSACTION;
use super::error::{Error, ErrorKind, Result};
use super::handle::Session;
use super::update::ReadWithTtl;
use crate::compat::{NotDone, Unknown};

/// The most keys that `prefetch` reads concurrently.
const PREFETCH_KEYS_MAX: usize = 256;

/// An optimistic transaction on keys of one key set. See [`Session::transaction`].
///
/// Writes are buffered in the client until [`Transaction::commit`]. Dropping the transaction
/// discards them.
#[derive(Clone)]
pub struct Transaction {
    session: Session,
    keys: BTreeMap<Key, BufferedTransactionKey>,
    /// Conditions from reads before the transaction began.
    guards: BTreeMap<Key, Only>,
}

/// The buffered state of one key in a transaction.
#[derive(Clone, Debug)]
struct BufferedTransactionKey {
    /// The position at which the key was read; none if it was overwritten without a read.
    read_at: Option<Position>,
    /// The state that the transaction read. Its expiry time is on the local clock.
    was: TransactionKeyState,
    is: TransactionKeyState,
    is_changed: bool,
}

type TransactionKeyState = Option<(Value, Revision, Option<Expiry>)>;

/// The result of [`Transaction::commit`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Commit {
    /// The transaction committed. `position` is `None` if it wrote nothing.
    Done { position: Option<Position> },
    /// One of the transaction's keys changed after it was read, and nothing was written. Retry the
    /// transaction from the beginning.
    Conflict,
}

/// The error of [`Transaction::commit`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum CommitError {
    /// The keys `one` and `other` are in different key sets. Nothing was written.
    Apart { one: Key, other: Key },
    /// The commit request failed. The inner error says whether the outcome is unknown.
    Failed(Error),
}

impl std::error::Error for CommitError {}

impl fmt::Display for CommitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CommitError::Apart { one, other } => write!(
                f,
                "the transaction failed with no effect: {} and {} are in different key sets",
                text::in_quotes(one),
                text::in_quotes(other)
            ),
            CommitError::Failed(error) => error.fmt(f),
        }
    }
}

impl From<Error> for CommitError {
    fn from(error: Error) -> CommitError {
        CommitError::Failed(error)
    }
}

/// The local monotonic time, on which a transaction computes expiry times.
fn now() -> Expiry {
    Expiry(clock::now().0 / 1_000_000)
}

/// Converts the outcome of a read-only transaction. Its unanswered attempts cannot have had an
/// effect.
fn as_read(outcome: SessionCallOutcome) -> SessionCallOutcome {
    match outcome {
        SessionCallOutcome::Unknown(UnknownOutcomeReason::Earlier(answer)) => {
            SessionCallOutcome::Done(answer)
        }
        SessionCallOutcome::Unknown(UnknownOutcomeReason::Refused(refusal)) => {
            SessionCallOutcome::NotDone(NotDoneReason::Refused(refusal))
        }
        SessionCallOutcome::Unknown(UnknownOutcomeReason::Deadline { waiting }) => {
            SessionCallOutcome::NotDone(NotDoneReason::Deadline { waiting, refusal: None })
        }
        outcome => outcome,
    }
}

impl Session {
    /// Begins an optimistic transaction. It takes no locks; the commit fails with
    /// [`Commit::Conflict`] if any of its keys has changed, and the caller retries.
    ///
    /// All keys must be in one key set. With `hash_tags = true` in `cluster.toml`, keys that
    /// contain the same `{tag}` are in the same key set.
    ///
    /// ```no_run
    /// # use tandem_client::{Commit, CommitError, Ttl, Session};
    /// # async fn example(session: Session) -> Result<(), CommitError> {
    /// loop {
    ///     let mut transaction = session.transaction();
    ///     let Some(name) = transaction.get("{team}/lead").await? else { break };
    ///     transaction.put("{team}/former-lead", name, Ttl::Endless).await?;
    ///     transaction.delete("{team}/lead").await?;
    ///     if let Commit::Done { .. } = transaction.commit().await? {
    ///         break;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn transaction(&self) -> Transaction {
        Transaction { session: self.clone(), keys: BTreeMap::new(), guards: BTreeMap::new() }
    }

    /// Returns true if all `keys` are in one key set, so that one transaction can use them.
    ///
    /// # Errors
    /// Neither a server nor the metaserver responded within the timeout.
    pub async fn are_together(&self, keys: &[Key]) -> Result<bool> {
        let partitioner = self.spread().await?;
        let mut sets = keys.iter().map(|it| partitioner.key_set(it));
        let first = sets.next();
        Ok(sets.all(|it| Some(it) == first))
    }

    /// The error for a transaction beyond the limits.
    #[doc(hidden)]
    pub fn transaction_too_large(&self) -> Error {
        let bytes_max = self.value_bytes_max() as u32;
        let what =
            format!("{OVERSIZED_TRANSACTION} {TRANSACTION_KEYS_MAX} keys or {bytes_max} bytes");
        let why = NotDoneReason::Refused(Refusal::TransactionTooLarge { bytes_max });
        Error::NotDone { what, why: why.into() }
    }

    /// Reads distinct keys of one key set atomically, and returns those that exist. Returns `None`
    /// if the values are too large for one reply, or the primary runs an older version.
    #[doc(hidden)]
    pub async fn read_atomically(
        &self,
        keys: impl Iterator<Item = &Key>,
    ) -> Result<Option<BTreeMap<Key, Value>>> {
        let update = Update { only: Only::Always, action: Action::Get };
        let get = |key: &Key| KeyUpdate {
            key: key.clone(),
            update: update.clone(),
            operand: Value::new(),
        };
        let command = Command::Transaction { updates: keys.map(get).collect() };
        let subject = ErrorContext { verb: "get", is_write: false, ..ErrorContext::of(&command) };
        let outcome = self.submit(command).await;
        match subject.answer(outcome.map(as_read)) {
            Ok(Reply::Records { records, .. }) => {
                Ok(Some(records.into_iter().map(|it| (it.key, it.value)).collect()))
            }
            Ok(_) | Err(Error::NotDone { why: NotDone::Refused(_), .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Applies updates of distinct keys of one key set atomically, if all conditions hold.
    #[doc(hidden)]
    pub async fn commit_updates(
        &self,
        updates: Vec<KeyUpdate>,
    ) -> std::result::Result<Commit, CommitError> {
        if updates.len() > TRANSACTION_KEYS_MAX {
            return Err(self.transaction_too_large().into());
        }
        let Some(first) = updates.first() else { return Ok(Commit::Done { position: None }) };
        let is_write = updates.iter().any(|it| it.update.action != Action::Check);
        let subject = ErrorContext {
            verb: "transaction on",
            name: first.key.clone(),
            other_keys: updates.len() - 1,
            is_write,
        };
        let command = match <[KeyUpdate; 1]>::try_from(updates) {
            Ok([update]) => Command::Update(Box::new(update)),
            Err(updates) => Command::Transaction { updates },
        };
        let outcome = self.submit(command).await;
        let outcome = if is_write { outcome } else { outcome.map(as_read) };
        match subject.answer(outcome) {
            Ok(Reply::Written { position, .. }) => Ok(Commit::Done { position: Some(position) }),
            Ok(Reply::Unchanged { .. }) => Ok(Commit::Done { position: None }),
            Ok(Reply::Mismatch { .. }) => Ok(Commit::Conflict),
            Ok(_) => Err(Error::Unknown { what: subject.what(), why: Unknown::Misfit }.into()),
            Err(error)
                if error.kind() == ErrorKind::ValueTooLarge && error.is_surely_not_done() =>
            {
                Err(self.transaction_too_large().into())
            }
            Err(error) => Err(error.into()),
        }
    }
}

impl Transaction {
    /// Reads a key, including the transaction's own uncommitted writes.
    ///
    /// # Errors
    /// See [`Error`]. A failed read has no effect and is safe to retry.
    pub async fn get(&mut self, key: impl Into<Key>) -> Result<Option<Value>> {
        let draft = self.draft(&key.into()).await?;
        Ok(draft.is.as_ref().map(|(value, ..)| value.clone()))
    }

    /// Buffers a write. The key is read first, so a concurrent write to it causes a conflict.
    ///
    /// # Errors
    /// The key could not be read.
    pub async fn put(
        &mut self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        ttl: Ttl,
    ) -> Result<()> {
        let update = Update { only: Only::Always, action: Action::Put(ttl) };
        self.update(&key.into(), &update, &value.into()).await.map(|_| ())
    }

    /// Buffers a delete, and returns whether the key exists.
    ///
    /// # Errors
    /// The key could not be read.
    pub async fn delete(&mut self, key: impl Into<Key>) -> Result<bool> {
        let update = Update { only: Only::Present, action: Action::Delete };
        let updated = self.update(&key.into(), &update, &Value::new()).await?;
        Ok(matches!(updated, UpdateOutcome::Changed(..)))
    }

    /// Stores a value without reading the key, so concurrent writes to the key do not conflict.
    #[doc(hidden)]
    pub fn overwrite(&mut self, key: &Key, value: Value, ttl_ms: Option<u64>) {
        let unread =
            BufferedTransactionKey { read_at: None, was: None, is: None, is_changed: true };
        let draft = self.keys.entry(key.clone()).or_insert(unread);
        let expiry = ttl_ms.map(|it| Expiry(now().0.saturating_add(it)));
        draft.is = Some((value, draft.revision().unwrap_or_default(), expiry));
        draft.is_changed = true;
    }

    /// Makes the commit depend on an earlier read: `Only::Revision`, or a condition of absence.
    #[doc(hidden)]
    pub fn guard(&mut self, key: Key, only: Only) {
        self.guards.insert(key, only);
    }

    /// Applies an update to the buffered state. An update that would exceed the size limit has no
    /// effect.
    #[doc(hidden)]
    pub async fn update(
        &mut self,
        key: &Key,
        update: &Update,
        operand: &Value,
    ) -> Result<UpdateOutcome> {
        let bytes_max = self.session.value_bytes_max();
        let draft = self.draft(key).await?;
        let present = draft.is.as_ref().map(|&(ref value, revision, expiry)| CurrentValue {
            value,
            revision,
            expiry,
        });
        let updated = update.evaluate(present, operand, now(), bytes_max);
        if let UpdateOutcome::Changed(change, _) = &updated {
            let revision = draft.revision().unwrap_or_default();
            draft.is = match change {
                Change::Put(value) => Some((value.clone(), revision, None)),
                Change::Expiring(value, expiry) => Some((value.clone(), revision, Some(*expiry))),
                Change::Delete | Change::Several(_) => None,
            };
            draft.is_changed = true;
        }
        Ok(updated)
    }

    /// Returns a key's value and remaining TTL in milliseconds, including the transaction's own
    /// writes.
    #[doc(hidden)]
    pub async fn get_with_ttl(&mut self, key: &Key) -> Result<Option<(Value, Option<u64>)>> {
        let draft = self.draft(key).await?;
        let left = |expiry: Expiry| expiry.0.saturating_sub(now().0).max(1);
        Ok(draft.is.as_ref().map(|(value, _, expiry)| (value.clone(), expiry.map(left))))
    }

    /// The keys that the transaction has read or written.
    #[doc(hidden)]
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.keys()
    }

    /// Whether the transaction has read a key.
    #[doc(hidden)]
    pub fn has(&self, key: &Key) -> bool {
        self.keys.contains_key(key)
    }

    /// Reads keys concurrently, so that later operations on them do not wait.
    #[doc(hidden)]
    pub async fn prefetch(&mut self, keys: &[Key]) -> Result<()> {
        let unread: BTreeSet<&Key> = keys.iter().filter(|it| !self.has(it)).collect();
        for batch in Vec::from_iter(unread).chunks(PREFETCH_KEYS_MAX) {
            let reads =
                join_all(batch.iter().map(|&key| self.session.get_with_ttl(key.clone()))).await;
            for (&key, look) in batch.iter().zip(reads) {
                self.keys.insert(key.clone(), BufferedTransactionKey::read(look?));
            }
        }
        Ok(())
    }

    async fn draft(&mut self, key: &Key) -> Result<&mut BufferedTransactionKey> {
        if !self.keys.contains_key(key) {
            let look = self.session.get_with_ttl(key.clone()).await?;
            self.keys.insert(key.clone(), BufferedTransactionKey::read(look));
        }
        Ok(self.keys.get_mut(key).expect("it was just read"))
    }

    /// Whether the transaction only read committed values, all at one position. In one key set,
    /// such reads are a snapshot and need no validation.
    fn is_snapshot(&self) -> bool {
        let position = self.keys.values().next().and_then(|it| it.read_at);
        let is_part = |it: &BufferedTransactionKey| {
            // An absence may come from a primary-only delete that is not committed.
            let is_committed =
                it.revision().zip(position).is_some_and(|(it, at)| it <= at.revision());
            !it.is_changed && it.read_at == position && (is_committed || self.keys.len() == 1)
        };
        self.guards.is_empty() && self.keys.values().all(is_part)
    }

    /// Atomically applies the buffered writes, provided that no key has changed since the
    /// transaction read it.
    ///
    /// # Errors
    /// See [`CommitError`]. A conflict returns [`Commit::Conflict`], not an error.
    pub async fn commit(self) -> std::result::Result<Commit, CommitError> {
        let mut keys = self.keys.keys().chain(self.guards.keys());
        if let Some(one) = keys.next().filter(|_| self.keys.len() + self.guards.len() > 1) {
            let partitioner = self.session.spread().await?;
            let set = partitioner.key_set(one);
            if let Some(other) = keys.find(|it| partitioner.key_set(it) != set) {
                return Err(CommitError::Apart { one: one.clone(), other: other.clone() });
            }
        }
        if self.is_snapshot() {
            return Ok(Commit::Done { position: None });
        }
        let Transaction { session, keys, mut guards } = self;
        let mut updates = Vec::with_capacity(keys.len() + guards.len());
        for (key, draft) in keys {
            let only = match (guards.remove(&key), draft.condition()) {
                (None, own) => own,
                (Some(guard), Only::Always)
                | (Some(guard @ Only::AbsentSince(_)), Only::Absent) => guard,
                (Some(guard), own) if guard == own => guard,
                (Some(_), _) => return Ok(Commit::Conflict),
            };
            let (action, operand) = draft.action();
            updates.push(KeyUpdate { key, update: Update { only, action }, operand });
        }
        updates.extend(guards.into_iter().map(|(key, only)| KeyUpdate::check(key, only)));
        session.commit_updates(updates).await
    }
}

impl BufferedTransactionKey {
    fn read(look: ReadWithTtl) -> BufferedTransactionKey {
        let until = |left: std::time::Duration| Expiry(now().0 + left.as_millis() as u64);
        let expiry = look.expires_in.map(until);
        let was = look.item.map(|item| (item.value, item.revision, expiry));
        BufferedTransactionKey {
            read_at: Some(look.position),
            is: was.clone(),
            was,
            is_changed: false,
        }
    }

    /// The revision that was read; none if the key was absent or not read.
    fn revision(&self) -> Option<Revision> {
        self.was.as_ref().map(|&(_, revision, _)| revision)
    }

    /// The condition that the primary must check.
    fn condition(&self) -> Only {
        match self.read_at {
            Some(_) => self.revision().map_or(Only::Absent, Only::Revision),
            None => Only::Always,
        }
    }

    /// The write that the primary must apply.
    fn action(self) -> (Action, Value) {
        let before = self.was.as_ref().and_then(|&(_, _, expiry)| expiry);
        match self.is {
            _ if !self.is_changed => (Action::Check, Value::new()),
            None if self.read_at.is_none() => (Action::UNCONDITIONAL_DELETE, Value::new()),
            None if self.was.is_none() => (Action::Check, Value::new()),
            None => (Action::Delete, Value::new()),
            Some((value, _, expiry)) => {
                let ttl = match expiry {
                    _ if expiry == before && self.was.is_some() => Ttl::Unchanged,
                    Some(expiry) => Ttl::Milliseconds(expiry.0.saturating_sub(now().0).max(1)),
                    None => Ttl::Endless,
                };
                (Action::Put(ttl), value)
            }
        }
    }
}
