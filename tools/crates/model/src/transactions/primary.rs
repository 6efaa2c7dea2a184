//! The decisions of a primary under rules 36 to 40, and the planted bugs that change them.
//!
//! A decision is a function of the primary's log and memory. `steps` carries it out.

use tandem_protocol::mutants::Mutant;

use super::keys::{Keys, SetId, Values};
use super::log::{Cut, EntryKind, Evaluated, Locks, ModelLog, ModelRevision, Rows};
use super::spec::{ATTEMPTS_MAX, AttemptId, Program, Role, TransactionSpec};

/// The sender of a batch.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum Requester {
    Attempt(AttemptId),
    Reader,
}

/// A batch that has been admitted and not yet evaluated.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct Waiter {
    pub requester: Requester,
    pub locks: Locks,
}

/// A batch of an attempt, as it arrives in one key set.
#[derive(Clone, Copy, Debug)]
pub struct BatchRequest {
    pub program: Program,
    pub start: ModelRevision,
    pub may_wait: bool,
    pub intents: Cut,
}

/// An evaluated read, whose reply waits until `observed` has committed (rule 48).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct PendingRead {
    pub values: Values,
    pub observed: u8,
}

/// A participant's confirmation that it has resolved an intent (rule 40).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct Confirmation {
    pub attempt: AttemptId,
    pub participant: SetId,
    pub resolution: ModelRevision,
}

/// What the record key set does about a query that may abort (rule 39).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum QueryDecision {
    Committed(ModelRevision),
    Aborted,
    /// There is no final reply yet.
    Pending,
    RaiseWatermark(ModelRevision),
}

/// The state that a failover loses.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct Memory {
    /// In the order of arrival, which is also the order of each key's FIFO queue (rule 37).
    pub queue: Vec<Waiter>,
    pub read: Option<PendingRead>,
    /// The commit point at which a waiting scan arrived.
    pub scan: Option<u8>,
    /// Sorted.
    pub confirmations: Vec<Confirmation>,
    /// Intents that a planted bug overlooks.
    pub overlooked: [bool; ATTEMPTS_MAX],
}

/// The primary of a key set, which may have been deposed.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct ModelPrimary {
    pub set: SetId,
    pub log: ModelLog,
    pub memory: Memory,
    pub is_full: bool,
}

impl ModelPrimary {
    #[must_use]
    pub fn new(set: SetId) -> ModelPrimary {
        ModelPrimary { set, log: ModelLog::default(), memory: Memory::default(), is_full: false }
    }

    /// The locks that a program needs here.
    #[must_use]
    pub fn locks_of(&self, program: Program) -> Locks {
        let exclusive = program.writes.within(self.set);
        Locks { exclusive, shared: program.keys().within(self.set).without(exclusive) }
    }

    #[must_use]
    pub fn queue_position(&self, requester: Requester) -> Option<usize> {
        self.memory.queue.iter().position(|it| it.requester == requester)
    }

    /// Whether the reader's request is waiting here.
    #[must_use]
    pub fn has_read(&self) -> bool {
        self.memory.read.is_some()
            || self.memory.scan.is_some()
            || self.queue_position(Requester::Reader).is_some()
    }

    /// The locks that an attempt's intent holds in `rows` (rule 36).
    fn held(&self, spec: &TransactionSpec, rows: &Rows, holder: AttemptId) -> Locks {
        let locks = rows.intent(holder).map(|it| it.locks).unwrap_or_default();
        match spec.mutant.filter(|_| self.memory.overlooked[holder.index()]) {
            Some(Mutant::LocksNotRebuilt) => Locks::default(),
            Some(Mutant::SharedLockInMemory) => Locks { shared: Keys::NONE, ..locks },
            _ => locks,
        }
    }

