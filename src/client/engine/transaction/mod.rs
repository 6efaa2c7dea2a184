//! Optimistic transactions on any keys.
//!
//! ```text
//!   read a, read b --> buffer: a = 5, delete b --commit--> one batch: if a and b are unchanged,
//!                                                          apply both writes
//! ```
//!
//! A transaction holds no locks before its commit. After a conflict it has written nothing, and the
//! application or `retry` runs it again.

mod buffer;
mod events;
pub(crate) mod guesses;
pub(crate) mod hints;
pub(crate) mod memory;
mod reads;
mod replay;
mod reservation;
pub(crate) mod retry;
mod single_set;
pub(crate) mod steps;
mod ttl_clock;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tandem_protocol::collections::OpenCollection;
use tandem_protocol::merged::mark_merged;
use tandem_protocol::message::{
    Action, Batch, Condition, Only, Refusal, Requirement, Step, StepResult, TRANSACTION_KEYS_MAX,
    Ttl, Update, UpdateOutcome,
};
use tandem_protocol::row::{LeaseId, ValueKind};
use tandem_protocol::types::{Key, Position, Value};
use tandem_session::session::NotDoneReason;

use self::buffer::{BufferedKey, ITEM_OVERHEAD_BYTES, KeyRead, ReadSource};
use self::hints::PageHint;
use self::memory::TransactionMemory;
use self::reads::{KeyReader, KeyReads, ReadTally};
use self::reservation::KeyReservation;
use self::steps::ReserveUse;
use self::ttl_clock::TtlClockEstimate;
use super::batches::BatchOutcome;
use super::staged;
use crate::Commit;
use crate::api::error::{Error, describe};
use crate::api::handle::Session;
use crate::compat::NotDone;
use crate::engine::{Engine, EngineError, Result};

/// Above this size of its reads, a transaction keeps no further strings that it has not used.
const READ_AHEAD_BYTES_MAX: usize = 64 << 20;

/// The reads and the buffered writes of one attempt of a transaction.
#[derive(Clone)]
pub struct BufferedTransaction {
    pub(crate) session: Session,
    keys: BTreeMap<Key, BufferedKey>,
    /// Conditions from reads before the transaction began.
    guards: BTreeMap<Key, Only>,
    /// Keys that were read in advance. They join the transaction when it uses them.
    read_ahead: HashMap<Key, KeyRead>,
    read_ahead_bytes_max: usize,
    /// The operations that are expected on keys when they are read.
    expected: HashMap<Key, PageHint>,
    /// Keys whose reads are guesses.
    guesses: Vec<Key>,
    /// What reading the keys that are guessed to be absent will add to `read_bytes`.
    guessed_bytes: usize,
    /// The key of a lock that `Lock::fence` found lost. A commit with writes conflicts on it.
    pub(crate) lost_lock: Option<Key>,
    /// A key that is known to have changed since it was read.
    stale: Option<Key>,
    /// The steps that publish messages, in order.
    messages: Vec<Step>,
    /// The moves of collections, each after the earlier steps on its two keys. Each step has the
    /// number of its merged transaction.
    moves: Vec<(u32, Step)>,
    /// Set for a retry, and for a first attempt on contended keys.
    reservation: Option<KeyReservation>,
    /// The memory of what `steps` has read, and of what it has written.
    read_bytes: usize,
    written_bytes: usize,
    memory: TransactionMemory,
    /// The number of the current command, which may have several steps.
    command: u64,
    /// A write exceeded a size limit and is missing, so the other writes must not be committed.
    is_oversized: bool,
    reserve: ReserveUse,
    /// The latest collection that has changed, if its changes are not encoded yet.
    open: Option<(Key, Arc<OpenCollection>)>,
    keeps_collections_open: bool,
    ttl_clock: Option<TtlClockEstimate>,
    /// The number of the current one among the transactions that share this commit (rule 58).
    merged: u32,
}

/// Like `Commit`, with the key that has changed, if the primary names it.
enum CommitOutcome {
    Done { position: Option<Position> },
    Conflict { key: Option<Key> },
}

impl From<Commit> for CommitOutcome {
    fn from(commit: Commit) -> CommitOutcome {
        match commit {
            Commit::Done { position } => CommitOutcome::Done { position },
            Commit::Conflict => CommitOutcome::Conflict { key: None },
        }
    }
}

