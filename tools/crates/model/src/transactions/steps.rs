//! The effect of each action on a transaction world. A step fails if it breaks a property.

use std::rc::Rc;

use tandem_protocol::mutants::Mutant;

use super::TransactionWorld;
use super::actions::{Receiver, Succession, TransactionAction};
use super::coordinator::{Attempt, Phase};
use super::keys::{Keys, SetId};
use super::log::{Cut, EntryKind, ModelEntry, ModelRevision};
use super::primary::{
    BatchRequest, Confirmation, Memory, ModelPrimary, QueryDecision, Requester, Waiter,
};
use super::spec::{AttemptId, Role};
use crate::search::Checked;

impl TransactionWorld {
    pub(super) fn take(&mut self, action: TransactionAction) -> Checked {
        match action {
            TransactionAction::Begin { attempt, start, contended } => {
                let program = self.spec.program(attempt);
                self.attempts[attempt.index()] =
                    Attempt::begin(&self.spec, program, start, contended);
            }
            TransactionAction::Advance(attempt) => {
                self.attempts[attempt.index()].advance(&self.spec, self.spec.program(attempt));
            }
            TransactionAction::GiveUp(attempt) => self.attempts[attempt.index()].give_up(),
            TransactionAction::Batch { attempt, at, loads } => self.admit(attempt, at, loads),
            TransactionAction::Read(set) => self.admit_read(set)?,
            TransactionAction::FollowerRead { set, op } => self.read_at_follower(set, op)?,
            TransactionAction::Dequeue { set, position } => {
                match self.primary_mut(set).memory.queue.remove(position).requester {
                    Requester::Attempt(attempt) => self.evaluate(attempt, Receiver::Primary(set)),
                    Requester::Reader => self.evaluate_read(set)?,
                }
            }
            TransactionAction::Replicate(set) => self.commit_next(set)?,
            TransactionAction::Resolve { attempt, set, record } => {
                self.resolve(attempt, set, record);
            }
            TransactionAction::Query { attempt, at } => {
                self.query(attempt, at, self.spec.timeouts);
            }
            TransactionAction::Confirm { attempt, at } => self.confirm(attempt, at),
            TransactionAction::DeleteRecord(attempt) => self.delete_record(attempt),
            TransactionAction::Replace { set, keeps, cause } => self.replace(set, keeps, cause)?,
            TransactionAction::Fill(set) => {
                self.faults.fills -= 1;
                self.primary_mut(set).is_full = true;
            }
        }
        self.oracle.check_decisions(&self.spec, &self.attempts, &self.primaries)
    }

    pub(super) fn receiver(&self, at: Receiver) -> &ModelPrimary {
        match at {
            Receiver::Primary(set) => self.primary(set),
            Receiver::Deposed(index) => &self.deposed[index],
        }
    }

    fn request(&self, attempt: AttemptId, set: SetId) -> BatchRequest {
        let request = self.attempts[attempt.index()].request(self.spec.program(attempt), set);
        request.expect("the batch was sent")
    }

    /// Whether a batch is not executed again (rule 14). If its entry was lost with the key set, its
    /// base is from an earlier loss epoch, and its outcome is unknown.
    pub(super) fn is_duplicate(&self, attempt: AttemptId, at: Receiver) -> bool {
        let primary = self.receiver(at);
        primary.log.find(attempt, EntryKind::is_outcome).is_some()
            || primary.queue_position(Requester::Attempt(attempt)).is_some()
            || self.oracle.has_lost_outcome(attempt, primary.set)
    }

    /// Rule 37: a batch is evaluated, waits, or has a conflict.
    fn admit(&mut self, attempt: AttemptId, at: Receiver, loads: bool) {
        let primary = self.receiver(at);
        let (set, request) = (primary.set, self.request(attempt, primary.set));
        let role = request.program.role(set);
        let locks = primary.locks_of(request.program);
        let waiter = Waiter { requester: Requester::Attempt(attempt), locks };
        let is_blocked = primary.blocks(&self.spec, waiter);
        // Rule 61: a failover has kept only the first part.
        let is_interrupted = primary.log.newest().has_first_part(attempt)
            && !self.spec.planted(Mutant::PartNumberUnchecked);
        if is_interrupted
            || (is_blocked && !request.may_wait)
            || (primary.is_full && role == Role::Prepare)
        {
            self.attempts[attempt.index()].on_conflict(set);
        } else if self.spec.planted(Mutant::WatermarkCheckedEarly)
            && role == Role::Commit
            && primary.fences(&primary.log.newest(), request.start)
        {
            self.append(at, attempt, EntryKind::CommitRejected);
        } else if !is_blocked && !loads {
            self.evaluate(attempt, at);
        } else if at == Receiver::Primary(set) {
            self.primary_mut(set).memory.queue.push(waiter);
        }
    }

