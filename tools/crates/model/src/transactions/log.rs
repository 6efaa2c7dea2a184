//! The replicated log of a key set, reduced to what rules 1 to 14 guarantee.
//!
//! ```text
//!   op:  1 .. commit point | .. newest
//!        survives failovers | the window: a failover keeps any prefix of it
//! ```

use std::fmt;

use super::keys::{Keys, SetId, Values};
use super::spec::{ATTEMPTS_MAX, AttemptId};

/// A small `tandem_protocol::types::Revision`, with the same order.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Hash)]
pub struct ModelRevision {
    pub loss_epoch: u8,
    pub op: u8,
}

impl fmt::Display for ModelRevision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.loss_epoch, self.op)
    }
}

/// One revision of each key set. The default revision precedes every entry.
pub type Cut = [ModelRevision; SetId::ALL.len()];

/// The keys of a batch in one key set, by the kind of lock that they need.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct Locks {
    pub shared: Keys,
    pub exclusive: Keys,
}

impl Locks {
    #[must_use]
    pub fn keys(self) -> Keys {
        self.shared.union(self.exclusive)
    }

    #[must_use]
    pub fn conflicts_with(self, other: Locks) -> bool {
        self.exclusive.overlaps(other.keys()) || self.shared.overlaps(other.exclusive)
    }
}

/// An evaluated batch.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct Evaluated {
    pub locks: Locks,
    /// The values that the batch returns.
    pub results: Values,
}

impl Evaluated {
    /// The part of the batch that is about these keys.
    #[must_use]
    pub fn only(self, keys: Keys) -> Evaluated {
        let Locks { shared, exclusive } = self.locks;
        let others = self.locks.keys().without(keys);
        let locks = Locks { shared: shared.without(others), exclusive: exclusive.without(others) };
        Evaluated { locks, results: self.results.only(keys) }
    }

    fn union(mut self, other: Evaluated) -> Evaluated {
        self.locks.shared = self.locks.shared.union(other.locks.shared);
        self.locks.exclusive = self.locks.exclusive.union(other.locks.exclusive);
        self.results.copy_from(other.results, other.locks.keys());
        self
    }
}

/// A log entry, and the attempt that caused it.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct ModelEntry {
    pub attempt: AttemptId,
    pub kind: EntryKind,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub enum EntryKind {
    Write(Evaluated),
    /// An intent, or the last of its two parts.
    Intent(Evaluated),
    FirstPart(Evaluated),
    Record {
        batch: Evaluated,
        intents: Cut,
    },
    ConditionFailed,
    /// A commit whose start revision is too old (rule 38).
    CommitRejected,
    /// Applies the first remaining part.
    ApplyIntent {
        record_set: SetId,
        record: ModelRevision,
    },
    /// Discards the last remaining part.
    DiscardIntent,
    RaiseWatermark(ModelRevision),
    DeleteRecord {
        resolutions: Cut,
    },
}

impl EntryKind {
    /// Whether the entry is the outcome of a batch, and so deduplicates it (rules 14 and 49).
    #[must_use]
    pub fn is_outcome(self) -> bool {
        use EntryKind::{CommitRejected, ConditionFailed, Intent, Record, Write};
        matches!(self, Write(_) | Intent(_) | Record { .. } | ConditionFailed | CommitRejected)
    }
}

/// The rows of a key set after some prefix of its log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rows {
    pub values: Values,
    pub watermark: ModelRevision,
    first_parts: [Option<Evaluated>; ATTEMPTS_MAX],
    intents: [Option<Evaluated>; ATTEMPTS_MAX],
    records: [bool; ATTEMPTS_MAX],
}

impl Rows {
    pub fn apply(&mut self, entry: ModelEntry) {
        let ModelEntry { attempt, kind } = entry;
        match kind {
            EntryKind::Write(batch) => self.values.write(batch.locks.exclusive, attempt),
            EntryKind::Intent(batch) => self.intents[attempt.index()] = Some(batch),
            EntryKind::FirstPart(part) => self.first_parts[attempt.index()] = Some(part),
            EntryKind::Record { batch, .. } => {
                self.values.write(batch.locks.exclusive, attempt);
                self.records[attempt.index()] = true;
            }
            EntryKind::ApplyIntent { .. } => {
                let first_part = self.first_parts[attempt.index()].take();
                let intent = first_part.or_else(|| self.intents[attempt.index()].take());
                let intent = intent.expect("the intent exists");
                self.values.write(intent.locks.exclusive, attempt);
            }
            EntryKind::DiscardIntent => {
                if self.intents[attempt.index()].take().is_none() {
                    self.first_parts[attempt.index()] = None;
                }
            }
            EntryKind::RaiseWatermark(revision) => self.watermark = revision,
            EntryKind::DeleteRecord { .. } => self.records[attempt.index()] = false,
            EntryKind::ConditionFailed | EntryKind::CommitRejected => {}
        }
    }