/// Which attempt of a transaction commits.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Attempt {
    /// The application retries. A small commit in one key set is a `Command::Transaction`, which
    /// honours the session's acknowledgement mode.
    Manual,
    /// The first of `TransactionAttempts`. Without a reservation, it yields to the transactions
    /// that have reserved its keys. Its commit is a batch, whose reply names a conflicting key.
    First,
    /// A later one, whose commit is a batch too.
    Retry,
}

impl Engine<'_> {
    /// Begins one attempt of a transaction.
    #[must_use]
    pub fn begin_transaction(&self) -> BufferedTransaction {
        BufferedTransaction {
            session: self.0.clone(),
            keys: BTreeMap::new(),
            guards: BTreeMap::new(),
            read_ahead: HashMap::new(),
            read_ahead_bytes_max: READ_AHEAD_BYTES_MAX,
            expected: HashMap::new(),
            guesses: Vec::new(),
            guessed_bytes: 0,
            lost_lock: None,
            stale: None,
            messages: Vec::new(),
            moves: Vec::new(),
            reservation: None,
            read_bytes: 0,
            written_bytes: 0,
            memory: TransactionMemory::new(self),
            command: 0,
            is_oversized: false,
            reserve: ReserveUse::default(),
            open: None,
            keeps_collections_open: false,
            ttl_clock: None,
            merged: 0,
        }
    }
}

impl BufferedTransaction {
    /// See `Transaction::get`.
    pub async fn get(&mut self, key: impl Into<Key>) -> Result<Option<Value>> {
        let key = key.into();
        let buffered = self.read(&key).await?;
        match buffered.kind() {
            ValueKind::String if !buffered.lacks_value() => {
                Ok(buffered.value().map(|(value, _)| value))
            }
            ValueKind::String | ValueKind::PagedString => {
                match Box::pin(self.step(&Step::get(key.clone()))).await? {
                    StepResult::Found(value, _) => Ok(Some(value)),
                    _ => {
                        Err(Error::NotDone { what: describe("get", &key), why: NotDone::Misfit }
                            .into())
                    }
                }
            }
            kind => Err(Error::wrong_kind(describe("get", &key), kind).into()),
        }
    }

    /// See `Transaction::put`.
    pub async fn put(
        &mut self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        ttl: Ttl,
    ) -> Result<()> {
        let update = Update { only: Only::Always, action: Action::Put(ttl) };
        self.update(&key.into(), &update, &value.into()).await.map(|_| ())
    }

    /// See `Transaction::delete`.
    pub async fn delete(&mut self, key: impl Into<Key>) -> Result<bool> {
        let update = Update { only: Only::Present, action: Action::Delete };
        let updated = self.update(&key.into(), &update, &Value::new()).await?;
        Ok(matches!(updated, UpdateOutcome::Changed(..)))
    }

    /// See `Transaction::put_blind`.
    pub fn put_blind(&mut self, key: impl Into<Key>, value: impl Into<Value>, ttl: Ttl) {
        let update = Update { only: Only::Always, action: Action::Put(ttl) };
        let bytes_max = self.session.engine().value_bytes_max();
        let key = key.into();
        let value = value.into();
        self.written_bytes += ITEM_OVERHEAD_BYTES + key.len() + value.len();
        self.keys.entry(key).or_default().update(&update, &value, bytes_max);
    }

    /// See `Transaction::delete_blind`.
    pub fn delete_blind(&mut self, key: impl Into<Key>) {
        self.put_blind(key, Value::new(), Ttl::EXPIRED);
    }

    /// See `Transaction::discard_writes`.
    pub fn discard_writes(&mut self) {
        self.messages = Vec::new();
        self.moves = Vec::new();
        self.written_bytes = 0;
        self.is_oversized = false;
        (self.reserve, self.open) = Default::default();
        self.keys.retain(|_, buffered| {
            buffered.discard_write();
            buffered.read.is_some()
        });
    }

    /// See `Transaction::prefetch`.
    pub async fn prefetch(&mut self, keys: &[Key]) -> Result<()> {
        let unread: BTreeSet<Key> = keys.iter().filter(|it| !self.adopt(it)).cloned().collect();
        let reads = self.read_keys(Vec::from_iter(unread), usize::MAX).await?;
        self.keys.extend(reads.into_iter().map(|(key, read)| (key, read.into())));
        Ok(())
    }

