//! The state of one key in a transaction: what was read, and what will be written.

use std::collections::BTreeMap;
use std::sync::Arc;

use tandem_os::clock;
use tandem_protocol::collections::{
    CollectionChange, CollectionId, CollectionLimits, EncodedOperation, ExecutionContext, KeyEvent,
    OpenCollection, Operation, PageNumber, PageSource, Stop, WorkSlice,
};
use tandem_protocol::evaluate::{
    FinishedOperation, KeyView, StepError, StepEvaluator, WorkingKey, continue_collection,
    start_operation,
};
use tandem_protocol::message::{
    Action, KeyMetadata, Only, Refusal, STEP_PAGES_MAX, StepAction, StepResult, Ttl, Update,
    UpdateOutcome, When,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::{LeaseId, ValueKind};
use tandem_protocol::types::{Change, Expiry, Key, Position, Revision, Value};

use super::events::BufferedEvents;
use super::hints::PageHint;
use super::replay::CollectionReplay;
use crate::api::answers::Item;

/// The loss epoch in the IDs of collections that exist only in a transaction.
const LOCAL_COLLECTIONS: u64 = u64::MAX;

/// Without reading ahead, popping 100,000 jobs in one script takes 3,000 round trips.
const READ_AHEAD_BYTES_MAX: usize = 128 << 10;

/// The memory of a step or of a key, apart from its bytes.
pub(super) const ITEM_OVERHEAD_BYTES: usize = 128;

/// A read of one key from its primary.
#[derive(Clone, Debug)]
pub(super) struct KeyRead {
    /// The value of a collection is its header.
    pub(super) item: Option<Item>,
    pub(super) kind: ValueKind,
    /// Pages that were read while the header had the item's revision, and their size.
    pages: Arc<BTreeMap<PageNumber, Value>>,
    page_bytes: usize,
    /// The length of a string that was dropped, and must be read again if a step needs it.
    omitted_bytes: Option<usize>,
    expiry: Option<Expiry>,
    pub(super) lease: Option<LeaseId>,
    pub(super) source: ReadSource,
}

/// What is known about the time of a `KeyRead`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ReadSource {
    /// The key's key set was at this position.
    Position(Position),
    /// The key was part of the transaction's one atomic read, which may span key sets.
    AtomicRead,
    /// The key has not been read.
    Guess,
}

impl KeyRead {
    pub(super) fn new(item: Option<Item>, source: ReadSource) -> KeyRead {
        KeyRead {
            item,
            kind: ValueKind::String,
            pages: Arc::default(),
            page_bytes: 0,
            omitted_bytes: None,
            expiry: None,
            lease: None,
            source,
        }
    }

    pub(super) fn add_pages(&mut self, pages: impl Iterator<Item = (PageNumber, Value)>) {
        let known = Arc::make_mut(&mut self.pages);
        for (number, page) in pages {
            known.entry(number).or_insert_with(|| {
                self.page_bytes += page.len();
                page
            });
        }
    }

    /// Drops a string, and returns its length.
    pub(super) fn omit_value(&mut self) -> usize {
        if self.omitted_bytes.is_some() {
            return 0;
        }
        let is_long_string = |item: &&mut Item| {
            self.kind == ValueKind::String && item.value.len() > ITEM_OVERHEAD_BYTES
        };
        self.omitted_bytes = self
            .item
            .as_mut()
            .filter(is_long_string)
            .map(|item| std::mem::take(&mut item.value).len());
        // A slice would keep the whole reply in memory.
        self.item.iter_mut().for_each(|item| item.value = Value::copy_from_slice(&item.value));
        self.omitted_bytes.unwrap_or(0)
    }

    pub(super) fn bytes(&self) -> usize {
        self.page_bytes + self.item.as_ref().map_or(0, |it| it.value.len())
    }

    /// Adds the TTL and the lease that the primary returned.
    pub(super) fn expiring(mut self, ttl_ms: Option<u64>, lease: Option<LeaseId>) -> KeyRead {
        self.set_ttl(ttl_ms);
        KeyRead { lease, ..self }
    }

    pub(super) fn set_ttl(&mut self, ttl_ms: Option<u64>) {
        self.expiry = ttl_ms.map(|it| Expiry(now().0.saturating_add(it)));
    }

