//! Evaluates steps inside a transaction, as a primary would (rule 53).
//!
//! Evaluation never waits. It names the data that the transaction lacks, and the caller fetches it
//! and tries again. A script can therefore use it from within its interpreter.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tandem_protocol::collections::{
    CollectionSummary, OperationAccess, PageNumber, ValueKind, WorkSlice,
};
use tandem_protocol::evaluate::WorkingKey;
use tandem_protocol::message::{
    Action, Batch, Condition, KeyMetadata, Only, Outcome, Refusal, Reply, STEP_PAGES_MAX, Step,
    StepAction, StepResult, Ttl,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::{Key, Position, Revision, Value};
use tandem_session::session::NotDoneReason;

use super::buffer::{BufferedKey, ITEM_OVERHEAD_BYTES, ReadSource, StepObstacle};
use super::hints::{HINTED_KEYS_MAX, PageHint};
use super::ttl_clock::TtlClockEstimate;
use super::{BufferedTransaction, reads, reservation};
use crate::api::answers::{ErrorContext, Item};
use crate::api::error::{Error, ErrorKind, describe};
use crate::engine::Result;

/// The requests for pages that are in flight at once.
const PARALLEL_PAGE_READS: usize = 4;

/// The memory that is reserved for pages before they arrive: for each page, and for all requests in
/// flight. Only the pages of long elements are larger.
const EXPECTED_PAGE_BYTES: usize = 16 << 10;
const EXPECTED_BYTES_MAX: usize = PARALLEL_PAGE_READS * (4 << 20);

/// What a transaction must fetch before it can evaluate a step.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MissingData {
    Key(Key),
    /// A string whose metadata the transaction has.
    Value(Key),
    Pages {
        key: Key,
        numbers: Vec<PageNumber>,
        /// The pages after this many are read ahead.
        required: usize,
        /// The operation that may then need further ones.
        hint: PageHint,
    },
    /// So many bytes of the client's memory pool, in addition to the transaction's data.
    Memory(usize),
    /// Higher limits on the result of an operation.
    Limits,
    /// A reading of the TTL clock, from the primary of this key.
    Time(Key),
}

/// A key that a transaction has written.
#[derive(Clone, Copy, Debug)]
pub struct WrittenKey<'a> {
    pub key: &'a Key,
    /// `None` if the transaction has deleted the key.
    pub kind: Option<ValueKind>,
    /// Whether the key existed before. `None` if it was not read.
    pub existed: Option<bool>,
}

/// Whether all steps that add data may use the reserve of a full server or namespace (rule 16).
#[derive(Clone, Copy, Default)]
pub(super) struct ReserveUse {
    is_allowed_now: bool,
    /// `None` until a step adds data.
    is_allowed_so_far: Option<bool>,
}

impl ReserveUse {
    fn on_store(&mut self) {
        *self.is_allowed_so_far.get_or_insert(true) &= self.is_allowed_now;
    }

    pub(super) fn is_allowed(self) -> bool {
        self.is_allowed_so_far == Some(true)
    }
}

impl BufferedTransaction {
    /// Starts a command. `StepAction::Describe` replaces only the events of its own command.
    pub fn start_command(&mut self) {
        self.command += 1;
    }

    /// Starts another transaction that shares this commit. A watch gets its changes separately
    /// (rule 24).
    pub fn start_merged(&mut self) {
        for buffered in self.keys.values_mut() {
            buffered.end_transaction(self.merged);
        }
        self.merged += 1;
    }

    /// Sets whether the following steps may add data to a full server or namespace (rule 16).
    pub fn allow_reserve(&mut self, is_allowed: bool) {
        self.reserve.is_allowed_now = is_allowed;
    }

    /// Lets consecutive operations on a collection share its encoding. Until `close_collection`,
    /// the caller may only evaluate steps, fetch their data, and move collections.
    pub fn keep_collections_open(&mut self) {
        self.keeps_collections_open = true;
    }

    pub fn close_collection(&mut self) {
        self.keeps_collections_open = false;
        self.encode_open_collection();
    }

