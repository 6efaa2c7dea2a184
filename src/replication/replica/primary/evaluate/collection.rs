//! Runs operations on collections in slices, on the pages that a task has loaded (rule 53).

use std::collections::BTreeMap;

use tandem_protocol::collections::{
    CollectionChange, CollectionId, CollectionLimits, CollectionSummary, EncodedOperation,
    ExecutionContext, Operation, PageNumber, PageSource, Rehearsal, RehearsalPause, Stop,
    WorkSlice, execute,
};
use tandem_protocol::evaluate::{
    FinishedOperation, StepError, continue_collection, start_operation,
};
use tandem_protocol::limits::LARGE_BYTES;
use tandem_protocol::message::{Refusal, StepResult};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::system::PageKey;
use tandem_protocol::types::Value;

use super::working_row::WorkingRow;
use super::{Evaluator, NoLogEntryReason};
use crate::replica::primary::task::{BatchProgress, TaskRow};

/// The work of decoding and encoding a header, in the units of a `WorkSlice`.
const HEADER_WORK: u64 = 16;

/// The changes of a longer operation are encoded at once, in slices.
const OPEN_OPERATION_BYTES_MAX: usize = 4 << 10;

/// The newest state of the pages of one key, as far as it is known.
struct NewestPages<'a> {
    evaluator: &'a Evaluator<'a>,
    row: &'a TaskRow,
    loaded: &'a BTreeMap<PageKey, Value>,
}

impl PageSource for NewestPages<'_> {
    fn page(&self, collection: CollectionId, page: PageNumber) -> Option<Value> {
        let key = PageKey { collection, page };
        self.row
            .changed_page(&key)
            .or_else(|| self.evaluator.tables.pages.uncommitted(&key))
            .or_else(|| self.loaded.get(&key).cloned())
    }
}

