//! A task's row as the key of the `StepEvaluator`, with the limits of a primary.

use tandem_protocol::collections::{
    CollectionChange, EncodedOperation, KeyEvent, Operation, OperationAccess,
};
use tandem_protocol::evaluate::{KeyView, WorkingKey};
use tandem_protocol::message::{Action, KeyMetadata, Refusal};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Expiration;
use tandem_protocol::types::{Change, Revision};

use super::Evaluator;
use crate::replica::primary::task::TaskRow;

pub struct WorkingRow<'a> {
    pub evaluator: &'a Evaluator<'a>,
    pub row: &'a mut TaskRow,
    /// An update that leaves the key with a TTL needs the TTL clock.
    pub checks_ttl: bool,
}

impl WorkingKey for WorkingRow<'_> {
    fn view(&self) -> Option<KeyView<'_>> {
        self.row.view()
    }

    fn metadata(&self, view: KeyView<'_>) -> KeyMetadata {
        let expiration = self.row.expiration();
        let Evaluator { tables, steps, .. } = self.evaluator;
        KeyMetadata {
            revision: view.revision,
            ttl_ms: tables.leases.remaining_ttl_ms(expiration, steps.now),
            lease: expiration.lease(),
            ..KeyMetadata::of(view.kind, view.value, view.length)
        }
    }

    fn has_stayed_absent(&self, since: Revision) -> bool {
        self.row.uncommitted.is_none()
            && !self.row.is_changed()
            && self.evaluator.state.is_undeleted_since(&self.row.key, since)
            || planted(Mutant::AbsentKeyUnchanged)
    }

    fn take_string(&mut self, capacity: usize) -> Vec<u8> {
        let stored = self.row.state.as_mut().map(|state| std::mem::take(&mut state.value));
        let mut value = stored.map_or(Vec::new(), Vec::from);
        value.reserve(capacity - value.len());
        value
    }

    fn write(&mut self, action: &Action, change: &Change) {
        let expiration = match change.expiry() {
            // This also keeps a lease, which a `Change` cannot express.
            _ if action.keeps_expiration() => self.row.expiration(),
            deadline => deadline.map_or(Expiration::Never, Expiration::At),
        };
        match change.value() {
            Some(_) if matches!(action, Action::Expire(..)) => self.row.set_expiration(expiration),
            Some(value) => self.row.put(value.clone(), expiration),
            None => self.row.delete(),
        }
    }

    fn finish_update(&mut self, action: &Action, old_length: Option<usize>) -> Result<(), Refusal> {
        let has_ttl = self.row.expiration().deadline().is_some();
        if self.checks_ttl && has_ttl && self.evaluator.ctx.clock.is_none() {
            return Err(Refusal::Busy);
        }
        // An existing counter grows by a few digits at most, so a full server still accepts that.
        if matches!(action, Action::Increment(_)) && old_length.is_some() {
            self.evaluator.shortage.check_overwrite(self.evaluator.ctx)?;
        } else {
            self.evaluator.check_space(&self.row.key, old_length, self.row.length())?;
        }
        self.row.note(action.events().iter().copied());
        Ok(())
    }

    fn change_collection(
        &mut self,
        operation: &EncodedOperation,
        _: &Operation,
        change: CollectionChange,
        events: impl Iterator<Item = KeyEvent>,
    ) -> Result<(), Refusal> {
        if operation.access() == OperationAccess::Store || planted(Mutant::PopRefusedWhenFull) {
            self.evaluator.check_space(&self.row.key, None, Some(0))?;
        }
        self.row.change_collection(change);
        self.row.note(events);
        Ok(())
    }

    fn describe(&mut self, events: &[KeyEvent]) {
        self.row.describe(events);
    }
}