    /// Reads keys in parallel. Each joins the transaction only when it is used. The TTL of a key
    /// that is attached to a lease in another key set costs a request for that lease.
    pub async fn read_in_advance(&mut self, keys: &[Key]) -> Result<()> {
        let unread: BTreeSet<Key> =
            keys.iter().filter(|it| !self.has_read(it) || self.has_guessed(it)).cloned().collect();
        if !unread.is_empty() {
            let bytes_max = self.read_ahead_bytes_max;
            let mut reads = self.read_keys(Vec::from_iter(unread), bytes_max).await?;
            // Most of so many keys are only deleted or replaced.
            if self.read_bytes > bytes_max {
                self.read_bytes -=
                    reads.iter_mut().map(|(_, read)| read.omit_value()).sum::<usize>();
            }
            self.read_ahead.extend(reads);
        }
        let lease_of = |key| self.read_ahead.get(key)?.unresolved_lease();
        let leases: BTreeSet<LeaseId> = keys.iter().filter_map(lease_of).collect();
        for lease in leases {
            let ttl = self.session.engine().remaining_ttl(None, Some(lease)).await?;
            for read in
                self.read_ahead.values_mut().filter(|it| it.unresolved_lease() == Some(lease))
            {
                read.set_ttl(ttl.map(|it| it.as_millis() as u64));
            }
        }
        Ok(())
    }