impl Evaluator<'_> {
    /// Starts or continues an operation. If it can continue later, `progress` keeps it.
    pub(super) fn execute(
        &self,
        key: &WorkingRow<'_>,
        operation: &EncodedOperation,
        progress: &mut BatchProgress,
        slice: &mut WorkSlice,
    ) -> Result<FinishedOperation, StepError> {
        let mut execution = match progress.execution.take() {
            Some(execution) => *execution,
            None => {
                slice.spend(HEADER_WORK);
                let mut execution = match progress.open.get(&key.row.key) {
                    Some(open) => continue_collection(open, operation)?,
                    None => start_operation(key, operation)?,
                };
                if execution.operation().needs_time() {
                    execution.set_time(self.ctx.clock.ok_or(Refusal::Busy)?.time.0);
                }
                if !self.ctx.policy.has_field_ttls && execution.operation().stores_field_ttl() {
                    return Err(Refusal::Unsupported.into());
                }
                if !progress.is_last_step && operation.bytes() <= OPEN_OPERATION_BYTES_MAX {
                    execution.allow_open();
                }
                // Decoding has copied a long element, and running it may do so again.
                if operation.bytes() > LARGE_BYTES {
                    slice.spend(slice.size);
                    progress.execution = Some(Box::new(execution));
                    return Err(StepError::Paused);
                }
                execution
            }
        };
        let limits = self.ctx.limits;
        let sizes = self.ctx.policy.sizes;
        let mut unused_id = progress.unused_id(&key.row.key);
        if planted(Mutant::CollectionIdReused) {
            unused_id.op = 0;
        }
        // A `Stage` returns no results, so only the memory of its pages limits it.
        let (read_entries_max, read_bytes_max) = match progress.staged {
            Some(_) => (u64::MAX, limits.large_transactions_bytes_max),
            None => (
                limits.collection_read_entries_max - progress.read_entries,
                sizes.batch_bytes_max(),
            ),
        };
        let context = ExecutionContext {
            pages: &NewestPages { evaluator: self, row: key.row, loaded: &progress.loaded },
            unused_id,
            limits: CollectionLimits {
                read_entries_max,
                read_bytes_max: read_bytes_max.into(),
                ..self.page_limits()
            },
        };
        let error = match execution.resume(context, slice) {
            Ok(Some(executed)) => {
                progress.read_entries += executed.read_entries;
                if executed.change.is_some() {
                    progress.open.on_change(&key.row.key, execution.take_open());
                }
                return Ok((execution, executed));
            }
            Ok(None) => StepError::Paused,
            Err(stop @ Stop::MissingPages(..)) => StepError::Stopped(stop),
            Err(stop) => return Err(StepError::Stopped(stop)),
        };
        progress.execution = Some(Box::new(execution));
        Err(error)
    }

    /// Runs an operation of the primary's own, which only removes a bounded number of entries.
    pub(super) fn run_upkeep(
        &self,
        operation: &Operation,
        row: &TaskRow,
        progress: &BatchProgress,
    ) -> Result<Option<CollectionChange>, Stop> {
        let context = ExecutionContext {
            pages: &NewestPages { evaluator: self, row, loaded: &progress.loaded },
            unused_id: progress.unused_id(&row.key),
            limits: self.page_limits(),
        };
        Ok(execute(operation, row.view().map(|view| (view.kind, view.value)), context)?.change)
    }

    /// The sizes of pages and elements, without limits on what an operation reads.
    fn page_limits(&self) -> CollectionLimits {
        let value_bytes_max = self.ctx.policy.sizes.value_bytes_max as usize;
        CollectionLimits {
            page_entries_max: self.ctx.limits.collection_page_entries_max,
            element_bytes_max: self.ctx.longest_value() as usize,
            field_bytes_max: match self.ctx.pages_long_values() {
                true => value_bytes_max + CollectionLimits::ELEMENT_PREFIX_BYTES_MAX,
                false => usize::MAX,
            },
            ..CollectionLimits::UNLIMITED
        }
    }

    /// Reads pages of the key's own collection, so the permission for the key covers them.
    pub(super) fn pages(
        &self,
        numbers: &[PageNumber],
        row: &TaskRow,
        progress: &mut BatchProgress,
        slice: &mut WorkSlice,
    ) -> Result<StepResult, NoLogEntryReason> {
        let header = row.state.as_ref().filter(|it| it.kind.is_collection());
        let Some(id) = header.and_then(|it| CollectionSummary::of(&it.value)?.id) else {
            return Ok(StepResult::Absent);
        };
        slice.spend(numbers.len() as u64);
        let source = NewestPages { evaluator: self, row, loaded: &progress.loaded };
        let Some(pages) = numbers.iter().map(|&it| source.page(id, it)).collect() else {
            let pages = numbers.iter().copied().filter(|&it| source.page(id, it).is_none());
            return Err(await_pages(id, pages.collect(), progress));
        };
        let result = StepResult::Pages(pages);
        let fits = result.bytes() <= self.ctx.policy.sizes.batch_bytes_max() as usize;
        if fits { Ok(result) } else { Err(self.too_large().into()) }
    }

    /// Starts or continues a `StepAction::Rehearse`.
    pub(super) fn rehearse(
        &self,
        operations: &[EncodedOperation],
        row: &TaskRow,
        progress: &mut BatchProgress,
        slice: &mut WorkSlice,
    ) -> Result<StepResult, NoLogEntryReason> {
        let Some(header) = row.state.as_ref().filter(|it| it.kind.is_collection()) else {
            return Ok(StepResult::Rehearsed(Vec::new()));
        };
        let start = || Box::new(Rehearsal::new(header.kind, header.value.clone()));
        let mut rehearsal = progress.rehearsal.take().unwrap_or_else(start);
        let source = NewestPages { evaluator: self, row, loaded: &progress.loaded };
        let reason =
            match rehearsal.resume(operations, &source, slice, &mut progress.rehearsal_work) {
                Ok(pages) => return Ok(StepResult::Rehearsed(pages)),
                Err(RehearsalPause::MissingPages(id, pages)) => await_pages(id, pages, progress),
                Err(RehearsalPause::SliceUsedUp) => NoLogEntryReason::Suspended,
            };
        progress.rehearsal = Some(rehearsal);
        Err(reason)
    }
}

pub fn await_pages(
    collection: CollectionId,
    pages: Vec<PageNumber>,
    progress: &mut BatchProgress,
) -> NoLogEntryReason {
    progress.wanted = pages.into_iter().map(|page| PageKey { collection, page }).collect();
    NoLogEntryReason::Suspended
}
