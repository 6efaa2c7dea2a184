//! Tells a watch where a large transaction continues in a later entry (rules 24 and 61).
//!
//! ```text
//!   ops:        7: pages   8: keys a, b   9: another write   10: key c   11: messages
//!   continued:             8              9
//! ```
//!
//! The answer follows from the history and from the remaining parts, so every primary gives the
//! same one. Invariant: a watch gets a further change after each continued op.

use std::collections::BTreeSet;
use std::ops::Range;

use tandem_protocol::message::TransactionNonce;
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::Op;

use super::WatchPage;
use crate::replica::state::ReplicaState;
use crate::replica::state::watch_history::WatchHistory;

impl ReplicaState {
    /// The ops of a page's events after which a large transaction continues with this prefix.
    pub fn continued_ops(&self, page: &WatchPage, prefix: &[u8]) -> Vec<Op> {
        let Some(first) = page.events.first().filter(|_| !planted(Mutant::WatchSplitsTransaction))
        else {
            return Vec::new();
        };
        let unfinished = self.unfinished(first.revision.op, page.through, prefix);
        let ops = page.events.iter().map(|event| event.revision.op);
        let mut ops = Vec::from_iter(ops.filter(|op| unfinished.iter().any(|it| it.contains(op))));
        ops.dedup();
        ops
    }

    /// Whether a watch that started at the commit point could get only the end of a transaction.
    pub fn is_within_transaction(&self, prefix: &[u8]) -> bool {
        let committed = self.log.committed();
        self.unfinished(committed, committed, prefix).iter().any(|it| it.contains(&committed))
            && !planted(Mutant::WatchStartsInTransaction)
    }

    /// The ops at which a large transaction has changed a key, and has yet to change one with this
    /// prefix. The ranges are exact from `from` to `through`.
    fn unfinished(&self, from: Op, through: Op, prefix: &[u8]) -> Vec<Range<Op>> {
        let Some(history) = self.watch.as_ref().map(|watch| &watch.history) else {
            return Vec::new();
        };
        let later = history.parts().iter().rev().take_while(|part| part.op > from);
        let nonces = later.map(|part| part.nonce).chain(self.resident.partly_applied());
        let range = |nonce| {
            let start = first_change(history, nonce)?;
            let parts = history.parts().iter().filter(|part| part.nonce == nonce && part.op > from);
            let ops = parts.map(|part| part.op);
            let matches = |op: &Op| history.changes_key(*op, prefix);
            let end = (ops.clone().filter(|op| *op > through).find(matches))
                .or_else(|| self.resident.will_change(nonce, prefix).then_some(Op(u64::MAX)))
                .or_else(|| ops.filter(|op| *op <= through).rfind(matches))?;
            Some(start..end)
        };
        BTreeSet::from_iter(nonces).into_iter().filter_map(range).collect()
    }
}

/// The op at which a transaction has first changed a key. If the history does not reach back to the
/// first part, that may have been at any time.
fn first_change(history: &WatchHistory, nonce: TransactionNonce) -> Option<Op> {
    let mut parts = history.parts().iter().filter(|part| part.nonce == nonce).peekable();
    match parts.peek() {
        Some(part) if part.number == 0 => parts.find(|part| part.has_keys).map(|part| part.op),
        Some(_) | None => Some(Op(0)),
    }
}
