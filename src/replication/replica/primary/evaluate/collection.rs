//! The steps on collections (rule 53).

use tandem_protocol::collections::{
    self, CollectionId, CollectionLimits, CollectionSummary, EncodedOperation, ExecutionContext,
    PageNumber, PageSource, Stop,
};
use tandem_protocol::message::{Refusal, StepResult};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::system::PageKey;
use tandem_protocol::types::Value;

use super::{Evaluator, NoLogEntryReason};
use crate::replica::primary::task::{BatchProgress, TaskRow};

/// The newest state of the pages of one key, as far as it is known.
struct NewestPages<'a> {
    evaluator: &'a Evaluator<'a>,
    row: &'a TaskRow,
}

impl PageSource for NewestPages<'_> {
    fn page(&self, collection: CollectionId, page: PageNumber) -> Option<Value> {
        let (key, Evaluator { page_tables, loaded_pages, .. }) =
            (PageKey { collection, page }, self.evaluator);
        self.row
            .changed_page(&key)
            .or_else(|| page_tables.uncommitted(&key))
            .or_else(|| loaded_pages.get(&key).cloned())
    }
}

impl Evaluator<'_> {
    pub(super) fn collection(
        &self,
        operation: &EncodedOperation,
        row: &mut TaskRow,
        progress: &mut BatchProgress,
    ) -> Result<StepResult, NoLogEntryReason> {
        let operation = operation.decode().ok_or(Refusal::Malformed)?;
        let (limits, sizes) = (self.ctx.limits, self.ctx.policy.sizes);
        let context = ExecutionContext {
            pages: &NewestPages { evaluator: self, row },
            unused_id: CollectionId {
                loss_epoch: self.revision.loss_epoch.0.into(),
                op: if planted(Mutant::CollectionIdReused) { 0 } else { self.revision.op.0 },
                sequence: progress.next_step as u32,
            },
            limits: CollectionLimits {
                page_entries_max: limits.collection_page_entries_max,
                element_bytes_max: sizes.value_bytes_max as usize,
                read_entries_max: limits.collection_read_entries_max - progress.read_entries,
                read_bytes_max: sizes.batch_bytes_max().into(),
                ..CollectionLimits::UNLIMITED
            },
        };
        let stored = row.state.as_ref().map(|it| (it.kind, &it.value));
        let executed = match collections::execute(&operation, stored, context) {
            Ok(executed) => executed,
            Err(Stop::WrongKind(_)) => {
                let state = row.state.as_ref().expect("only an existing key has a type");
                return Ok(StepResult::WrongKind(self.metadata(state)));
            }
            // As for a string, because the other steps may depend on this one.
            Err(Stop::ElementTooLarge) => {
                return Err(Refusal::ValueTooLarge { bytes_max: sizes.value_bytes_max }.into());
            }
            Err(Stop::Corrupt) => return Ok(StepResult::Corrupt),
            Err(Stop::TooLarge) => return Err(self.too_large().into()),
            Err(Stop::MissingPages(id, pages)) => return Err(missing(id, pages, *progress)),
        };
        progress.read_entries += executed.read_entries;
        if let Some(change) = executed.change {
            if operation.access() == collections::OperationAccess::Store
                || planted(Mutant::PopRefusedWhenFull)
            {
                self.check_space(None, Some(0))?;
            }
            let events = operation.events().chain(change.further_event);
            row.change_collection(change);
            let deleted = row.state.is_none().then_some(collections::KeyEvent::Delete);
            row.note(events.chain(deleted));
        }
        let revision = row.state.as_ref().and_then(|it| it.revision);
        Ok(StepResult::Collection(executed.reply.encode(), revision))
    }

    /// Reads pages of the key's own collection, so the permission for the key covers them.
    pub(super) fn pages(
        &self,
        numbers: &[PageNumber],
        row: &TaskRow,
        progress: BatchProgress,
    ) -> Result<StepResult, NoLogEntryReason> {
        let header = row.state.as_ref().filter(|it| it.kind.is_collection());
        let Some(id) = header.and_then(|it| CollectionSummary::of(&it.value)?.id) else {
            return Ok(StepResult::Absent);
        };
        let source = NewestPages { evaluator: self, row };
        let Some(pages) = numbers.iter().map(|&it| source.page(id, it)).collect() else {
            let pages = numbers.iter().copied().filter(|&it| source.page(id, it).is_none());
            return Err(missing(id, pages.collect(), progress));
        };
        let result = StepResult::Pages(pages);
        let fits = result.bytes() <= self.ctx.policy.sizes.batch_bytes_max() as usize;
        if fits { Ok(result) } else { Err(self.too_large().into()) }
    }
}

fn missing(
    collection: CollectionId,
    pages: Vec<PageNumber>,
    at: BatchProgress,
) -> NoLogEntryReason {
    let pages = pages.into_iter().map(|page| PageKey { collection, page }).collect();
    NoLogEntryReason::MissingPages { pages, at }
}
