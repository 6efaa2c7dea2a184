//! Keeps the primary's tables of transactions and leases in step with its log (rule 47).
//!
//! The replica's resident rows are the committed state. The primary decodes them once, when it
//! opens, and then applies each entry as it appends it. Its tables are therefore the newest state.

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::system::{PageKey, ResidentKey, ResidentRow};
use tandem_protocol::types::{EntryChange, ReplicationLogEntry, Revision, Value};

use super::Primary;
use crate::replica::ReplicaContext;
use crate::replica::state::ReplicaState;

impl Primary {
    /// Builds the tables, and resumes the work that the previous primary left unfinished. Only this
    /// primary changes the log from now on, so that is needed once.
    pub(super) fn load_tables(&mut self, state: &ReplicaState, ctx: &mut ReplicaContext<'_>) {
        if std::mem::replace(&mut self.has_tables, true) {
            return;
        }
        for (key, value, revision) in state.resident.rows() {
            if !(planted(Mutant::GarbageNotResumed) && matches!(key, ResidentKey::Garbage(_))) {
                self.set_resident_row(ctx, key, Some(value), revision);
            }
        }
        if planted(Mutant::SharedLockInMemory) {
            self.transactions.forget_shared_locks();
        }
        for entry in state.log.window() {
            self.update_tables(state, ctx, entry);
        }
        self.resume_leases();
        if self.has_format_row {
            self.expiry.rewind();
        }
    }

    /// Applies an entry of the window to the tables of the newest state.
    pub(super) fn update_tables(
        &mut self,
        state: &ReplicaState,
        ctx: &mut ReplicaContext<'_>,
        entry: &ReplicationLogEntry,
    ) {
        if let EntryChange::Rows(change) = &entry.change {
            for row in &change.rows {
                if let Some(page) = PageKey::decode(&row.key) {
                    self.pages.on_appended(entry.op, page, row.value.clone());
                }
                let Some(key) = ResidentKey::decode(&row.key) else { continue };
                self.set_resident_row(ctx, key, row.value.as_ref(), state.revision_at(entry.op));
                if let ResidentKey::Lease(nonce) = key {
                    self.on_lease_changed(state, ctx, nonce);
                }
            }
        }
        self.settle_name_keys(entry);
    }

    /// Puts or deletes a resident row in the tables of the newest state.
    fn set_resident_row(
        &mut self,
        ctx: &ReplicaContext<'_>,
        key: ResidentKey,
        value: Option<&Value>,
        revision: Revision,
    ) {
        let decoded = value.filter(|_| key != ResidentKey::Dependencies);
        match (key, decoded.and_then(|value| ResidentRow::decode(key, value))) {
            (_, Some(ResidentRow::Format(_))) => self.has_format_row = true,
            (_, Some(ResidentRow::AbortWatermark(watermark))) => {
                self.transactions.raise_watermark(watermark)
            }
            (_, Some(ResidentRow::Intent(intent))) => {
                self.transactions.add_intent(intent, value.map_or(0, Value::len), ctx.now);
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
            (ResidentKey::Intent(nonce), None) => {
                self.transactions.remove_intent(nonce, |key| self.requests.tasks.on_unlocked(key));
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
