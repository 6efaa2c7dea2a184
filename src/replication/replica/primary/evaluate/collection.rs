//! The steps on collections (rule 53).

use std::borrow::Cow;
use std::collections::BTreeMap;

use tandem_protocol::collections::{
    self, CollectionId, CollectionLimits, CollectionSummary, EncodedOperation, Execution,
    ExecutionContext, PageNumber, PageSource, Stop, WorkSlice,
};
use tandem_protocol::message::{Refusal, StepResult};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::system::PageKey;
use tandem_protocol::types::Value;

use super::{Evaluator, NoLogEntryReason};
use crate::replica::primary::task::{BatchProgress, TaskRow};

/// The work of decoding and encoding a header, in the units of a `WorkSlice`.
const HEADER_WORK: u64 = 16;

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
            .or_else(|| self.evaluator.page_tables.uncommitted(&key))
            .or_else(|| self.loaded.get(&key).cloned())
    }
}

impl Evaluator<'_> {
    /// Starts or continues an operation.
    pub(super) fn collection(
        &self,
        operation: &EncodedOperation,
        row: &mut TaskRow,
        progress: &mut BatchProgress,
        slice: &mut WorkSlice,
    ) -> Result<StepResult, NoLogEntryReason> {
        let mut execution = match progress.execution.take() {
            Some(execution) => *execution,
            None => {
                slice.spend(HEADER_WORK);
                let operation = Cow::Owned(operation.decode().ok_or(Refusal::Malformed)?);
                match Execution::start(operation, row.state.as_ref().map(|it| (it.kind, &it.value)))
                {
                    Ok(execution) => execution,
                    Err(stop) => return self.stopped(stop, row, progress),
                }
            }
        };
        let (limits, sizes) = (self.ctx.limits, self.ctx.policy.sizes);
        let mut unused_id = progress.unused_id();
        if planted(Mutant::CollectionIdReused) {
            unused_id.op = 0;
        }
        let context = ExecutionContext {
            pages: &NewestPages { evaluator: self, row, loaded: &progress.loaded },
            unused_id,
            limits: CollectionLimits {
                page_entries_max: limits.collection_page_entries_max,
                element_bytes_max: sizes.value_bytes_max as usize,
                read_entries_max: limits.collection_read_entries_max - progress.read_entries,
                read_bytes_max: sizes.batch_bytes_max().into(),
                ..CollectionLimits::UNLIMITED
            },
        };
        let executed = match execution.resume(context, slice) {
            Ok(Some(executed)) => executed,
            Ok(None) => {
                progress.execution = Some(Box::new(execution));
                return Err(NoLogEntryReason::Suspended);
            }
            Err(stop) => {
                let can_continue = matches!(stop, Stop::MissingPages(..));
                progress.execution = can_continue.then(|| Box::new(execution));
                return self.stopped(stop, row, progress);
            }
        };
        progress.read_entries += executed.read_entries;
        if let Some(change) = executed.change {
            if operation.access() == collections::OperationAccess::Store
                || planted(Mutant::PopRefusedWhenFull)
            {
                self.check_space(None, Some(0))?;
            }
            let events = execution.operation().events().chain(change.further_event);
            row.change_collection(change);
            let deleted = row.state.is_none().then_some(collections::KeyEvent::Delete);
            row.note(events.chain(deleted));
        }
        let revision = row.state.as_ref().and_then(|it| it.revision);
        Ok(StepResult::Collection(executed.reply.encode(), revision))
    }

    fn stopped(
        &self,
        stop: Stop,
        row: &TaskRow,
        progress: &mut BatchProgress,
    ) -> Result<StepResult, NoLogEntryReason> {
        let bytes_max = self.ctx.policy.sizes.value_bytes_max;
        match stop {
            Stop::WrongKind(_) => {
                let state = row.state.as_ref().expect("only an existing key has a type");
                Ok(StepResult::WrongKind(self.metadata(state)))
            }
            // As for a string, because the other steps may depend on this one.
            Stop::ElementTooLarge => Err(Refusal::ValueTooLarge { bytes_max }.into()),
            Stop::Corrupt => Ok(StepResult::Corrupt),
            Stop::TooLarge => Err(self.too_large().into()),
            Stop::MissingPages(id, pages) => Err(await_pages(id, pages, progress)),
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
}

fn await_pages(
    collection: CollectionId,
    pages: Vec<PageNumber>,
    progress: &mut BatchProgress,
) -> NoLogEntryReason {
    progress.wanted = pages.into_iter().map(|page| PageKey { collection, page }).collect();
    NoLogEntryReason::Suspended
}
