//! Divides the changes of a `Stage` into the parts of an intent (rule 61).
//!
//! ```text
//!   all pages --> each key with its index rows --> garbage rows --> messages
//! ```
//!
//! Parts are applied in this order, and each releases the locks of its own keys. So a key becomes
//! readable only after its pages, and a garbage row is used only after the pages that it lists.

use std::collections::VecDeque;
use std::rc::Rc;

use tandem_protocol::message::{Batch, Step};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{Intent, is_notification, message_part};
use tandem_protocol::types::Key;

use super::rows::{TaskRow, TaskRows};
use crate::replica::ReplicaContext;
use crate::replica::primary::transactions::Upload;
use crate::replica::state::CLAIMING_INTENT_BYTES_MIN;

/// What a `Stage` keeps in addition to the progress of any batch.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct StagedProgress {
    pub upload: Rc<Upload>,
    /// The messages of the completed steps.
    pub messages: VecDeque<RowChange>,
    /// How much of the first message is in earlier parts.
    message_offset: usize,
    /// The number of the next part.
    pub next_part: u32,
    /// Whether all steps have run.
    pub is_evaluated: bool,
    /// The size of the changes that are in no part yet. `None` if they are small and add no data,
    /// so that they are never refused for lack of space (rule 79).
    pub unlogged_bytes: Option<usize>,
    /// Whether the changes may be larger than what they replace.
    pub adds_data: bool,
    /// The index in `SECTIONS`, and of the row, at which the next part starts.
    section: usize,
    row: usize,
    /// What did not fit in the previous part.
    carried: Option<PartItem>,
}

#[derive(Clone, Copy)]
enum PartSection {
    Pages,
    Keys,
    Garbage,
}

const SECTIONS: [PartSection; 3] = [PartSection::Pages, PartSection::Keys, PartSection::Garbage];

/// What must not be divided among parts.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
enum PartItem {
    Rows(Vec<RowChange>),
    SharedLock(Key),
}

impl StagedProgress {
    pub fn new(upload: Rc<Upload>, first_part: u32) -> StagedProgress {
        StagedProgress {
            upload,
            messages: VecDeque::new(),
            message_offset: 0,
            next_part: first_part,
            is_evaluated: false,
            unlogged_bytes: None,
            adds_data: false,
            section: 0,
            row: 0,
            carried: None,
        }
    }

    /// Sets `unlogged_bytes`, once all steps have run.
    pub fn measure(&mut self, batch: &Batch, rows: &TaskRows) {
        let stores = self.upload.steps().iter().chain(&batch.steps).any(Step::stores);
        // A message is stored too, while it is in a part.
        let messages: usize = self.messages.iter().map(RowChange::bytes).sum();
        self.adds_data = stores || messages >= CLAIMING_INTENT_BYTES_MIN;
        // An unchanged key is stored as a shared lock.
        let size = |row: &TaskRow| row.changed_bytes().max(row.key.len());
        let bytes = rows.as_slice().iter().map(size).sum::<usize>() + messages;
        self.unlogged_bytes =
            (self.adds_data || bytes >= CLAIMING_INTENT_BYTES_MIN).then_some(bytes);
    }

    /// Whether `fill` has left changes for another part.
    pub fn has_more_parts(&self) -> bool {
        self.carried.is_some()
    }

    /// Moves the next changes from `rows` to an empty part.
    pub fn fill(&mut self, part: &mut Intent, rows: &mut TaskRows, ctx: &ReplicaContext<'_>) {
        let limits = ctx.limits;
        let mut bytes = 0;
        while let Some(item) = self.carried.take().or_else(|| self.next_item(rows, ctx)) {
            let count = part.rows.len() + part.shared.len();
            let item_bytes = match &item {
                PartItem::Rows(changes) => changes.iter().map(RowChange::bytes).sum(),
                PartItem::SharedLock(key) => key.len(),
            };
            bytes += item_bytes;
            if count >= limits.intent_part_rows_max
                || count > 0 && bytes > limits.intent_part_bytes_max
            {
                self.carried = Some(item);
                return;
            }
            self.unlogged_bytes = self.unlogged_bytes.map(|it| it.saturating_sub(item_bytes));
            match item {
                PartItem::Rows(changes) => part.rows.extend(changes),
                PartItem::SharedLock(key) => part.shared.push(key),
            }
        }
    }

    fn next_item(&mut self, rows: &mut TaskRows, ctx: &ReplicaContext<'_>) -> Option<PartItem> {
        let one = |change| PartItem::Rows(vec![change]);
        let mut sections = SECTIONS;
        if planted(Mutant::KeyResolvedBeforePages) {
            sections.swap(0, 1);
        }
        while let Some(section) = sections.get(self.section) {
            if self.row == rows.as_slice().len() {
                (self.section, self.row) = (self.section + 1, 0);
                continue;
            }
            let row = rows.at(self.row);
            let item = match section {
                PartSection::Pages => row.page_changes().and_then(|it| it.pop_page()).map(one),
                PartSection::Garbage => row.page_changes().and_then(|it| it.pop_garbage()).map(one),
                PartSection::Keys if is_notification(&row.key) => None,
                PartSection::Keys if row.is_changed() => {
                    Some(PartItem::Rows(row.key_changes().collect()))
                }
                PartSection::Keys => Some(PartItem::SharedLock(row.key.clone())),
            };
            self.row += usize::from(item.is_none() || matches!(section, PartSection::Keys));
            if item.is_some() {
                return item;
            }
        }
        let bytes_max = ctx.policy.sizes.value_bytes_max as usize;
        let (part, next) = message_part(self.messages.front()?, self.message_offset, bytes_max);
        self.message_offset = next.unwrap_or(0);
        if next.is_none() {
            self.messages.pop_front();
        }
        Some(one(part))
    }
}
