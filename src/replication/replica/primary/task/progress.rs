//! What a batch keeps while its evaluation is suspended, for pages or for a slice (rule 48).

use std::collections::BTreeMap;

use tandem_protocol::collections::{CollectionId, Execution, Rehearsal, WorkSlice};
use tandem_protocol::keyspace::NamespacePrefix;
use tandem_protocol::message::{BatchRole, Refusal, StepResult};
use tandem_protocol::system::PageKey;
use tandem_protocol::types::{Revision, Value};

use super::open_collections::OpenCollections;
use super::{MovedCollection, ScriptProgress, StagedProgress};
use crate::replica::TtlClockReading;
use crate::replica::primary::requests::{QueuedRequest, ReservationConflict};

/// The work of all rehearsals of a batch, which is about that of the largest read.
const REHEARSAL_WORK_MAX: u64 = 65_536;

/// How far the steps of a batch have run. Their changes are in the rows of the task.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct BatchProgress {
    pub start: BatchStart,
    /// The conditions have been checked.
    pub has_started: bool,
    /// The number of completed steps, and their results. A `Stage` keeps no results.
    pub completed: usize,
    pub results: Vec<StepResult>,
    pub yields: Option<ReservationConflict>,
    pub staged: Option<Box<StagedProgress>>,
    pub script: Option<Box<ScriptProgress>>,
    /// The collection of the previous step, if that was a `MoveOut`.
    pub moved: Option<Box<MovedCollection>>,
    /// The next step, if that is an operation on a collection that has started.
    pub execution: Option<Box<Execution<'static>>>,
    pub open: OpenCollections,
    /// No step follows the next one.
    pub is_last_step: bool,
    /// The next step, if that is a rehearsal that has started.
    pub rehearsal: Option<Box<Rehearsal>>,
    pub rehearsal_work: WorkSlice,
    /// `Some` once no further step will run.
    pub end: Option<Result<(), Refusal>>,
    /// The size of the results, and the growth of the values.
    pub bytes: usize,
    /// The entries of collections that were read by rank.
    pub read_entries: u64,
    /// The pages that were read from the store, and their size.
    pub loaded: BTreeMap<PageKey, Value>,
    pub loaded_bytes: usize,
    /// The pages that are still to be read.
    pub wanted: Vec<PageKey>,
}

/// The inputs of the steps that the latches do not protect, as they were at the first step.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash)]
pub struct BatchStart {
    pub clock: Option<TtlClockReading>,
    /// The revision that the next entry would have got.
    pub revision: Revision,
    /// The sequence number in the `CollectionId` of the first step.
    pub first_sequence: u32,
    pub is_full: bool,
    /// The reserve for consumers is used up too.
    pub is_exhausted: bool,
    pub records_events: bool,
}

/// The sequence numbers that suspended batches have taken at the newest revision (rule 53).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash)]
pub struct ReservedIds {
    revision: Revision,
    count: u32,
}

impl BatchProgress {
    pub fn new(start: BatchStart, queued: &QueuedRequest) -> BatchProgress {
        let staged = match (&queued.upload, queued.batch().map(|command| &command.role)) {
            (Some(upload), Some(&BatchRole::Stage { first_part, .. })) => {
                Some(Box::new(StagedProgress::new(upload.clone(), first_part)))
            }
            _ => None,
        };
        BatchProgress { yields: queued.yields, staged, ..BatchProgress::starting_at(start) }
    }

    pub fn starting_at(start: BatchStart) -> BatchProgress {
        BatchProgress {
            start,
            has_started: false,
            completed: 0,
            results: Vec::new(),
            yields: None,
            staged: None,
            script: None,
            moved: None,
            execution: None,
            open: OpenCollections::default(),
            is_last_step: false,
            rehearsal: None,
            rehearsal_work: WorkSlice::new(REHEARSAL_WORK_MAX),
            end: None,
            bytes: 0,
            read_entries: 0,
            loaded: BTreeMap::new(),
            loaded_bytes: 0,
            wanted: Vec::new(),
        }
    }

    /// The ID for a collection that gets its first page in the next step.
    pub fn unused_id(&self, key: &[u8]) -> CollectionId {
        let BatchStart { revision, first_sequence, .. } = self.start;
        CollectionId {
            loss_epoch: revision.loss_epoch.0.into(),
            op: revision.op.0,
            sequence: first_sequence.wrapping_add(self.completed as u32),
            namespace: NamespacePrefix::split(key).map(|(prefix, _)| prefix.id().0),
        }
    }
}

impl BatchStart {
    /// Whether steps that started under these inputs may have omitted a check or an event that a
    /// write needs `now`.
    pub fn is_outdated(&self, now: &BatchStart, stores: bool) -> bool {
        self.revision.loss_epoch != now.revision.loss_epoch
            || now.is_full && !self.is_full && stores
            || now.is_exhausted && !self.is_exhausted && stores
            || now.records_events && !self.records_events
    }
}

impl ReservedIds {
    pub fn first_free(self, revision: Revision) -> u32 {
        if revision == self.revision { self.count } else { 0 }
    }

    /// A batch that ends in its first slice needs no reservation: its entry takes the revision.
    pub fn reserve(&mut self, start: &BatchStart, steps: usize) {
        let count = start.first_sequence.wrapping_add(steps as u32);
        *self = ReservedIds { revision: start.revision, count };
    }
}