    /// The key's lease, if its TTL is unknown because it is in another key set.
    pub(super) fn unresolved_lease(&self) -> Option<LeaseId> {
        self.lease.filter(|_| self.expiry.is_none())
    }

    pub(super) fn revision(&self) -> Option<Revision> {
        self.item.as_ref().map(|it| it.revision)
    }
}

/// The buffered state of one key. The default is a key that was neither read nor written.
#[derive(Clone, Debug, Default)]
pub(super) struct BufferedKey {
    /// `None` after a blind write.
    pub(super) read: Option<KeyRead>,
    write: Option<BufferedWrite>,
    /// How the commit produces `write`, if that is not one put or delete.
    replay: Option<Box<CollectionReplay>>,
    /// The steps of the merged transactions that have ended, each with its transaction's number.
    ended: Vec<(u32, StepAction)>,
    /// The events of the writes that were steps.
    pub(super) events: BufferedEvents,
    /// The operations that have run, including those that only read.
    pub(super) hint: PageHint,
    /// The key's steps up to its latest move are in `BufferedTransaction::moves`.
    has_moved: bool,
    /// The commit deletes the key if it exists. It was not read, and no step may use it.
    pub(super) is_deleted_unread: bool,
    /// The stored key whose pages the latest collection that was moved in has.
    moved_from: Option<Box<(Key, KeyRead)>>,
}

/// Why a step cannot be evaluated yet.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum StepObstacle {
    Pages(Vec<PageNumber>),
    /// The operation reads more than its limits allow.
    Limits,
    /// The operation needs the time of the TTL clock.
    Time,
}

impl PageSource for BufferedKey {
    fn page(&self, id: CollectionId, number: PageNumber) -> Option<Value> {
        match self.replay.as_ref().and_then(|it| it.pages.get(&(id, number))) {
            Some(page) => Some(page.clone().unwrap_or_default()),
            None if id.loss_epoch == LOCAL_COLLECTIONS => Some(Value::new()),
            None => self
                .moved_from
                .as_ref()
                .map(|it| &it.1)
                .or(self.read.as_ref())?
                .pages
                .get(&number)
                .cloned(),
        }
    }
}

#[derive(Clone, Debug)]
struct BufferedWrite {
    /// `None` for a delete.
    value: Option<Value>,
    kind: ValueKind,
    /// On the local clock.
    expiry: Option<Expiry>,
    /// No write has replaced the stored TTL or lease. `expiry` cannot show this, because a key with
    /// a lease in another key set is read without a TTL.
    keeps_expiration: bool,
    /// The writes have changed only the TTL of a string.
    keeps_value: bool,
    /// The sum of the increments, if the writes only incremented an existing string or changed its
    /// TTL. The commit then sends no value, which a quota or a full server could refuse.
    increase: Option<i64>,
    /// `BufferedKey::ended` has the steps for this state.
    has_ended: bool,
}

/// The local monotonic time, on which a transaction computes expiry times.
fn now() -> Expiry {
    Expiry(clock::now().0 / 1_000_000)
}

/// A long string stays plain in the buffer. The primary divides it into pages (rule 63).
fn evaluator(value_bytes_max: usize) -> StepEvaluator {
    StepEvaluator {
        now: now(),
        value_bytes_max,
        pages_long_strings: false,
        reads_paged_strings: true,
    }
}

fn remaining_ms(expiry: Expiry) -> u64 {
    expiry.0.saturating_sub(now().0).max(1)
}

impl From<KeyRead> for BufferedKey {
    fn from(read: KeyRead) -> BufferedKey {
        BufferedKey { read: Some(read), ..BufferedKey::default() }
    }
}

impl BufferedKey {
    pub(super) fn deleted_unread() -> BufferedKey {
        let mut key = BufferedKey { is_deleted_unread: true, ..BufferedKey::default() };
        key.write(&Action::Delete, &Change::Delete);
        key
    }

    pub(super) fn is_written(&self) -> bool {
        self.write.is_some()
    }

    /// Whether the key's current value is one that `KeyRead::omit_value` has dropped.
    pub(super) fn lacks_value(&self) -> bool {
        self.omitted_bytes().is_some()
    }

