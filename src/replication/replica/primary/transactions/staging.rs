//! The segments that large transactions are sending to a key set, and their order (rule 61).
//!
//! ```text
//!   queued --admitted--> uploading --Stage--> waiting for its keys --> logging its parts --> gone
//!                        (active)                                      (active)
//! ```
//!
//! Only a few segments are active, which bounds their memory. A transaction that waits for keys or
//! for its outcome is not active, so it delays only the transactions on its own keys.
//!
//! This state is only in the primary's memory. A request that finds it missing is answered with
//! `Aborted`, and the coordinator starts again.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use tandem_protocol::limits::INTENT_TIMEOUT_MAX;
use tandem_protocol::message::{
    BATCH_STEPS_MAX, BatchRole, Command, Outcome, Refusal, Step, StepAction, TransactionNonce,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Key, RequestHandle};

use super::TransactionTable;
use crate::replica::ReplicaContext;
use crate::replica::primary::requests::QueuedRequest;
use crate::replica::primary::task::{KeyAccess, Tasks, step_access};
use crate::replica::state::ReplicaState;

/// A joined payload grows by this factor, so one of 64 MiB is last copied at about 16 MiB. Copying
/// all of it would block the worker for 45 ms. Unused capacity takes no physical memory.
const GROWTH_FACTOR: usize = 8;

/// With several active segments, a slow or dead client does not delay the others.
const ACTIVE_MAX: usize = 4;

/// A queued request has up to one piece. Further requests are refused as busy.
const QUEUED_MAX: usize = 64;

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Staging {
    segments: BTreeMap<TransactionNonce, Segment>,
    /// The size of their uploads.
    bytes: usize,
}

/// The segment that a transaction is sending.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct Segment {
    times_out: Time,
    first_key: Option<Key>,
    upload: Rc<Upload>,
    /// Its `Stage` has arrived.
    is_uploaded: bool,
}

/// The first requests of the transactions that are not admitted yet, in the order of arrival.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct StagingQueue(VecDeque<QueuedRequest>);

/// The pieces that the next `Stage` will run.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Upload {
    pieces: u32,
    steps: Vec<Step>,
    accesses: BTreeMap<Key, KeyAccess>,
    bytes: usize,
    /// The bytes of the `Extend` steps since the last other step.
    extended: usize,
}

impl Upload {
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    pub fn accesses(&self) -> impl Iterator<Item = (Key, KeyAccess)> {
        self.accesses.iter().map(|(key, access)| (key.clone(), *access))
    }

    pub fn written_keys(&self) -> impl Iterator<Item = &Key> {
        self.accesses.iter().filter(|(_, access)| access.is_exclusive).map(|(key, _)| key)
    }

    fn add(&mut self, steps: Vec<Step>, bytes: usize, value_bytes_max: u32) -> Result<(), Refusal> {
        for step in steps {
            if let StepAction::Extend(_) = step.action {
                self.extend(step, value_bytes_max)?;
                continue;
            }
            let (key, access) = step_access(&step);
            self.accesses.entry(key).and_modify(|it| *it = it.union(access)).or_insert(access);
            self.steps.push(step);
            self.extended = 0;
        }
        self.bytes += bytes;
        self.pieces += 1;
        Ok(())
    }

    /// A string grows step by step. An operation or a message is joined here (rule 63).
    fn extend(&mut self, extension: Step, bytes_max: u32) -> Result<(), Refusal> {
        let StepAction::Extend(bytes) = &extension.action else { return Err(Refusal::Malformed) };
        let last = self.steps.last_mut().filter(|last| last.key == extension.key);
        let last = &mut last.ok_or(Refusal::Malformed)?.action;
        self.extended += bytes.len();
        let is_operation = matches!(last, StepAction::Collection(_));
        if !is_operation && self.extended > bytes_max as usize {
            return Err(Refusal::ValueTooLarge { bytes_max });
        }
        let is_joined = is_operation || matches!(last, StepAction::Publish { .. });
        let is_extension = matches!(last, StepAction::Extend(_));
        match last.payload() {
            Some(payload) if is_joined => {
                let mut joined = Vec::from(std::mem::take(payload));
                if joined.capacity() - joined.len() < bytes.len() {
                    joined.reserve(joined.len().min(bytes_max as usize) * (GROWTH_FACTOR - 1));
                }
                joined.extend_from_slice(bytes);
                *payload = joined.into();
            }
            None if !is_extension => return Err(Refusal::Malformed),
            Some(_) | None if planted(Mutant::ExtensionDropped) => {}
            Some(_) | None => self.steps.push(extension),
        }
        Ok(())
    }
}

/// The transaction of an `Upload` or a `Stage`, and the number of the segment's first part.
pub fn segment_of(queued: &QueuedRequest) -> Option<(TransactionNonce, u32)> {
    match queued.batch()?.role {
        BatchRole::Upload { nonce, first_part, .. } => Some((nonce, first_part)),
        BatchRole::Stage { id, first_part, .. } => Some((id.nonce, first_part)),
        _ => None,
    }
}