    /// Whom a batch waits for, with `ahead` waiters before it (rule 37).
    pub fn blockers<'a>(
        &'a self,
        spec: &'a TransactionSpec,
        waiter: Waiter,
        ahead: usize,
    ) -> impl Iterator<Item = Requester> + 'a {
        let newest = self.log.newest();
        let reads_carelessly = spec.planted(Mutant::BatchIgnoresLaterIntent);
        let ignores = move |holder: AttemptId| match waiter.requester {
            Requester::Reader => reads_carelessly && self.memory.overlooked[holder.index()],
            Requester::Attempt(id) => {
                spec.planted(Mutant::WritePassesLock)
                    && spec.program(id).role(self.set) == Role::Standalone
            }
        };
        let holders = spec.attempts().filter(move |&holder| {
            self.held(spec, &newest, holder).conflicts_with(waiter.locks) && !ignores(holder)
        });
        let earlier = self.memory.queue[..ahead].iter().filter(move |it| {
            it.locks.keys().overlaps(waiter.locks.keys())
                && !(reads_carelessly && it.requester == Requester::Reader)
        });
        holders.map(Requester::Attempt).chain(earlier.map(|it| it.requester))
    }

    /// Whether a batch that arrives now has to wait.
    #[must_use]
    pub fn blocks(&self, spec: &TransactionSpec, waiter: Waiter) -> bool {
        self.blockers(spec, waiter, self.memory.queue.len()).next().is_some()
    }

    /// Whether the batch at this position of the queue has to wait.
    #[must_use]
    pub fn is_blocked(&self, spec: &TransactionSpec, position: usize) -> bool {
        self.blockers(spec, self.memory.queue[position], position).next().is_some()
    }

    /// Whether an attempt with this start revision can no longer commit after `rows` (rule 38).
    #[must_use]
    pub fn fences(&self, rows: &Rows, start: ModelRevision) -> bool {
        start.loss_epoch != self.log.commit_point().loss_epoch || start < rows.watermark
    }

    /// Evaluates a batch whose keys are free, on the newest state (rules 36, 38 and 48).
    #[must_use]
    pub fn evaluate(&self, spec: &TransactionSpec, request: &BatchRequest) -> EntryKind {
        let (newest, role) = (self.log.newest(), request.program.role(self.set));
        let start = if spec.planted(Mutant::StartPositionAdvanced) {
            self.log.commit_point()
        } else {
            request.start
        };
        let checks_watermark = role == Role::Commit && !spec.planted(Mutant::WatermarkCheckedEarly);
        if checks_watermark && self.fences(&newest, start) {
            return EntryKind::CommitRejected;
        }
        let ignores_window = spec.planted(Mutant::UncommittedIgnored);
        let values = if ignores_window { self.log.committed().values } else { newest.values };
        if !values.all_exist(request.program.requires.within(self.set)) {
            return EntryKind::ConditionFailed;
        }
        let locks = self.locks_of(request.program);
        let batch = Evaluated { locks, results: values.only(locks.keys()) };
        match role {
            Role::Standalone => EntryKind::Write(batch),
            Role::Prepare => EntryKind::Intent(batch),
            Role::Commit => EntryKind::Record { batch, intents: request.intents },
        }
    }

    /// The reply to a `get`, or `None` if it has to run as a read-only batch (rule 37).
    #[must_use]
    pub fn get(&self, spec: &TransactionSpec, key: Keys) -> Option<Values> {
        let committed = self.log.committed();
        let rows = match spec.mutant {
            Some(Mutant::ReadPassesIntent) => Rows::default(),
            Some(Mutant::ReadPassesResolve) => self.log.newest(),
            _ => committed,
        };
        (!self.is_locked(spec, &rows, key)).then(|| committed.values.only(key))
    }

    /// The reply of a secondary with the commit point `op`, or `None` if it redirects (rule 37).
    #[must_use]
    pub fn follower_get(&self, spec: &TransactionSpec, key: Keys, op: u8) -> Option<Values> {
        // When the read arrived, the secondary may have had none of the entries.
        let checked_at = if spec.planted(Mutant::FollowerChecksOnArrival) { 0 } else { op };
        let is_locked = self.is_locked(spec, &self.log.rows_at(checked_at), key);
        (!is_locked).then(|| self.log.rows_at(op).values.only(key))
    }

    /// The page of the waiting scan, once the intents that it met have been resolved (rule 37).
    #[must_use]
    pub fn scan(&self, spec: &TransactionSpec, keys: Keys) -> Option<Values> {
        let (on_arrival, committed) = (self.log.rows_at(self.memory.scan?), self.log.committed());
        let waits = spec.attempts().any(|it| {
            self.held(spec, &on_arrival, it).exclusive.overlaps(keys)
                && committed.intent(it).is_some()
        });
        (!waits || spec.planted(Mutant::ScanMissesNewKey)).then(|| committed.values.only(keys))
    }

    fn is_locked(&self, spec: &TransactionSpec, rows: &Rows, key: Keys) -> bool {
        spec.attempts().any(|it| self.held(spec, rows, it).exclusive.overlaps(key))
    }

    /// Evaluates a read-only batch whose keys are free (rule 48).
    #[must_use]
    pub fn read(&self, keys: Keys) -> PendingRead {
        let mut rows = Rows::default();
        let mut read = PendingRead { values: Values::default(), observed: 0 };
        for (op, &entry) in (1..).zip(self.log.entries()) {
            rows.apply(entry);
            if rows.values.only(keys) != read.values {
                read = PendingRead { values: rows.values.only(keys), observed: op };
            }
        }
        read
    }

    /// Decides on a query (rule 39). A reply is decided on the newest state and is sent when that
    /// has committed, so the possible replies are those that some committed state gives.
    #[must_use]
    pub fn query(
        &self,
        spec: &TransactionSpec,
        attempt: AttemptId,
        start: ModelRevision,
    ) -> QueryDecision {
        if start.loss_epoch > self.log.commit_point().loss_epoch {
            return QueryDecision::Pending;
        }
        let (committed, newest) = (self.log.committed(), self.log.newest());
        let rows_unless = |mutant| if spec.planted(mutant) { &newest } else { &committed };
        if rows_unless(Mutant::RecordUncommitted).has_record(attempt) {
            let record = self.log.find(attempt, EntryKind::is_outcome).expect("it has a record");
            return QueryDecision::Committed(record.0);
        }
        let rows = rows_unless(Mutant::WatermarkUncommitted);
        if !rows.has_record(attempt) && self.fences(rows, start) {
            return QueryDecision::Aborted;
        }
        let position = self.queue_position(Requester::Attempt(attempt));
        let waits_for_lock = position.is_some_and(|it| self.is_blocked(spec, it));
        if newest.has_record(attempt) || self.fences(&newest, start) || waits_for_lock {
            QueryDecision::Pending
        } else if spec.planted(Mutant::AbortWithoutWatermark) {
            QueryDecision::Aborted
        } else {
            QueryDecision::RaiseWatermark(ModelRevision { op: start.op + 1, ..start })
        }
    }

    /// Confirms that an intent is resolved, and returns a revision that includes the resolution
    /// (rules 40 and 42). It is the lowest such revision, which allows the most cuts.
    #[must_use]
    pub fn confirm(
        &self,
        spec: &TransactionSpec,
        attempt: AttemptId,
        intent: ModelRevision,
    ) -> Option<ModelRevision> {
        let reached = self.log.commit_point() >= intent || spec.planted(Mutant::ConfirmedByAbsence);
        let rows = if spec.planted(Mutant::ConfirmedUncommitted) {
            self.log.newest()
        } else {
            self.log.committed()
        };
        let ignores_parts = spec.planted(Mutant::PartsConfirmedEarly)
            && spec.program(attempt).has_parts_in(self.set);
        if !reached || rows.intent(attempt).is_some() && !ignores_parts {
            return None;
        }
        let resolution = self.log.find(attempt, |it| !it.is_outcome());
        Some(resolution.map_or(self.log.commit_point(), |(revision, _)| revision))
    }
}