    fn omitted_bytes(&self) -> Option<usize> {
        self.read.as_ref().filter(|_| self.has_stored_value())?.omitted_bytes
    }

    fn has_stored_value(&self) -> bool {
        self.write.as_ref().is_none_or(|write| write.keeps_value)
    }

    /// Supplies the value that `lacks_value`, from a second read of the same revision.
    pub(super) fn restore_value(&mut self, again: KeyRead) {
        if let Some(write) = self.write.as_mut().filter(|write| write.keeps_value) {
            write.value = again.item.as_ref().map(|item| item.value.clone());
        }
        if let Some(read) = &mut self.read {
            (read.item, read.omitted_bytes) = (again.item, None);
        }
    }

    pub(super) fn discard_write(&mut self) {
        *self = BufferedKey { read: self.read.take(), ..BufferedKey::default() };
    }

    pub(super) fn has_pages(&self) -> bool {
        self.collection_id().is_some()
    }

    fn collection_id(&self) -> Option<CollectionId> {
        CollectionId::of(self.view().filter(|view| view.kind.is_collection())?.value)
    }

    /// A copy of the current state. `None` if its value is unknown, or above `bytes_max`.
    pub(super) fn to_guess(&self, bytes_max: usize) -> Option<KeyRead> {
        let mut guess = KeyRead::new(None, ReadSource::Guess);
        let Some(view) = self.view() else { return Some(guess) };
        if self.lacks_value() || view.value.len() > bytes_max {
            return None;
        }
        let value = Value::copy_from_slice(view.value);
        guess.item = Some(Item { value, revision: Revision::default() });
        (guess.kind, guess.expiry) = (view.kind, view.expiry);
        let read = self.read.as_ref().filter(|read| read.bytes() <= bytes_max);
        if let Some((id, read)) = self.collection_id().zip(read) {
            let pages = read.pages.keys().filter_map(|&it| Some((it, self.page(id, it)?)));
            let pages = Vec::from_iter(pages);
            if pages.iter().map(|(_, page)| page.len()).sum::<usize>() <= bytes_max {
                guess.add_pages(pages.iter().map(|(it, page)| (*it, Value::copy_from_slice(page))));
            }
        }
        Some(guess)
    }