    fn evaluate(&mut self, attempt: AttemptId, at: Receiver) {
        let primary = self.receiver(at);
        let (set, request) = (primary.set, self.request(attempt, primary.set));
        let mut kind = primary.evaluate(&self.spec, &request);
        if kind == EntryKind::ConditionFailed && self.spec.planted(Mutant::FailureUnlogged) {
            return self.attempts[attempt.index()].on_condition_failed();
        }
        if let EntryKind::Intent(batch) = kind
            && request.program.has_parts_in(set)
        {
            self.append(at, attempt, EntryKind::FirstPart(batch.only(Keys::named("a"))));
            kind = EntryKind::Intent(batch.only(Keys::named("x")));
        }
        let revision = self.append(at, attempt, kind);
        if let EntryKind::Intent(_) = kind {
            self.attempts[attempt.index()].queried = true;
            if self.spec.planted(Mutant::PreparedEarly) {
                self.attempts[attempt.index()].on_prepared(set, revision);
            }
        }
    }

    fn append(&mut self, at: Receiver, attempt: AttemptId, kind: EntryKind) -> ModelRevision {
        let log = &self.receiver(at).log;
        let revision = log.revision(log.newest_op() + 1);
        if let Receiver::Primary(set) = at {
            self.primary_mut(set).log.append(ModelEntry { attempt, kind });
        }
        revision
    }

    /// Commits an entry, and sends the replies that waited for it.
    fn commit_next(&mut self, set: SetId) -> Checked {
        let (revision, entry) = self.primary_mut(set).log.commit_next();
        self.oracle.on_commit(&self.spec, &self.primaries, set, entry)?;
        if self.reader.has_begun() {
            self.reader.observe(self.oracle.values().only(self.spec.read));
        }
        let state = &mut self.attempts[entry.attempt.index()];
        match entry.kind {
            EntryKind::Intent(_) => state.on_prepared(set, revision),
            EntryKind::ConditionFailed => state.on_condition_failed(),
            EntryKind::CommitRejected => state.on_commit_rejected(),
            EntryKind::Write(_) => state.phase = Phase::Finished,
            EntryKind::Record { .. } => {
                (state.phase, state.commit_sent) = (Phase::Finished, Some(revision));
            }
            EntryKind::FirstPart(_)
            | EntryKind::ApplyIntent { .. }
            | EntryKind::DiscardIntent
            | EntryKind::RaiseWatermark(_)
            | EntryKind::DeleteRecord { .. } => {}
        }
        self.release_read(set)
    }

    /// Rule 36: applies or discards an intent. Each decision that arrives resolves one part, which
    /// includes the behaviour of a primary that remembers the first (rule 61).
    fn resolve(&mut self, attempt: AttemptId, set: SetId, record: Option<ModelRevision>) {
        let primary = self.primary(set);
        let rows = primary.log.newest();
        if rows.intent(attempt).is_none() {
            return;
        }
        let is_rejected = primary.is_full && self.spec.planted(Mutant::ResolveRejectedWhenFull);
        let mut record = record.filter(|_| !is_rejected && rows.has_last_part(attempt));
        if self.spec.program(attempt).has_parts_in(set) && !rows.has_first_part(attempt) {
            record.get_or_insert_default();
        }
        let record_set = self.spec.program(attempt).record_set();
        let apply = |record| EntryKind::ApplyIntent { record_set, record };
        self.append(
            Receiver::Primary(set),
            attempt,
            record.map_or(EntryKind::DiscardIntent, apply),
        );
    }