fn first_key(queued: &QueuedRequest) -> Option<&Key> {
    queued.batch()?.batch.keys().next()
}

impl Segment {
    fn has_same_key(&self, queued: &QueuedRequest) -> bool {
        self.first_key.as_ref() == first_key(queued) || planted(Mutant::OneSegmentAtATime)
    }
}

impl Staging {
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn keep_alive(&mut self, now: Time, nonce: TransactionNonce) {
        if let Some(segment) = self.segments.get_mut(&nonce) {
            segment.times_out = now + INTENT_TIMEOUT_MAX;
        }
    }

    /// Drops a transaction's segment, which is logged or has failed.
    pub fn end(&mut self, nonce: TransactionNonce) {
        if let Some(segment) = self.segments.remove(&nonce) {
            self.bytes -= segment.upload.bytes;
        }
    }

    pub fn expire(&mut self, now: Time) {
        let expired = self.segments.extract_if(.., |_, segment| segment.times_out <= now);
        self.bytes -= expired.map(|(_, segment)| segment.upload.bytes).sum::<usize>();
    }

    /// Whether a transaction has sent a `Stage` that is not running.
    pub(super) fn awaits_keys(&self, nonce: TransactionNonce, tasks: &Tasks) -> bool {
        self.segments.get(&nonce).is_some_and(|segment| segment.is_uploaded)
            && tasks.running_stages().all(|running| running != nonce)
    }

    fn has_room(&self, tasks: &Tasks) -> bool {
        let uploading = self.segments.values().filter(|segment| !segment.is_uploaded).count();
        uploading + tasks.running_stages().count() < ACTIVE_MAX
    }

    /// The writes of one key would only wait for each other, each with its whole value in memory.
    fn has_same_key(&self, queued: &QueuedRequest) -> bool {
        self.segments.values().any(|segment| segment.has_same_key(queued))
    }

    /// The transactions that keep `queued` from being admitted.
    pub fn blockers(&self, queued: &QueuedRequest, tasks: &Tasks) -> Vec<TransactionNonce> {
        let is_full = !self.has_room(tasks);
        let blocking = self.segments.iter().filter(|&(&nonce, segment)| {
            segment.has_same_key(queued) || is_full && !self.awaits_keys(nonce, tasks)
        });
        blocking.map(|(&nonce, _)| nonce).collect()
    }

    fn admit(&mut self, now: Time, nonce: TransactionNonce, queued: &QueuedRequest) {
        self.segments.entry(nonce).or_insert_with(|| Segment {
            times_out: now,
            // The key may be a slice of a large network buffer.
            first_key: first_key(queued).map(|key| Key::copy_from_slice(key)),
            upload: Rc::default(),
            is_uploaded: false,
        });
        self.keep_alive(now, nonce);
    }
}

impl StagingQueue {
    pub fn iter(&self) -> impl Iterator<Item = &QueuedRequest> {
        self.0.iter()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// A request keeps its place for as long as its coordinator waits. Returns whether the
    /// transaction is queued.
    pub fn keep_alive(&mut self, ctx: &ReplicaContext<'_>, nonce: TransactionNonce) -> bool {
        let is_own = |queued: &&mut QueuedRequest| segment_of(queued) == Some((nonce, 0));
        let own = self.0.iter_mut().filter(is_own);
        own.map(|queued| queued.deadline = ctx.now + ctx.timing.queue).count() > 0
    }

    /// Admits the first transaction that can be admitted now, and returns its request.
    pub fn pop(
        &mut self,
        now: Time,
        staging: &mut Staging,
        tasks: &Tasks,
    ) -> Option<QueuedRequest> {
        let has_room = staging.has_room(tasks);
        let (index, nonce) = self.0.iter().enumerate().find_map(|(index, queued)| {
            let (nonce, _) = segment_of(queued)?;
            let is_retry = staging.segments.contains_key(&nonce);
            (is_retry || has_room && !staging.has_same_key(queued)).then_some((index, nonce))
        })?;
        staging.admit(now, nonce, &self.0[index]);
        self.0.remove(index)
    }

    /// Removes the requests that match `predicate`, and returns their handles.
    pub fn extract(&mut self, predicate: impl Fn(&QueuedRequest) -> bool) -> Vec<RequestHandle> {
        let handles =
            self.0.iter().filter(|queued| predicate(queued)).map(|it| it.handle).collect();
        self.0.retain(|queued| !predicate(queued));
        handles
    }
}

impl TransactionTable {
    /// Whether `part` is the next part of a transaction that this key set has admitted.
    pub fn may_stage(&self, nonce: TransactionNonce, part: u32) -> bool {
        self.staging.segments.contains_key(&nonce) && self.is_next_part(nonce, part)
    }