    /// The stored key that has the pages of the collection at `key`, and its read.
    pub(super) fn page_source<'a>(
        &'a mut self,
        key: &'a Key,
    ) -> Option<(&'a Key, &'a mut KeyRead)> {
        match self.moved_from.as_deref_mut() {
            Some((source, read)) => Some((source, read)),
            None => Some((key, self.read.as_mut()?)),
        }
    }

    /// Returns the steps so far, which the commit must send before a move.
    pub(super) fn take_steps(&mut self, transaction: u32) -> Vec<(u32, StepAction)> {
        self.end_transaction(transaction);
        self.has_moved = true;
        std::mem::take(&mut self.ended)
    }

    /// Buffers a `MoveOut` of the collection at `key`, and its `MoveIn`. It follows `take_steps`.
    pub(super) fn move_to(&mut self, key: &Key, target: &mut BufferedKey) {
        let state = |value, kind| BufferedWrite {
            value,
            kind,
            expiry: None,
            keeps_expiration: true,
            keeps_value: false,
            increase: None,
            has_ended: true,
        };
        target.write = Some(state(self.view().map(|view| view.value.clone()), self.kind()));
        // The steps stay in the commit even if the key is deleted, so their size is not taken back.
        target.replay.insert(self.replay.take().unwrap_or_default()).bytes = 0;
        target.moved_from =
            self.moved_from.take().or_else(|| Some(Box::new((key.clone(), self.read.clone()?))));
        target.events.note([KeyEvent::RenameTo]);
        self.write = Some(state(None, ValueKind::String));
        self.events.note([KeyEvent::RenameFrom]);
    }

    /// Whether the commit has earlier steps on the key than those of the current transaction.
    fn has_earlier_steps(&self) -> bool {
        self.has_moved || !self.ended.is_empty()
    }

    /// Whether the commit sends operations on a collection.
    fn has_replay(&self) -> bool {
        self.replay.is_some()
    }

    /// Whether the commit sends more than one update.
    pub(super) fn needs_batch(&self) -> bool {
        self.has_replay() || self.has_earlier_steps()
    }

    /// Ends the merged transaction `number`. Later writes are relative to the state that it leaves.
    pub(super) fn end_transaction(&mut self, number: u32) {
        let steps = self.changing_steps(true);
        self.ended.extend(steps.into_iter().map(|it| (number, it)));
        self.replay.iter_mut().for_each(|it| it.clear_steps());
        if let Some(write) = &mut self.write {
            (write.keeps_expiration, write.increase, write.has_ended) = (true, Some(0), true);
        }
    }

    /// All steps that the commit sends, each with the number of its merged transaction.
    pub(super) fn numbered_steps(
        &self,
        current: u32,
        is_batch: bool,
    ) -> impl Iterator<Item = (u32, StepAction)> {
        let steps = self.steps(is_batch).into_iter();
        self.ended.iter().cloned().chain(steps.map(move |it| (current, it)))
    }

    pub(super) fn written_bytes(&self) -> usize {
        let write = self.write.as_ref().filter(|write| !write.keeps_value);
        let value = || write.and_then(|write| write.value.as_ref()).map_or(0, Value::len);
        self.replay.as_ref().map_or_else(value, |it| it.bytes)
    }

    /// The type of the value, including the buffered write. That of an absent key is `String`.
    pub(super) fn kind(&self) -> ValueKind {
        let read = || self.read.as_ref().map(|it| it.kind);
        self.write.as_ref().map(|it| it.kind).or_else(read).unwrap_or_default()
    }

    /// Applies a step to the buffered state. After an error, nothing has changed.
    pub(super) fn step(
        &mut self,
        action: &StepAction,
        limits: CollectionLimits,
    ) -> Result<StepResult, StepObstacle> {
        self.step_on_open(action, limits, None)
    }

    /// Like `step`. With `open`, an operation continues that collection, and may leave it open. The
    /// key's header is then empty until `complete_collection`.
    pub(super) fn step_on_open(
        &mut self,
        action: &StepAction,
        limits: CollectionLimits,
        open: Option<&mut Option<Arc<OpenCollection>>>,
    ) -> Result<StepResult, StepObstacle> {
        // The evaluator cannot compare a paged string, because its row is only a header.
        if self.kind() == ValueKind::PagedString
            && let StepAction::Update { update, operand }
            | StepAction::UpdateString { update, operand } = action
            && let Update { only: Only::Value(expected), action } = update
        {
            return match self.step(&StepAction::Get, limits)? {
                StepResult::Found(value, _) if value == expected => {
                    self.step(&unconditional_step((action.clone(), operand.clone())), limits)
                }
                _ => Ok(StepResult::Unmet),
            };
        }
        match evaluator(limits.element_bytes_max)
            .step(self, action, |key, it| key.execute(it, limits, open))
        {
            // As in `metadata`, a transaction reports no revisions.
            Ok(StepResult::Collection(reply, _)) => Ok(StepResult::Collection(reply, None)),
            Ok(result) => Ok(result),
            Err(StepError::Stopped(Stop::MissingPages(_, pages))) => {
                Err(StepObstacle::Pages(pages))
            }
            Err(StepError::Stopped(Stop::TooLarge)) if limits.read_bytes_max < u64::MAX => {
                Err(StepObstacle::Limits)
            }
            Err(StepError::Stopped(Stop::TooLarge)) => Ok(StepResult::TooLong),
            Err(StepError::Paused) => Err(StepObstacle::Time),
            Err(_) => Ok(StepResult::Corrupt),
        }
    }

    /// Runs an operation on the pages that the transaction has read or changed. It is `Paused` only
    /// if it lacks its time.
    fn execute(
        &self,
        operation: &EncodedOperation,
        limits: CollectionLimits,
        open: Option<&mut Option<Arc<OpenCollection>>>,
    ) -> Result<FinishedOperation, StepError> {
        let steps = self.ended.len() + self.replay.as_ref().map_or(0, |it| it.steps.len());
        let unused_id = CollectionId {
            loss_epoch: LOCAL_COLLECTIONS,
            op: steps as u64,
            ..CollectionId::default()
        };
        let context = ExecutionContext { pages: self, unused_id, limits };
        let mut execution = match open.as_deref() {
            Some(Some(collection)) => continue_collection(collection.clone(), operation)?,
            _ => start_operation(self, operation)?,
        };
        if execution.operation().needs_time() {
            return Err(StepError::Paused);
        }
        if open.is_some() {
            execution.allow_open();
        }
        loop {
            let resumed = execution.resume(context, &mut WorkSlice::new(u64::MAX));
            if let Some(executed) = resumed.map_err(StepError::Stopped)? {
                if let Some(open) = open.filter(|_| executed.change.is_some()) {
                    *open = execution.take_open().map(Arc::new);
                }
                return Ok((execution, executed));
            }
        }
    }

    /// Supplies the header and the pages of the changes that have left the collection open.
    pub(super) fn complete_collection(&mut self, change: CollectionChange) {
        let CollectionChange { header, id, pages, .. } = change;
        if let Some((write, replay)) = self.write.as_mut().zip(self.replay.as_mut()) {
            write.value = header.map(|(_, header)| header);
            replay.pages.extend(pages.into_iter().map(|(number, page)| ((id, number), page)));
        }
    }

    /// A queue is consumed in the order of its page numbers. If a missing page follows one that was
    /// read, this reads ahead by as much as was read so far.
    pub(super) fn add_following_pages(&self, missing: &mut Vec<PageNumber>) {
        if let (Some(read), None, &[page]) = (&self.read, &self.moved_from, &missing[..])
            && read.pages.contains_key(&page.wrapping_sub(1))
        {
            let count = read.pages.len();
            let count = count.min(count * READ_AHEAD_BYTES_MAX / read.page_bytes.max(1));
            let following = (1..STEP_PAGES_MAX as u64).take(count).map(|it| page.wrapping_add(it));
            missing.extend(following.filter(|page| !read.pages.contains_key(page)));
        }
    }

    /// The replay, which starts with the delete that is buffered so far, if there is one.
    fn start_replay(&mut self) -> &mut CollectionReplay {
        let steps = if self.has_replay() { Vec::new() } else { self.steps(false) };
        self.replay.get_or_insert_with(|| Box::new(CollectionReplay::new(steps)))
    }

    /// The steps of the current transaction. Unless `is_batch`, a string has at most one update.
    fn changing_steps(&self, is_batch: bool) -> Vec<StepAction> {
        if let Some(replay) = &self.replay {
            return replay.steps.clone();
        }
        self.updates(is_batch).into_iter().map(unconditional_step).collect()
    }

    /// `changing_steps`, and the events of all writes unless the steps imply them.
    fn steps(&self, is_batch: bool) -> Vec<StepAction> {
        let mut steps = self.changing_steps(is_batch);
        let events = self.events.as_slice();
        let all = || self.ended.iter().map(|it| &it.1).chain(&steps);
        let implied = all().flat_map(|step| match step {
            StepAction::Update { update, .. } => update.action.events(),
            _ => &[],
        });
        // A replay has its own `Describe` steps.
        let is_implied = self.has_replay()
            || events.is_empty()
            || !self.has_moved
                && all().all(|it| matches!(it, StepAction::Update { .. }))
                && events.iter().eq(implied);
        if !is_implied && (self.has_moved || all().next().is_some()) {
            steps.push(StepAction::Describe(events.to_vec()));
        }
        steps
    }

    /// Whether no write so far has replaced the stored TTL or lease.
    fn keeps_expiration(&self) -> bool {
        self.write.as_ref().is_none_or(|it| it.keeps_expiration)
    }

    /// The value and its remaining TTL in milliseconds, including the buffered write.
    pub(super) fn value(&self) -> Option<(Value, Option<u64>)> {
        self.view().map(|it| (it.value.clone(), it.expiry.map(remaining_ms)))
    }

    /// Applies an update to the buffered state.
    pub(super) fn update(
        &mut self,
        update: &Update,
        operand: &Value,
        value_bytes_max: usize,
    ) -> UpdateOutcome {
        evaluator(value_bytes_max).apply(self, update, operand)
    }

    /// `BufferedWrite::increase` after one more write.
    fn increase_after(&self, action: &Action) -> Option<i64> {
        self.view()?;
        let so_far = self.write.as_ref().map_or(Some(0), |it| it.increase)?;
        match *action {
            Action::Expire(..) => Some(so_far),
            Action::Increment(by) => so_far.checked_add(by),
            _ => None,
        }
    }

    /// The condition that the key is as it was read. With `is_continuous`, an absent key must also
    /// have stayed absent in between.
    pub(super) fn condition(&self, is_continuous: bool) -> Option<Only> {
        let read = self.read.as_ref()?;
        if read.source == ReadSource::Guess && planted(Mutant::CachedKeyNotRead) {
            return None;
        }
        Some(match (read.revision(), read.source) {
            (Some(revision), _) => Only::Revision(revision),
            (None, ReadSource::Position(at)) if is_continuous => Only::AbsentSince(at.revision()),
            (None, _) => Only::Absent,
        })
    }

    /// The actions that the primary must apply, and their operands.
    fn updates(&self, is_batch: bool) -> Vec<(Action, Value)> {
        let Some(write) = self.write.as_ref().filter(|it| !it.has_ended) else { return Vec::new() };
        let Some(value) = write.value.clone() else {
            let action = match &self.read {
                // An earlier merged transaction may have created or deleted the key.
                _ if self.has_earlier_steps() => Action::UNCONDITIONAL_DELETE,
                Some(KeyRead { item: Some(_), .. }) => Action::Delete,
                None if self.is_deleted_unread && planted(Mutant::UnreadDeleteLost) => {
                    return Vec::new();
                }
                None if self.is_deleted_unread => Action::Delete,
                Some(_) if self.events.as_slice().is_empty() => return Vec::new(),
                // A key that was created and deleted again has changed, as far as `WATCH` is
                // concerned.
                Some(_) | None => Action::UNCONDITIONAL_DELETE,
            };
            return vec![(action, Value::new())];
        };
        let ttl = match write.expiry {
            _ if write.keeps_expiration => Ttl::Unchanged,
            Some(expiry) => Ttl::Milliseconds(remaining_ms(expiry)),
            None => Ttl::Endless,
        };
        let expire = (Action::Expire(ttl, When::Always), Value::new());
        match write.increase {
            Some(0) => vec![expire],
            Some(by) if is_batch => {
                let expire = (!write.keeps_expiration).then_some(expire);
                [(Action::Increment(by), Value::new())].into_iter().chain(expire).collect()
            }
            _ => vec![(Action::Put(ttl), value)],
        }
    }
}