    fn encode_open_collection(&mut self) {
        if let Some((key, collection)) = self.open.take()
            && let Some(buffered) = self.keys.get_mut(&key)
        {
            let change = Arc::unwrap_or_clone(collection).close(&mut WorkSlice::new(u64::MAX));
            buffered.complete_collection(change);
        }
    }

    /// Makes the commit fail as a whole, because a write has exceeded a size limit.
    pub fn exceed_size_limit(&mut self) {
        self.is_oversized = true;
    }

    /// Deletes a key that was not read, and leaves it to the commit to find whether it exists. The
    /// caller must `restart` before a step uses the key, because its events would be unknown.
    pub fn delete_unread(&mut self, key: Key) {
        self.written_bytes += ITEM_OVERHEAD_BYTES + key.len();
        self.keys.insert(key, BufferedKey::deleted_unread());
    }

    #[must_use]
    pub fn has_deleted_unread(&self, key: &Key) -> bool {
        self.keys.get(key).is_some_and(|buffered| buffered.is_deleted_unread)
    }

    /// Evaluates a step on the transaction's state, and buffers its changes.
    pub async fn step(&mut self, step: &Step) -> Result<StepResult> {
        loop {
            match self.try_step(step) {
                Ok(result) => return Ok(result),
                Err(missing) => self.fetch(&missing).await?,
            }
        }
    }

    /// `step` without waiting. After an error, nothing has changed.
    pub fn try_step(
        &mut self,
        step @ Step { key, action }: &Step,
    ) -> std::result::Result<StepResult, MissingData> {
        if let StepAction::Publish { .. } = action {
            self.written_bytes += ITEM_OVERHEAD_BYTES + step.data_bytes();
            self.messages.push(step.clone());
            return Ok(StepResult::Unchanged);
        }
        if !is_blind(action) && !self.adopt(key) {
            return Err(MissingData::Key(key.clone()));
        }
        self.try_reserve_for(action)?;
        if step.stores() {
            self.reserve.on_store();
        }
        let is_operation = matches!(action, StepAction::Collection(_));
        if self.open.as_ref().is_some_and(|(open, _)| (open == key) != is_operation) {
            self.encode_open_collection();
        }
        let limits = self.collection_limits();
        let buffered = self.keys.entry(key.clone()).or_default();
        if buffered.lacks_value() && needs_value(action) {
            return Err(MissingData::Value(key.clone()));
        }
        let size = |buffered: &BufferedKey| match buffered.is_written() {
            true => ITEM_OVERHEAD_BYTES + key.len() + buffered.written_bytes(),
            false => 0,
        };
        let size_before = size(buffered);
        buffered.events.enter_command(self.command);
        let result = if is_operation && self.keeps_collections_open {
            let mut open = self.open.take().map(|(_, collection)| collection);
            let stale = planted(Mutant::OpenCollectionStale).then(|| open.clone()).flatten();
            let result = buffered.step_on_open(action, limits, Some(&mut open));
            self.open = stale.or(open).map(|collection| (key.clone(), collection));
            result
        } else {
            buffered.step(action, limits)
        };
        self.written_bytes = (self.written_bytes + size(buffered)).saturating_sub(size_before);
        match result {
            Ok(result) => {
                self.note_operation(step);
                Ok(result)
            }
            Err(StepObstacle::Limits) => Err(MissingData::Limits),
            Err(StepObstacle::Time) => {
                let now = self.ttl_clock.ok_or_else(|| MissingData::Time(key.clone()))?.now();
                let StepAction::Collection(encoded) = action else {
                    return Ok(StepResult::Corrupt);
                };
                let Some(mut operation) = encoded.decode() else { return Ok(StepResult::Corrupt) };
                // The commit sends this operation, so that the primary makes the same change.
                operation.set_time(now);
                self.try_step(&Step::collection(key.clone(), &operation))
            }
            Err(StepObstacle::Pages(mut pages)) => {
                let required = pages.len();
                if step.is_write() && !step.stores() {
                    buffered.add_following_pages(&mut pages);
                }
                // If the collection changes before its pages are read, a retry needs this hint.
                if !step.is_write() {
                    self.note_operation(step);
                }
                let mut hint = PageHint::default();
                // An operation that lacks several pages reads a range, and has found its leaves.
                if let (StepAction::Collection(operation), [_]) = (action, &pages[..]) {
                    hint.note(operation);
                }
                Err(MissingData::Pages { key: key.clone(), numbers: pages, required, hint })
            }
        }
    }