    /// A primary that fails between two parts leaves an incomplete `Stage`. Its retry would apply
    /// the steps twice, and is recognised by the number of its first part.
    fn is_next_part(&self, nonce: TransactionNonce, part: u32) -> bool {
        self.intents.get(&nonce).map_or(Some(0), |prepared| prepared.next_part()) == Some(part)
            || planted(Mutant::PartNumberUnchecked)
    }

    /// Returns an `Upload` or a `Stage` if its segment is admitted. Otherwise the request is queued
    /// or answered.
    pub fn admit_segment(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
        queue: &mut StagingQueue,
        tasks: &Tasks,
    ) -> Option<QueuedRequest> {
        let (nonce, first_part) = segment_of(&queued).expect("the request has a segment");
        // A transaction with parts holds locks, for which the active ones may be waiting.
        let has_started = first_part > 0 && !planted(Mutant::OneSegmentAtATime)
            || self.staging.segments.contains_key(&nonce);
        if !self.is_next_part(nonce, first_part) {
            state.reply_executed(ctx, queued.handle, Outcome::Aborted);
        } else if has_started || self.staging.has_room(tasks) && !self.staging.has_same_key(&queued)
        {
            self.staging.admit(ctx.now, nonce, &queued);
            return Some(queued);
        } else if queue.0.len() < QUEUED_MAX {
            queue.0.push_back(queued);
        } else {
            ctx.refuse(queued.handle, Refusal::Busy);
        }
        None
    }

    /// Whether a transaction's own memory leaves room for `bytes` more. If so, it only has to wait
    /// for the memory of others.
    pub fn fits_alone(
        &self,
        ctx: &ReplicaContext<'_>,
        nonce: TransactionNonce,
        bytes: usize,
    ) -> bool {
        let rows = self.intents.get(&nonce).into_iter().flat_map(|prepared| &prepared.rows);
        let uploaded = self.staging.segments.get(&nonce).map_or(0, |it| it.upload.bytes);
        let own = rows.map(|row| row.bytes).sum::<usize>() + uploaded;
        own + bytes <= ctx.limits.large_transactions_bytes_max as usize
    }

    /// Keeps the steps of an admitted `Upload`. A repeated piece is only acknowledged.
    pub fn on_upload(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let Some(&BatchRole::Upload { nonce, piece, .. }) = queued.batch().map(|it| &it.role)
        else {
            unreachable!("the request is an upload")
        };
        let handle = queued.handle;
        let bytes = queued.bytes();
        let bytes_max = ctx.limits.large_transactions_bytes_max;
        if piece < self.staging.segments[&nonce].upload.pieces {
            return state.reply_executed(ctx, handle, Outcome::Pending);
        }
        if ctx.memory.large_transactions + bytes > bytes_max as usize {
            // Transactions that waited for each other's memory would deadlock, so this one starts
            // again.
            return match self.fits_alone(ctx, nonce, bytes) {
                true => state.reply_executed(ctx, handle, Outcome::Aborted),
                false => ctx.refuse(handle, Refusal::TransactionTooLarge { bytes_max }),
            };
        }
        let segment = self.staging.segments.get_mut(&nonce).expect("it is admitted");
        // A `Stage` that shares the upload has all of its pieces already.
        let upload = Rc::get_mut(&mut segment.upload).filter(|upload| upload.pieces == piece);
        let (Some(upload), Command::Batch(command)) = (upload, queued.request.command) else {
            return state.reply_executed(ctx, handle, Outcome::Aborted);
        };
        if upload.accesses.len() > BATCH_STEPS_MAX {
            return ctx.refuse(handle, Refusal::TooManySteps { steps_max: BATCH_STEPS_MAX as u32 });
        }
        match upload.add(command.batch.steps, bytes, ctx.longest_value()) {
            Ok(()) => {
                self.staging.bytes += bytes;
                state.reply_executed(ctx, handle, Outcome::Pending);
            }
            Err(refusal) => {
                self.staging.end(nonce);
                ctx.refuse(handle, refusal);
            }
        }
    }

    /// Gives an admitted `Stage` its uploaded steps. Returns false if it has been answered instead.
    pub fn attach_upload(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: &mut QueuedRequest,
    ) -> bool {
        let Some(&BatchRole::Stage { id, pieces, .. }) = queued.batch().map(|it| &it.role) else {
            unreachable!("the request is a stage")
        };
        let segment = self.staging.segments.get_mut(&id.nonce).expect("it is admitted");
        if segment.upload.pieces != pieces && !planted(Mutant::LostUploadIgnored) {
            state.reply_executed(ctx, queued.handle, Outcome::Aborted);
            return false;
        }
        segment.is_uploaded = true;
        queued.upload = Some(segment.upload.clone());
        true
    }
}