impl WorkingKey for BufferedKey {
    fn view(&self) -> Option<KeyView<'_>> {
        let (value, revision, expiry) = match (&self.write, &self.read) {
            (Some(write), _) => (write.value.as_ref()?, None, write.expiry),
            (None, Some(read)) => (&read.item.as_ref()?.value, read.revision(), read.expiry),
            (None, None) => return None,
        };
        Some(KeyView {
            kind: self.kind(),
            value,
            length: self.omitted_bytes().unwrap_or(value.len()),
            revision,
            expiry,
        })
    }

    fn metadata(&self, view: KeyView<'_>) -> KeyMetadata {
        let ttl_ms = view.expiry.map(remaining_ms);
        KeyMetadata { ttl_ms, ..KeyMetadata::of(view.kind, view.value, view.length) }
    }

    /// Only the primary knows the deletes before this transaction.
    fn has_stayed_absent(&self, _: Revision) -> bool {
        !self.is_written()
    }

    fn take_string(&mut self, capacity: usize) -> Vec<u8> {
        let mut string = match self.write.as_mut() {
            Some(write) => write.value.as_mut().map(std::mem::take).unwrap_or_default().into(),
            None => self.view().map_or(Vec::new(), |view| view.value.to_vec()),
        };
        string.reserve(capacity - string.len());
        string
    }

    fn write(&mut self, action: &Action, change: &Change) {
        let value = change.value().cloned();
        let increase = self.increase_after(action).filter(|_| value.is_some());
        let kind = match *action {
            Action::Expire(ttl, _) if value.is_some() && self.kind().is_collection() => {
                let expire = (Action::Expire(ttl, When::Always), Value::new());
                self.start_replay().steps.push(unconditional_step(expire));
                self.kind()
            }
            _ => {
                self.replay = None;
                ValueKind::String
            }
        };
        let keeps_value = matches!(action, Action::Expire(..))
            && value.is_some()
            && kind == ValueKind::String
            && self.has_stored_value();
        self.write = Some(BufferedWrite {
            value,
            kind,
            expiry: change.expiry(),
            keeps_expiration: action.keeps_expiration() && self.keeps_expiration(),
            keeps_value,
            increase,
            has_ended: false,
        });
    }

    fn finish_update(&mut self, action: &Action, old_length: Option<usize>) -> Result<(), Refusal> {
        // The commit omits the delete of a key that is known to be absent, unless it has events.
        let was_absent = self.read.is_some() && old_length.is_none();
        if !was_absent || self.view().is_some() {
            self.events.note(action.events().iter().copied());
        }
        Ok(())
    }

    fn change_collection(
        &mut self,
        operation: &EncodedOperation,
        decoded: &Operation,
        change: CollectionChange,
        events: impl Iterator<Item = KeyEvent>,
    ) -> Result<(), Refusal> {
        let CollectionChange { header, id, pages, replay: cheaper, .. } = change;
        let kept = self.view().filter(|_| header.is_some());
        let write = BufferedWrite {
            kind: header.as_ref().map(|it| it.0).unwrap_or_default(),
            value: header.map(|it| it.1),
            expiry: kept.and_then(|view| view.expiry),
            keeps_expiration: kept.is_some() && self.keeps_expiration(),
            keeps_value: false,
            increase: None,
            has_ended: false,
        };
        self.start_replay().pages.extend(pages.into_iter().map(|(at, page)| ((id, at), page)));
        self.write = Some(write);
        self.events.note(events);
        self.events.has_taken_elements |= decoded.takes_elements();
        if let Some(replay) = &mut self.replay {
            replay.push(operation, decoded, cheaper, self.events.as_slice());
        }
        Ok(())
    }

    fn describe(&mut self, events: &[KeyEvent]) {
        if self.events.describe(events)
            && let Some(replay) = &mut self.replay
        {
            replay.steps.push(StepAction::Describe(self.events.as_slice().to_vec()));
        }
    }
}