    /// Rule 39.
    pub(super) fn query(&mut self, attempt: AttemptId, at: Receiver, may_abort: bool) {
        let start = self.attempts[attempt.index()].start;
        match self.receiver(at).query(&self.spec, attempt, start) {
            QueryDecision::Committed(record) => {
                self.attempts[attempt.index()].commit_sent = Some(record);
            }
            QueryDecision::Aborted => self.attempts[attempt.index()].abort_sent = true,
            QueryDecision::RaiseWatermark(revision) if may_abort => {
                self.append(at, attempt, EntryKind::RaiseWatermark(revision));
            }
            QueryDecision::RaiseWatermark(_) | QueryDecision::Pending => {}
        }
    }

    /// The intents that the attempt's record lists, if it has committed and is not being deleted.
    pub(super) fn collectable_record(&self, attempt: AttemptId) -> Option<Cut> {
        let log = &self.primary(self.spec.program(attempt).record_set()).log;
        let is_about_record =
            |kind| matches!(kind, EntryKind::Record { .. } | EntryKind::DeleteRecord { .. });
        match log.find(attempt, is_about_record)? {
            (at, EntryKind::Record { intents, .. }) if at <= log.commit_point() => Some(intents),
            _ => None,
        }
    }

    /// Rule 40: the record key set receives a confirmation, if the participant gives one.
    fn confirm(&mut self, attempt: AttemptId, at: Receiver) {
        let Some(intents) = self.collectable_record(attempt) else { return };
        let record_set = self.spec.program(attempt).record_set();
        let (primary, participant) = (self.receiver(at), self.receiver(at).set);
        let known = &self.primary(record_set).memory.confirmations;
        let Err(index) =
            known.binary_search_by_key(&(attempt, participant), |it| (it.attempt, it.participant))
        else {
            return;
        };
        if let Some(resolution) = primary.confirm(&self.spec, attempt, intents[participant.index()])
        {
            let confirmation = Confirmation { attempt, participant, resolution };
            self.primary_mut(record_set).memory.confirmations.insert(index, confirmation);
        }
    }

    /// Rule 40: deletes a record that every participant has confirmed.
    fn delete_record(&mut self, attempt: AttemptId) {
        let program = self.spec.program(attempt);
        let set = program.record_set();
        let (mut resolutions, mut missing) = (Cut::default(), program.participant_keys());
        for it in self.primary(set).memory.confirmations.iter().filter(|it| it.attempt == attempt) {
            resolutions[it.participant.index()] = it.resolution;
            missing = missing.without(it.participant.keys());
        }
        if missing == Keys::NONE || self.spec.planted(Mutant::RecordDeletedEarly) {
            self.primary_mut(set).memory.confirmations.retain(|it| it.attempt != attempt);
            self.append(Receiver::Primary(set), attempt, EntryKind::DeleteRecord { resolutions });
        }
    }

    /// Replaces a primary. The new one commits the entries that it keeps before it opens.
    fn replace(&mut self, set: SetId, keeps: u8, cause: Succession) -> Checked {
        self.primary_mut(set).memory = Memory::default();
        let mut deposed = self.primary(set).clone();
        deposed.log.truncate(deposed.log.commit_point().op);
        for &lost in deposed.log.entries().iter().skip(usize::from(keeps)) {
            self.oracle.on_loss(&self.spec, set, lost);
        }
        self.deposed.push(Rc::new(deposed));
        self.deposed.sort_by_key(|it| it.set);

        self.primary_mut(set).log.truncate(keeps);
        while self.primary(set).log.has_window() {
            self.commit_next(set)?;
        }
        if matches!(self.spec.mutant, Some(Mutant::LocksNotRebuilt | Mutant::SharedLockInMemory)) {
            let rows = self.primary(set).log.newest();
            let inherited = AttemptId::ALL.map(|it| rows.intent(it).is_some());
            self.primary_mut(set).memory.overlooked = inherited;
        }
        match cause {
            Succession::Failover => self.faults.failovers -= 1,
            Succession::Raise => self.faults.raises -= 1,
            Succession::Loss => self.faults.losses -= 1,
        }
        if cause != Succession::Failover {
            self.primary_mut(set).log.raise_loss_epoch();
        }
        Ok(())
    }
}
