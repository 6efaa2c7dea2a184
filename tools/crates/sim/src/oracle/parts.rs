//! The intents of staged transactions, which are applied in several entries (rule 61).
//!
//! An intent that lacks its part 0 is partly applied: `parts-ordered` checks that. The pages of its
//! key set fit their headers only together with the remaining parts.

use std::rc::Rc;

use tandem_protocol::message::TransactionNonce;
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{Intent, ResidentKey};
use tandem_protocol::types::{EntryChange, Epoch, Op, ReplicationLogEntry, Revision, RowsChange};

use super::commits::Commit;
use super::state::{Committed, State};

impl State {
    /// The parts of a transaction's intent, with their numbers.
    pub fn parts(
        &self,
        nonce: TransactionNonce,
    ) -> impl DoubleEndedIterator<Item = (u32, &Intent)> {
        let part = |number| ResidentKey::IntentPart(nonce, number);
        self.intents.range(part(0)..=part(u32::MAX)).filter_map(|(key, intent)| match key {
            ResidentKey::IntentPart(_, number) => Some((*number, intent)),
            _ => None,
        })
    }

    /// All changes that a transaction has prepared, in one intent or in parts.
    #[must_use]
    pub fn prepared_rows(&self, nonce: TransactionNonce) -> Vec<RowChange> {
        let intents = self.intents.values().filter(|intent| intent.id.nonce == nonce);
        intents.flat_map(|intent| intent.rows.iter().cloned()).collect()
    }

    /// The remaining parts of the intents that are partly applied.
    pub fn remaining_parts(&self) -> impl Iterator<Item = &Intent> {
        self.intents.iter().filter_map(|(key, intent)| {
            let ResidentKey::IntentPart(nonce, _) = *key else { return None };
            (!self.intents.contains_key(&ResidentKey::IntentPart(nonce, 0))).then_some(intent)
        })
    }

    fn with_remaining_parts(&self, revision: Revision) -> State {
        let mut state = self.clone();
        state.apply(revision, &entry_of(self.remaining_parts()));
        state
    }
}

impl Commit {
    /// This commit as it would be if an intent were applied in the entry of its first part. `None`
    /// if that makes no difference.
    #[must_use]
    pub fn as_if_applied_at_once(&self) -> Option<Commit> {
        let Commit { revision, ref before, ref after, .. } = *self;
        before.remaining_parts().chain(after.remaining_parts()).next()?;
        let entry = match self.entry.deleted_intents().next() {
            Some(ResidentKey::IntentPart(nonce, 0)) if after.parts(nonce).next().is_some() => {
                entry_of(before.parts(nonce).map(|(_, part)| part))
            }
            Some(ResidentKey::IntentPart(_, 1..)) => entry_of(std::iter::empty()),
            _ => self.entry.clone(),
        };
        let before = Rc::new(before.with_remaining_parts(revision));
        Some(Commit { entry, before, after: after.with_remaining_parts(revision), ..*self })
    }
}

/// An entry that makes the changes of `parts`.
fn entry_of<'a>(parts: impl Iterator<Item = &'a Intent>) -> Committed {
    let rows = parts.flat_map(|part| part.rows.iter().cloned()).collect();
    let change = EntryChange::Rows(Box::new(RowsChange { rows, outcome: None }));
    Committed::of(
        &ReplicationLogEntry { change, ..ReplicationLogEntry::no_op(Epoch(0), Op(0)) },
        None,
    )
}