fn unconditional_step((action, operand): (Action, Value)) -> StepAction {
    StepAction::Update { update: Update { only: Only::Always, action }, operand }
}

#[cfg(test)]
mod tests {
    //! Goal: a commit keeps a key's TTL or lease only if all buffered writes keep it, and validates
    //! an absence as strictly as it was asked to.
    //! Method: sequences of updates on one buffered key.

    use super::*;

    const LIMITS: CollectionLimits =
        CollectionLimits { element_bytes_max: 100, ..CollectionLimits::UNLIMITED };

    fn read(value: Option<&'static str>) -> BufferedKey {
        let item = value.map(|it| Item { value: it.into(), revision: Revision::default() });
        KeyRead::new(item, ReadSource::Position(Position::default())).into()
    }

    fn committed(mut key: BufferedKey, actions: &[Action]) -> Option<Action> {
        for action in actions {
            key.update(&Update { only: Only::Always, action: action.clone() }, &"1".into(), 100);
        }
        key.updates(false).pop().map(|(action, _)| action)
    }

    #[test]
    fn increments_and_ttl_changes_of_an_existing_key_send_no_value() {
        let (persist, add) = (Action::Expire(Ttl::Endless, When::Always), Action::Increment);
        let put = Action::Put(Ttl::Endless);
        for (stored, actions, expected) in [
            (Some("7"), vec![persist.clone()], vec![persist.clone()]),
            (Some("7"), vec![add(2), add(3)], vec![add(5)]),
            (Some("7"), vec![persist.clone(), add(3)], vec![add(3), persist.clone()]),
            (Some("7"), vec![put.clone(), add(3), persist.clone()], vec![put.clone()]),
            (Some("7"), vec![Action::Delete, add(3)], vec![put.clone()]),
            (None, vec![add(3), persist.clone()], vec![put.clone()]),
        ] {
            let mut key = read(stored);
            actions.iter().for_each(|it| apply(&mut key, it.clone()));
            let sent = Vec::from_iter(key.updates(true).into_iter().map(|(action, _)| action));
            assert_eq!(sent, expected, "{actions:?}");
        }
    }