    pub(super) fn note_operation(&mut self, step @ Step { key, action }: &Step) {
        if let StepAction::Collection(operation) = action
            && self.keys.len() <= HINTED_KEYS_MAX
            && let Some(buffered) = self.keys.get_mut(key)
            // The elements that are added to a small collection are not worth sending twice.
            && (operation.access() != OperationAccess::Store || buffered.has_pages())
            && (step.is_write() || !buffered.hint.ends_with(operation))
        {
            buffered.hint.note(operation);
        }
    }

    /// Whether `try_step` would lack the step's key.
    #[must_use]
    pub fn lacks_key(&self, Step { key, action }: &Step) -> bool {
        !(is_blind(action) || matches!(action, StepAction::Publish { .. }) || self.has_read(key))
    }

    /// Reads data that `try_step` lacked.
    ///
    /// # Errors
    /// The read failed, or the collection has changed since the transaction read its header. In the
    /// second case the transaction `is_stale`, and its commit is a conflict.
    pub fn fetch<'a>(&'a mut self, missing: &'a MissingData) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (key, numbers, required, hint) = match missing {
                MissingData::Key(key) => {
                    return self.read_in_advance(std::slice::from_ref(key)).await;
                }
                MissingData::Value(key) => return self.read_again(key).await,
                MissingData::Pages { key, numbers, required, hint } => {
                    (key, numbers, *required, hint)
                }
                MissingData::Memory(bytes) => return self.grow(*bytes).await,
                MissingData::Limits => return self.raise_collection_limits(),
                MissingData::Time(key) => {
                    self.ttl_clock = Some(TtlClockEstimate::read(&self.session, key).await?);
                    return Ok(());
                }
            };
            let source = self.keys.get_mut(key).and_then(|it| it.page_source(key));
            let source =
                source.and_then(|(source, read)| Some((source.clone(), read.item.clone()?)));
            let Some((source, header)) = source else { return Ok(()) };
            let mut pages = self.read_all_pages(&source, &header, numbers, hint).await;
            // A damaged page fails only the operations that use it.
            if required < numbers.len()
                && pages.as_ref().is_err_and(|it| it.kind() == ErrorKind::DataLost)
            {
                pages = self.read_all_pages(&source, &header, &numbers[..required], hint).await;
            }
            let Some(pages) = pages? else {
                return Err(conflict(self.stale.insert(source)).into());
            };
            if let Some((_, read)) = self.keys.get_mut(key).and_then(|it| it.page_source(key)) {
                let bytes_before = read.bytes();
                read.add_pages(pages.into_iter());
                self.read_bytes += read.bytes() - bytes_before;
            }
            Ok(())
        })
    }

    /// Reads pages within the limits on memory. Returns `None` if the header has changed.
    async fn read_all_pages(
        &self,
        key: &Key,
        header: &Item,
        numbers: &[PageNumber],
        hint: &PageHint,
    ) -> Result<Option<Vec<(PageNumber, Value)>>> {
        let stored_bytes = CollectionSummary::of(&header.value).map_or(0, |it| it.bytes as usize);
        let expected = (numbers.len() * EXPECTED_PAGE_BYTES).min(EXPECTED_BYTES_MAX);
        self.grow(expected.min(stored_bytes)).await?;
        let tally = AtomicUsize::new(0);
        let reads = numbers
            .chunks(STEP_PAGES_MAX)
            .map(|it| read_pages(self, key, header.revision, it, hint, &tally));
        let reads = stream::iter(Vec::from_iter(reads)).buffered(PARALLEL_PAGE_READS);
        let pages: Vec<Option<_>> = reads.try_collect().await?;
        Ok(pages.into_iter().collect::<Option<Vec<_>>>().map(|pages| pages.concat()))
    }

    async fn read_again(&mut self, key: &Key) -> Result<()> {
        let again =
            self.read_keys(vec![key.clone()], usize::MAX).await?.pop().map(|(_, read)| read);
        let revision = |buffered: &BufferedKey| buffered.read.as_ref()?.revision();
        match self.keys.get_mut(key).zip(again) {
            Some((buffered, again)) if revision(buffered) == again.revision() => {
                buffered.restore_value(again)
            }
            _ => return Err(conflict(self.stale.insert(key.clone())).into()),
        }
        Ok(())
    }

    /// Whether a key is known to have changed since the transaction read it.
    #[must_use]
    pub fn is_stale(&self) -> bool {
        self.stale.is_some()
    }

    /// Checks whether a key has changed since it was read, which makes the transaction `is_stale`.
    /// The reservation of a retry makes that unnecessary, and so does an atomic read of all keys.
    pub async fn check_reads(&mut self) -> Result<()> {
        let is_reserved = self.reservation.as_ref().is_some_and(|it| !it.is_first_attempt());
        if !is_reserved && !self.has_read_atomically() && !self.is_stale() {
            let condition = |(key, buffered): (&Key, &BufferedKey)| {
                let only = buffered.condition(false).filter(|_| !self.has_guessed(key))?;
                Some(Condition::new(key.clone(), only))
            };
            let conditions = self.keys.iter().filter_map(condition).collect();
            self.stale = reads::find_changed(&self.session, conditions).await?;
        }
        Ok(())
    }

    /// Whether `move_collection` works for two keys.
    pub async fn can_move(&self, from: &Key, to: &Key) -> Result<bool> {
        let partitioner = self.session.engine().spread().await?;
        Ok(partitioner.key_set(from) == partitioner.key_set(to))
    }

    /// Replaces `to` by the collection at `from` in constant time, and without its TTL.
    ///
    /// # Panics
    /// If the transaction has not used `from`.
    pub fn move_collection(&mut self, from: &Key, to: &Key) {
        self.encode_open_collection();
        self.reserve.on_store();
        let mut source = self.keys.remove(from).expect("the caller has checked the key's type");
        let target = self.keys.entry(to.clone()).or_default();
        for (key, buffered) in [(from, &mut source), (to, &mut *target)] {
            buffered.events.enter_command(self.command);
            let steps = buffered.take_steps(self.merged).into_iter();
            self.moves
                .extend(steps.map(|(number, action)| (number, Step { key: key.clone(), action })));
        }
        for (key, action) in [(from, StepAction::MoveOut), (to, StepAction::MoveIn)] {
            self.moves.push((self.merged, Step { key: key.clone(), action }));
            self.written_bytes += ITEM_OVERHEAD_BYTES + key.len();
        }
        source.move_to(from, target);
        self.keys.insert(from.clone(), source);
    }

    /// The keys with a prefix that the transaction has written, in ascending order.
    pub fn written_keys(&self, prefix: Vec<u8>) -> impl Iterator<Item = WrittenKey<'_>> {
        let from = self.keys.range::<[u8], _>((Bound::Included(&prefix[..]), Bound::Unbounded));
        from.take_while(move |(key, _)| key.starts_with(&prefix)).filter_map(written_key)
    }

    #[must_use]
    pub fn written_key(&self, key: &Key) -> Option<WrittenKey<'_>> {
        written_key(self.keys.get_key_value(key)?)
    }

    /// The stored type of a key that the transaction has used. That of an absent key is `String`.
    #[must_use]
    pub fn kind_of(&self, key: &Key) -> ValueKind {
        self.keys.get(key).map(BufferedKey::kind).unwrap_or_default()
    }

    /// The position at which a key was read, and its revision there.
    pub(crate) fn position_of_read(&self, key: &Key) -> Option<(Position, Option<Revision>)> {
        let read = self.keys.get(key)?.read.as_ref()?;
        let ReadSource::Position(position) = read.source else { return None };
        Some((position, read.revision()))
    }

    /// Adds the revision and the lease of a key that the transaction has not changed.
    pub(crate) fn with_stored_metadata(&self, key: &Key, metadata: KeyMetadata) -> KeyMetadata {
        let read = self.keys.get(key).filter(|it| !it.is_written()).and_then(|it| it.read.as_ref());
        read.map_or(metadata, |read| KeyMetadata {
            revision: read.revision(),
            lease: read.lease,
            ..metadata
        })
    }

    /// Keeps no further strings that the transaction has not used once its reads exceed `bytes`.
    pub fn limit_read_ahead(&mut self, bytes: usize) {
        self.read_ahead_bytes_max = self.read_ahead_bytes_max.min(bytes);
    }

    /// The size of the keys and pages that were read.
    #[must_use]
    pub fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    /// The size of the steps that the commit will send.
    #[must_use]
    pub fn written_bytes(&self) -> usize {
        self.written_bytes
    }
}

