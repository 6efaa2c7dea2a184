//! The one large transaction that a key set admits at a time, and its uploaded steps (rule 61).
//!
//! This state is only in the primary's memory. A request that finds it missing is answered with
//! `Aborted`, and the coordinator starts again.

use std::collections::BTreeMap;
use std::rc::Rc;

use tandem_protocol::limits::INTENT_TIMEOUT_MAX;
use tandem_protocol::message::{
    BATCH_STEPS_MAX, BatchRole, Command, Outcome, Refusal, Step, StepAction, TransactionNonce,
};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::time::Time;
use tandem_protocol::types::Key;

use super::TransactionTable;
use crate::replica::ReplicaContext;
use crate::replica::primary::requests::QueuedRequest;
use crate::replica::primary::task::{KeyAccess, step_access};
use crate::replica::state::ReplicaState;

/// A joined payload grows by this factor, so one of 64 MiB is last copied at about 16 MiB. Copying
/// all of it would block the worker for 45 ms. Unused capacity takes no physical memory.
const GROWTH_FACTOR: usize = 8;

#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Staging {
    /// The transaction, and when it times out.
    owner: Option<(TransactionNonce, Time)>,
    upload: Rc<Upload>,
}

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

impl Staging {
    pub fn is_empty(&self) -> bool {
        self.owner.is_none()
    }

    pub fn bytes(&self) -> usize {
        self.upload.bytes
    }

    fn is_owner(&self, nonce: TransactionNonce) -> bool {
        self.owner.is_some_and(|(owner, _)| owner == nonce)
    }

    pub fn keep_alive(&mut self, now: Time, nonce: TransactionNonce) {
        if self.is_owner(nonce) {
            self.owner = Some((nonce, now + INTENT_TIMEOUT_MAX));
        }
    }

    pub fn drop_upload(&mut self) {
        self.upload = Rc::default();
    }

    pub fn end(&mut self, nonce: TransactionNonce) {
        if self.is_owner(nonce) {
            *self = Staging::default();
        }
    }

    pub fn expire(&mut self, now: Time) {
        if self.owner.is_some_and(|(_, until)| until <= now) {
            *self = Staging::default();
        }
    }
}

impl TransactionTable {
    /// Whether `part` is the next part of the transaction that this key set has admitted.
    pub fn may_stage(&self, nonce: TransactionNonce, part: u32) -> bool {
        self.staging.is_owner(nonce) && self.is_next_part(nonce, part)
    }

    /// A primary that fails between two parts leaves an incomplete `Stage`. Its retry would apply
    /// the steps twice, and is recognised by the number of its first part.
    fn is_next_part(&self, nonce: TransactionNonce, part: u32) -> bool {
        self.intents.get(&nonce).map_or(Some(0), |prepared| prepared.next_part()) == Some(part)
            || planted(Mutant::PartNumberUnchecked)
    }

    /// Admits a transaction's request for the part `first_part`. Otherwise it replies.
    fn claim(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: &QueuedRequest,
        nonce: TransactionNonce,
        first_part: u32,
    ) -> bool {
        let has_other_parts =
            || self.intents.iter().any(|(other, it)| *other != nonce && it.is_staged());
        if !self.is_next_part(nonce, first_part) {
            state.reply_executed(ctx, queued.handle, Outcome::Aborted);
        } else if !self.staging.is_owner(nonce) && (!self.staging.is_empty() || has_other_parts()) {
            ctx.refuse(queued.handle, Refusal::Busy);
        } else {
            self.staging.owner = Some((nonce, ctx.now + INTENT_TIMEOUT_MAX));
            return true;
        }
        false
    }

    /// Keeps the steps of an `Upload`. A repeated piece is only acknowledged.
    pub fn on_upload(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: QueuedRequest,
    ) {
        let Some(&BatchRole::Upload { nonce, first_part, piece }) =
            queued.batch().map(|it| &it.role)
        else {
            unreachable!("the request is an upload")
        };
        if !self.claim(state, ctx, &queued, nonce, first_part) {
            return;
        }
        let handle = queued.handle;
        let bytes = queued.bytes();
        let bytes_max = ctx.limits.large_transactions_bytes_max;
        if piece < self.staging.upload.pieces {
            return state.reply_executed(ctx, handle, Outcome::Pending);
        }
        if ctx.memory.large_transactions + bytes > bytes_max as usize {
            return ctx.refuse(handle, Refusal::TransactionTooLarge { bytes_max });
        }
        // A `Stage` that shares the upload has all of its pieces already.
        let upload = Rc::get_mut(&mut self.staging.upload).filter(|upload| upload.pieces == piece);
        let (Some(upload), Command::Batch(command)) = (upload, queued.request.command) else {
            return state.reply_executed(ctx, handle, Outcome::Aborted);
        };
        if upload.accesses.len() > BATCH_STEPS_MAX {
            return ctx.refuse(handle, Refusal::TooManySteps { steps_max: BATCH_STEPS_MAX as u32 });
        }
        match upload.add(command.batch.steps, bytes, ctx.longest_value()) {
            Ok(()) => state.reply_executed(ctx, handle, Outcome::Pending),
            Err(refusal) => {
                self.staging.drop_upload();
                ctx.refuse(handle, refusal);
            }
        }
    }

    /// Gives a `Stage` its uploaded steps. Returns false if it has been answered instead.
    pub fn admit_stage(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        queued: &mut QueuedRequest,
    ) -> bool {
        let Some(&BatchRole::Stage { id, first_part, pieces, .. }) =
            queued.batch().map(|it| &it.role)
        else {
            unreachable!("the request is a stage")
        };
        if !self.claim(state, ctx, queued, id.nonce, first_part) {
            return false;
        }
        if self.staging.upload.pieces != pieces && !planted(Mutant::LostUploadIgnored) {
            state.reply_executed(ctx, queued.handle, Outcome::Aborted);
            return false;
        }
        queued.upload = Some(self.staging.upload.clone());
        true
    }
}