    #[test]
    fn only_updates_in_place_keep_a_lease() {
        let (keep, replace) = (Action::Put(Ttl::Unchanged), Action::Put(Ttl::Endless));
        for (actions, expected) in [
            (vec![replace.clone()], &replace),
            (vec![keep.clone()], &keep),
            (vec![Action::Append, Action::Increment(1)], &keep),
            (vec![replace.clone(), Action::Append], &replace),
            (vec![Action::Delete, keep.clone()], &replace),
        ] {
            assert_eq!(
                committed(read(Some("7")), &actions).as_ref(),
                Some(expected),
                "{actions:?}"
            );
        }
    }

    #[test]
    fn a_delete_is_sent_unless_the_key_was_read_as_absent() {
        let delete = [Action::UNCONDITIONAL_DELETE];
        assert_eq!(committed(read(Some("7")), &delete), Some(Action::Delete));
        assert_eq!(committed(read(None), &delete), None);
        assert_eq!(committed(BufferedKey::default(), &delete), Some(Action::UNCONDITIONAL_DELETE));
    }

    fn apply(key: &mut BufferedKey, action: Action) {
        let update = Update { only: Only::Always, action };
        key.step(&StepAction::Update { update, operand: "1".into() }, LIMITS)
            .expect("it is a string");
    }