fn conflict(key: &Key) -> Error {
    let what = describe("a transaction that conflicts with a change of", key);
    Error::NotDone { what, why: NotDoneReason::Refused(Refusal::Busy).into() }
}

fn needs_value(action: &StepAction) -> bool {
    match action {
        StepAction::Update { update, .. } | StepAction::UpdateString { update, .. } => {
            update.needs_string()
        }
        action => matches!(action, StepAction::Get | StepAction::Fetch),
    }
}

fn is_blind(action: &StepAction) -> bool {
    let StepAction::Update { update, .. } = action else { return false };
    update.only == Only::Always
        && matches!(update.action, Action::Put(ttl) if ttl != Ttl::Unchanged)
}

fn written_key<'a>((key, buffered): (&'a Key, &'a BufferedKey)) -> Option<WrittenKey<'a>> {
    let existed = buffered.read.as_ref().map(|read| read.item.is_some());
    let kind = buffered.view().map(|view| view.kind);
    buffered.is_written().then_some(WrittenKey { key, kind, existed })
}

/// Reads pages of a collection, and those for `hint`. Returns `None` if its header no longer has
/// `revision`. `tally` is the size of the pages that this and the parallel reads have received.
async fn read_pages(
    transaction: &BufferedTransaction,
    key: &Key,
    revision: Revision,
    mut numbers: &[PageNumber],
    hint: &PageHint,
    tally: &AtomicUsize,
) -> Result<Option<Vec<(PageNumber, Value)>>> {
    let session = &transaction.session;
    let reservation = transaction.reservation.as_ref();
    let mut pages = Vec::with_capacity(numbers.len());
    let mut count = numbers.len();
    let has_hint = !hint.is_empty();
    while !numbers.is_empty() {
        count = count.min(numbers.len());
        let (next, rest) = numbers.split_at(count);
        // The pages fit the header that the transaction has read only while its revision holds.
        let mut batch = Batch {
            conditions: vec![Condition::new(key.clone(), Only::Revision(revision))],
            steps: vec![Step { key: key.clone(), action: StepAction::Pages(next.to_vec()) }],
        };
        batch.steps.extend(has_hint.then(|| hint.step(key)));
        let subject = ErrorContext::of_batch(&batch);
        match reservation::read(session, reservation, batch).await {
            Ok(Reply::Executed { outcome: Outcome::Results(results), .. }) => {
                let bytes = results.iter().map(StepResult::bytes).sum();
                transaction.admit_reads(tally.fetch_add(bytes, Relaxed) + bytes).await?;
                let mut results = results.into_iter();
                match results.next() {
                    Some(StepResult::Pages(read)) if read.len() == count => {
                        pages.extend(next.iter().copied().zip(read));
                    }
                    _ => return subject.unexpected_reply(),
                }
                if let Some(StepResult::Rehearsed(further)) = results.next() {
                    pages.extend(further);
                }
                numbers = rest;
            }
            Ok(Reply::Executed { outcome: Outcome::ConditionFailed { .. }, .. }) => {
                return Ok(None);
            }
            Ok(_) => return subject.unexpected_reply(),
            // The pages have large elements.
            Err(error) if error.kind() == ErrorKind::ValueTooLarge && count > 1 => {
                count = count.div_ceil(4);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(Some(pages))
}