    fn reader(&self) -> KeyReader<'_> {
        KeyReader { session: &self.session, transaction: Some(self) }
    }

    /// Keeps no further strings once the transaction's reads exceed `kept_bytes_max`.
    fn read_keys(
        &mut self,
        keys: Vec<Key>,
        kept_bytes_max: usize,
    ) -> BoxFuture<'_, Result<KeyReads>> {
        Box::pin(async move {
            let tally = ReadTally::new(kept_bytes_max.saturating_sub(self.read_bytes));
            let reads = self.reader().read_in_parallel(keys, &tally).await?;
            let bytes =
                reads.iter().map(|(key, read)| ITEM_OVERHEAD_BYTES + key.len() + read.bytes());
            self.read_bytes += bytes.sum::<usize>();
            Ok(reads)
        })
    }

    /// Makes the commit depend on an earlier read: `Only::Revision`, or a condition of absence.
    pub fn guard(&mut self, key: Key, only: Only) {
        self.guards.insert(key, only);
    }

    /// Applies an update to the buffered state. An update that would exceed the size limit has no
    /// effect.
    pub async fn update(
        &mut self,
        key: &Key,
        update: &Update,
        operand: &Value,
    ) -> Result<UpdateOutcome> {
        let bytes_max = self.session.engine().value_bytes_max();
        Ok(self.read(key).await?.update(update, operand, bytes_max))
    }

    /// The keys that the transaction has read or written.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.keys()
    }

    /// Whether the transaction has read or written a key.
    pub fn has(&self, key: &Key) -> bool {
        self.keys.contains_key(key)
    }

    /// Whether the transaction can use a key without a request.
    pub fn has_read(&self, key: &Key) -> bool {
        self.has(key) || self.read_ahead.contains_key(key)
    }

    /// Makes a key that was read ahead part of the transaction. Returns false if the key must be
    /// read.
    fn adopt(&mut self, key: &Key) -> bool {
        if let Some(read) = self.read_ahead.remove(key) {
            self.keys.entry(key.clone()).or_insert_with(|| read.into());
        }
        self.has(key)
    }

    async fn read(&mut self, key: &Key) -> Result<&mut BufferedKey> {
        // Only a batch can reserve the key, and `read_one` sends a plain read.
        if self.reservation.is_some() {
            self.prefetch(std::slice::from_ref(key)).await?;
        } else if !self.adopt(key) {
            let read = reads::read_one(&self.session, key).await?;
            self.keys.insert(key.clone(), read.into());
        }
        Ok(self.keys.get_mut(key).expect("it was just read"))
    }

    /// See `Transaction::commit`.
    pub async fn commit(self) -> Result<Commit> {
        self.commit_manually(false).await
    }

    /// Like `commit`, but stages a transaction on several key sets whatever its size. Its intents
    /// are kept alive, so it commits however long its transfer takes (rule 61).
    pub async fn commit_staged(self) -> Result<Commit> {
        self.commit_manually(true).await
    }

    async fn commit_manually(&self, mut is_large: bool) -> Result<Commit> {
        Ok(match self.try_commit(Attempt::Manual, &mut is_large).await? {
            CommitOutcome::Done { position } => Commit::Done { position },
            CommitOutcome::Conflict { .. } => Commit::Conflict,
        })
    }

    fn try_commit<'a>(
        &'a self,
        attempt: Attempt,
        is_large: &'a mut bool,
    ) -> BoxFuture<'a, Result<CommitOutcome>> {
        Box::pin(async move {
            if !self.is_oversized {
                return self.send_commit(attempt, is_large).await;
            }
            // Inconsistent reads may be the cause, so they are validated first.
            let mut reads = self.clone();
            reads.discard_writes();
            if let conflict @ CommitOutcome::Conflict { .. } =
                Box::pin(reads.send_commit(attempt, is_large)).await?
            {
                return Ok(conflict);
            }
            let bytes_max =
                u32::try_from(self.session.engine().value_bytes_max()).unwrap_or(u32::MAX);
            let why = NotDoneReason::Refused(Refusal::ValueTooLarge { bytes_max }).into();
            Err(Error::NotDone { what: "the transaction".to_owned(), why }.into())
        })
    }

    async fn send_commit(&self, attempt: Attempt, is_large: &mut bool) -> Result<CommitOutcome> {
        // An unchecked guess is not a read, so no condition could validate it.
        if self.stale.is_some() || !self.guesses.is_empty() {
            return Ok(CommitOutcome::Conflict { key: self.stale.clone() });
        }
        let session = &self.session;
        let has_one_key_set = self.has_one_key_set().await?;
        if self.is_snapshot(has_one_key_set) {
            return Ok(CommitOutcome::Done { position: None });
        }
        let is_batch = attempt != Attempt::Manual;
        let mut batch = match self.batch(has_one_key_set, is_batch) {
            Ok(batch) => batch,
            Err(key) => return Ok(CommitOutcome::Conflict { key: Some(key) }),
        };
        let needs_batch = is_batch
            || self.keys.values().any(BufferedKey::needs_batch)
            || !self.messages.is_empty();
        let is_small = has_one_key_set
            && !needs_batch
            && self.keys.len() + self.guards.len() <= TRANSACTION_KEYS_MAX
            && batch.bytes() <= session.engine().inline_bytes_max();
        if is_small {
            return session
                .engine()
                .commit_updates(single_set::updates_of(&batch))
                .await
                .map(Into::into);
        }
        match &self.reservation {
            Some(reservation) => {
                reservation.end_with(&mut batch);
                if attempt == Attempt::First {
                    reservation.release_unused(&batch);
                }
            }
            None if attempt == Attempt::First => self.yield_to_retries(&mut batch),
            None => {}
        }
        let mut outcome = self.execute(&batch, is_large).await;
        // A full server or namespace still lets consumers drain a queue (rule 16).
        if outcome.as_ref().is_err_and(EngineError::is_full)
            && let Some(draining) = self.as_draining(&batch)
        {
            outcome = Box::pin(self.execute(&draining, is_large)).await;
        }
        match outcome? {
            BatchOutcome::Committed { position, .. } => {
                self.reservation.iter().for_each(|it| it.on_committed(&batch));
                let position = position.filter(|_| !batch.steps.is_empty());
                Ok(CommitOutcome::Done { position })
            }
            BatchOutcome::ConditionFailed { index } => {
                let key = batch.conditions.get(index).map(|it| it.key.clone());
                Ok(CommitOutcome::Conflict { key })
            }
        }
    }

    async fn execute(&self, batch: &Batch, is_large: &mut bool) -> Result<BatchOutcome> {
        let session = &self.session;
        // The versions of merged transactions must be in one entry (rule 24).
        if self.merged > 0 {
            return session.engine().execute_batch(batch.clone()).await;
        }
        if !batch.steps.is_empty() || self.has_reserved_all() {
            return session.engine().execute_writes(batch, is_large).await;
        }
        if !staged::is_large(batch) {
            match session.engine().execute_batch(batch.clone()).await {
                Err(EngineError::TooLarge(_)) => {}
                outcome => return outcome,
            }
        }
        // Conditions that each hold since their read need not be checked at one instant.
        let Ok(Batch { conditions, .. }) = self.batch(false, true) else {
            return Ok(BatchOutcome::ConditionFailed { index: 0 });
        };
        Ok(match reads::find_changed(session, conditions).await? {
            Some(key) => {
                let index = batch.conditions.iter().position(|condition| condition.key == key);
                BatchOutcome::ConditionFailed { index: index.unwrap_or(0) }
            }
            None => BatchOutcome::Committed { results: Vec::new(), position: None },
        })
    }

    /// The form of `batch` that a full server accepts, if the transaction takes elements from a
    /// queue (rule 16). A producer must not pass with the consumers whose commit it shares.
    fn as_draining(&self, batch: &Batch) -> Option<Batch> {
        let is_consumer = || self.keys.values().any(|key| key.events.has_taken_elements);
        if self.merged > 0 || !(self.reserve.is_allowed() || is_consumer()) {
            return None;
        }
        let stored =
            BTreeSet::from_iter(batch.steps.iter().filter(|it| it.stores()).map(|it| &it.key));
        let mut batch = batch.clone();
        let mark = |key: &Key| Condition { key: key.clone(), requires: Requirement::Draining };
        batch.conditions.extend(stored.into_iter().map(mark));
        Some(batch)
    }

    fn has_reserved_all(&self) -> bool {
        self.reservation.as_ref().is_some_and(KeyReservation::is_complete)
    }

    /// Makes `batch` also conflict if other transactions have reserved a key that it has read and
    /// writes.
    fn yield_to_retries(&self, batch: &mut Batch) {
        for Condition { key, requires } in &mut batch.conditions {
            if let Requirement::Key(only) = requires
                && self.keys.get(key).is_some_and(BufferedKey::is_written)
            {
                *requires = Requirement::Uncontended(only.clone());
            }
        }
    }

    async fn has_one_key_set(&self) -> Result<bool> {
        if self.keys.len() + self.guards.len() <= 1 {
            return Ok(true);
        }
        let partitioner = self.session.engine().spread().await?;
        let mut sets = self.keys.keys().chain(self.guards.keys()).map(|it| partitioner.key_set(it));
        let first = sets.next();
        Ok(sets.all(|set| Some(set) == first))
    }

    /// Whether the transaction only read committed values, all at one instant. Such reads need no
    /// validation.
    fn is_snapshot(&self, has_one_key_set: bool) -> bool {
        let first = self.keys.values().next().and_then(|it| it.read.as_ref());
        let is_part = |read: &KeyRead| match read.source {
            _ if first.is_none_or(|first| first.source != read.source) => false,
            ReadSource::AtomicRead => true,
            ReadSource::Guess => false,
            ReadSource::Position(position) => {
                // An absence may come from a primary-only delete that is not committed.
                let is_committed = read.revision().is_some_and(|it| it <= position.revision());
                has_one_key_set && (is_committed || self.keys.len() == 1)
            }
        };
        self.guards.is_empty()
            && self.messages.is_empty()
            && self
                .keys
                .values()
                .all(|it| !it.is_written() && it.read.as_ref().is_some_and(is_part))
    }

    /// Whether the transaction has written nothing, and all its reads are from one atomic read.
    fn has_read_atomically(&self) -> bool {
        self.is_snapshot(false)
    }

    /// Returns the batch that commits the transaction, or a key whose read contradicts its guard.
    fn batch(&self, has_one_key_set: bool, is_batch: bool) -> std::result::Result<Batch, Key> {
        let (mut transactions, steps): (Vec<u32>, _) = self.moves.iter().cloned().unzip();
        let mut batch = Batch { conditions: Vec::new(), steps };
        for (key, buffered) in &self.keys {
            for (number, action) in buffered.numbered_steps(self.merged, is_batch) {
                transactions.push(number);
                batch.steps.push(Step { key: key.clone(), action });
            }
        }
        if self.merged > 0 {
            mark_merged(&mut batch.steps, transactions);
        }
        batch.steps.extend_from_slice(&self.messages);
        if let Some(key) = self.lost_lock.as_ref().filter(|_| !batch.steps.is_empty()) {
            return Err(key.clone());
        }
        // One key set checks all conditions at one instant, and so does a commit that holds locks.
        // Otherwise each key must have been unchanged from its read until its validation, so that
        // all reads were current between the last read and the first validation.
        // The coordinator does that itself for the plain absences of a reservation, which cannot
        // fail because a primary has forgotten its deletes (rule 33).
        let is_continuous = !has_one_key_set && batch.steps.is_empty() && !self.has_reserved_all();
        let mut conditions = self.guards.clone();
        for (key, buffered) in &self.keys {
            let Some(own) = buffered.condition(is_continuous) else { continue };
            // A key has one condition, so a guard and a read must agree, or the key has changed
            // between them. The stricter one stays.
            match (conditions.entry(key.clone()).or_insert_with(|| own.clone()), &own) {
                (Only::AbsentSince(_), Only::Absent | Only::AbsentSince(_)) => {}
                (guard @ Only::Absent, Only::AbsentSince(_)) | (guard @ Only::Always, _) => {
                    *guard = own
                }
                (guard, _) if *guard == own => {}
                _ => return Err(key.clone()),
            }
        }
        batch.conditions.extend(conditions.into_iter().map(|(key, it)| Condition::new(key, it)));
        Ok(batch)
    }
}
