//! Keeps the primary's tables of transactions and leases in step with its log (rule 47).
//!
//! The replica's resident rows are the committed state. The primary decodes them once, when it
//! opens, and then applies each entry as it appends it. Its tables are therefore the newest state.

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{PageKey, ResidentKey, ResidentRow};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Revision, Value};

use super::leases::LeaseTable;
use super::pages::PageTables;
use super::task::Tasks;
use super::transactions::TransactionTable;
use crate::replica::state::ReplicaState;

/// About 10 ms of work.
const PRELOADED_PARTS_MAX: usize = 4;

/// The newest state of the resident rows, and of the pages that the window changes.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Tables {
    is_loaded: bool,
    /// The last row that `preload_parts` has decoded.
    preloaded: Option<ResidentKey>,
    pub has_format_row: bool,
    pub transactions: TransactionTable,
    pub leases: LeaseTable,
    pub pages: PageTables,
}

impl Tables {
    pub fn new(set: KeySet) -> Tables {
        Tables {
            is_loaded: false,
            preloaded: None,
            has_format_row: false,
            transactions: TransactionTable::default(),
            leases: LeaseTable::new(set),
            pages: PageTables::default(),
        }
    }

    /// Decodes a few parts of intents ahead of `load`, because taking the locks of a million keys
    /// at once would stall the worker. Returns true if more remain.
    pub fn preload_parts(&mut self, state: &ReplicaState, now: Time, tasks: &mut Tasks) -> bool {
        // Entries in the window could commit, and change the rows, before the next call.
        if self.is_loaded || state.log.window_ops() > 0 {
            return false;
        }
        let preloaded = self.preloaded;
        let mut parts =
            state.resident.rows().filter(|&(key, ..)| is_part(key) && Some(key) > preloaded);
        for (key, value, revision) in parts.by_ref().take(PRELOADED_PARTS_MAX) {
            self.set_resident_row(now, key, Some(value), revision, tasks);
            self.preloaded = Some(key);
        }
        parts.next().is_some()
    }

    /// Decodes the committed rows. Only this primary changes the log from then on, so that is
    /// needed once. Returns false if it was done before.
    pub fn load(&mut self, state: &ReplicaState, now: Time, tasks: &mut Tasks) -> bool {
        if std::mem::replace(&mut self.is_loaded, true) {
            return false;
        }
        for (key, value, revision) in state.resident.rows() {
            let is_preloaded = is_part(key) && Some(key) <= self.preloaded;
            let is_skipped =
                planted(Mutant::GarbageNotResumed) && matches!(key, ResidentKey::Garbage(_));
            if !is_preloaded && !is_skipped {
                self.set_resident_row(now, key, Some(value), revision, tasks);
            }
        }
        if planted(Mutant::SharedLockInMemory) {
            self.transactions.forget_shared_locks();
        }
        true
    }

    /// Applies a row of an uncommitted entry. Returns its key if it is a resident row.
    pub fn apply(
        &mut self,
        now: Time,
        row: &RowChange,
        revision: Revision,
        tasks: &mut Tasks,
    ) -> Option<ResidentKey> {
        if let Some(page) = PageKey::decode(&row.key) {
            self.pages.on_appended(revision.op, page, row.value.clone());
        }
        let key = ResidentKey::decode(&row.key)?;
        self.set_resident_row(now, key, row.value.as_ref(), revision, tasks);
        Some(key)
    }

    /// Puts or deletes a resident row in the tables of the newest state.
    fn set_resident_row(
        &mut self,
        now: Time,
        key: ResidentKey,
        value: Option<&Value>,
        revision: Revision,
        tasks: &mut Tasks,
    ) {
        let decoded = value.filter(|_| key != ResidentKey::Dependencies);
        match (key, decoded.and_then(|value| ResidentRow::decode(key, value))) {
            (_, Some(ResidentRow::Format(_))) => self.has_format_row = true,
            (_, Some(ResidentRow::AbortWatermark(watermark))) => {
                self.transactions.raise_watermark(watermark)
            }
            (_, Some(ResidentRow::Intent(intent) | ResidentRow::IntentPart(intent, _))) => {
                let bytes = value.map_or(0, Value::len);
                self.transactions.add_intent(key, intent, bytes, revision.op, now);
            }
            (_, Some(ResidentRow::Record { nonce, intents })) => {
                self.transactions.add_record(nonce, revision, intents)
            }
            (_, Some(ResidentRow::Lease { nonce, record })) => {
                self.leases.insert(nonce, record, revision.op)
            }
            (_, Some(ResidentRow::HasPages)) => self.pages.has_pages = true,
            (_, Some(ResidentRow::Garbage(garbage))) => {
                self.pages.add_garbage(revision.op, garbage)
            }
            (ResidentKey::Garbage(name), None) => self.pages.remove_garbage(name),
            (ResidentKey::Intent(_) | ResidentKey::IntentPart(..), None) => {
                self.transactions.remove_intent(key, |key| tasks.on_unlocked(key));
            }
            (ResidentKey::Record(nonce), None) => self.transactions.remove_record(nonce),
            (ResidentKey::Lease(nonce), None) => self.leases.remove(nonce),
            (_, Some(ResidentRow::Dependencies(_)))
            | (
                ResidentKey::Format
                | ResidentKey::AbortWatermark
                | ResidentKey::Dependencies
                | ResidentKey::HasPages,
                None,
            ) => {}
        }
    }
}

fn is_part(key: ResidentKey) -> bool {
    matches!(key, ResidentKey::IntentPart(..))
}