    /// All remaining parts of an attempt's intent together.
    #[must_use]
    pub fn intent(&self, attempt: AttemptId) -> Option<Evaluated> {
        let parts = [self.first_parts[attempt.index()], self.intents[attempt.index()]];
        parts.into_iter().flatten().reduce(Evaluated::union)
    }

    #[must_use]
    pub fn has_first_part(&self, attempt: AttemptId) -> bool {
        self.first_parts[attempt.index()].is_some()
    }

    #[must_use]
    pub fn has_last_part(&self, attempt: AttemptId) -> bool {
        self.intents[attempt.index()].is_some()
    }

    #[must_use]
    pub fn has_record(&self, attempt: AttemptId) -> bool {
        self.records[attempt.index()]
    }
}

/// The log of one key set.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct ModelLog {
    entries: Vec<ModelEntry>,
    commit_point: u8,
    /// The last op of each earlier loss epoch.
    loss_epoch_ends: Vec<u8>,
}

impl ModelLog {
    #[must_use]
    pub fn entries(&self) -> &[ModelEntry] {
        &self.entries
    }

    #[must_use]
    pub fn committed_entries(&self) -> &[ModelEntry] {
        &self.entries[..usize::from(self.commit_point)]
    }

    #[must_use]
    pub fn newest_op(&self) -> u8 {
        self.entries.len() as u8
    }

    #[must_use]
    pub fn has_window(&self) -> bool {
        self.commit_point < self.newest_op()
    }

    #[must_use]
    pub fn commit_point(&self) -> ModelRevision {
        ModelRevision { loss_epoch: self.loss_epoch_ends.len() as u8, op: self.commit_point }
    }

    /// The revision of the entry with this op.
    #[must_use]
    pub fn revision(&self, op: u8) -> ModelRevision {
        let earlier = self.loss_epoch_ends.iter().filter(|&&end| end < op).count();
        ModelRevision { loss_epoch: earlier as u8, op }
    }

    /// The highest revision at which the log ended with this op.
    #[must_use]
    pub fn revision_until_next(&self, op: u8) -> ModelRevision {
        ModelRevision { op, ..self.revision(op + 1) }
    }

    /// The attempt's latest entry of a kind.
    pub fn find(
        &self,
        attempt: AttemptId,
        is_kind: impl Fn(EntryKind) -> bool,
    ) -> Option<(ModelRevision, EntryKind)> {
        let index =
            self.entries.iter().rposition(|it| it.attempt == attempt && is_kind(it.kind))?;
        Some((self.revision(index as u8 + 1), self.entries[index].kind))
    }

    #[must_use]
    pub fn committed(&self) -> Rows {
        self.rows_at(self.commit_point)
    }

    #[must_use]
    pub fn newest(&self) -> Rows {
        self.rows_at(self.newest_op())
    }

    #[must_use]
    pub fn rows_at(&self, op: u8) -> Rows {
        let mut rows = Rows::default();
        for &entry in &self.entries[..usize::from(op)] {
            rows.apply(entry);
        }
        rows
    }

    pub fn append(&mut self, entry: ModelEntry) {
        self.entries.push(entry);
    }

    /// Commits the oldest entry of the window.
    pub fn commit_next(&mut self) -> (ModelRevision, ModelEntry) {
        let entry = self.entries[usize::from(self.commit_point)];
        self.commit_point += 1;
        (self.revision(self.commit_point), entry)
    }

    /// Drops the entries after `op`, even committed ones.
    pub fn truncate(&mut self, op: u8) {
        self.entries.truncate(usize::from(op));
        self.commit_point = self.commit_point.min(op);
        for end in &mut self.loss_epoch_ends {
            *end = op.min(*end);
        }
    }

    pub fn raise_loss_epoch(&mut self) {
        self.loss_epoch_ends.push(self.newest_op());
    }
}