    #[test]
    fn merged_writes_keep_their_events() {
        let mut key = read(None);
        apply(&mut key, Action::UNCONDITIONAL_DELETE);
        assert_eq!(key.steps(true), []);
        apply(&mut key, Action::Increment(1));
        key.events.enter_command(1);
        apply(&mut key, Action::Delete);
        key.step(&StepAction::Describe(vec![KeyEvent::RenameFrom]), LIMITS)
            .expect("it is a string");
        assert_eq!(key.updates(true), [(Action::UNCONDITIONAL_DELETE, Value::new())]);
        let events = StepAction::Describe(vec![KeyEvent::Increment, KeyEvent::RenameFrom]);
        assert_eq!(key.steps(true)[1..], [events]);
    }

    #[test]
    fn merged_transactions_keep_their_steps() {
        let (put, add) = (Action::Put(Ttl::Endless), Action::Increment);
        let transactions = [&[add(1), put.clone()][..], &[], &[add(2), add(3)], &[Action::Delete]];
        let mut key = read(Some("7"));
        for (number, actions) in (0..).zip(transactions) {
            actions.iter().for_each(|it| apply(&mut key, it.clone()));
            key.end_transaction(number);
        }
        let actions = key.numbered_steps(4, true).filter_map(|(number, step)| match step {
            StepAction::Update { update, .. } => Some((number, update.action)),
            _ => None,
        });
        assert_eq!(
            Vec::from_iter(actions),
            [(0, put), (2, add(5)), (3, Action::UNCONDITIONAL_DELETE)]
        );
    }

    #[test]
    fn a_buffered_write_invalidates_conditions_on_revisions_as_at_a_primary() {
        let revision = Revision::default();
        for (stored, only, writes) in [
            (Some("7"), Only::Revision(revision), &[Action::Append][..]),
            (None, Only::AbsentSince(revision), &[Action::Append, Action::Delete]),
        ] {
            let update = Update { only, action: Action::Check };
            let check = StepAction::Update { update, operand: Value::new() };
            let mut key = read(stored);
            assert_eq!(key.step(&check, LIMITS), Ok(StepResult::Unchanged));
            writes.iter().for_each(|action| apply(&mut key, action.clone()));
            assert_eq!(key.step(&check, LIMITS), Ok(StepResult::Unmet));
        }
    }

    #[test]
    fn only_a_read_adds_a_condition() {
        assert_eq!(BufferedKey::default().condition(true), None);
        assert_eq!(read(None).condition(false), Some(Only::Absent));
        assert_eq!(read(None).condition(true), Some(Only::AbsentSince(Revision::default())));
    }
}
