//! The replies that a session has and has not received, so that servers can drop their records.
//!
//! Every write carries the lowest unanswered number of its key set as `answered_below`, which
//! confirms all earlier replies (rule 14). Large outcomes are also released explicitly, because the
//! session may not write again soon, or an earlier write may be slow (rule 49). Key sets are
//! tracked separately, so that an unavailable key set holds back no confirmations in the others.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::RELEASED_OUTCOMES_MAX;
use tandem_protocol::types::{KeySet, RequestNumber};

/// Idle sessions hold less than this each, so 2,048 of them fit in a key set's table of outcomes.
const UNCONFIRMED_BYTES_MAX: usize = 32 << 10;

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub(super) struct Receipts {
    /// The writes that were sent and may still get a reply. A completed write stays while it has an
    /// unanswered attempt on a live link.
    unanswered: BTreeSet<(KeySet, RequestNumber)>,
    /// The received outcomes that no request has confirmed yet, and their sizes.
    unconfirmed: BTreeMap<KeySet, Vec<(RequestNumber, usize)>>,
    pub(super) unconfirmed_bytes_max: usize,
}

impl Default for Receipts {
    fn default() -> Receipts {
        let (unanswered, unconfirmed) = Default::default();
        Receipts { unanswered, unconfirmed, unconfirmed_bytes_max: UNCONFIRMED_BYTES_MAX }
    }
}

impl Receipts {
    pub(super) fn on_first_attempt(&mut self, set: KeySet, number: RequestNumber) {
        self.unanswered.insert((set, number));
    }

    /// No further reply to this write can arrive.
    pub(super) fn on_finished(&mut self, set: KeySet, number: RequestNumber) {
        self.unanswered.remove(&(set, number));
    }

    /// Returns `answered_below` for an attempt of an unanswered write to `set`.
    pub(super) fn confirm(&mut self, set: KeySet) -> RequestNumber {
        let first = self.unanswered.range((set, RequestNumber(0))..).next();
        let &(_, lowest) = first.expect("a sent write is itself unanswered");
        if let Some(unconfirmed) = self.unconfirmed.get_mut(&set) {
            unconfirmed.retain(|&(number, _)| number >= lowest);
        }
        lowest
    }

    /// Notes an outcome of `bytes`. Returns the writes whose outcomes must be released now.
    pub(super) fn on_outcome(
        &mut self,
        set: KeySet,
        number: RequestNumber,
        bytes: usize,
    ) -> Option<Vec<RequestNumber>> {
        let unconfirmed = self.unconfirmed.entry(set).or_default();
        unconfirmed.push((number, bytes));
        let total: usize = unconfirmed.iter().map(|&(_, bytes)| bytes).sum();
        (total >= self.unconfirmed_bytes_max || unconfirmed.len() == RELEASED_OUTCOMES_MAX)
            .then(|| unconfirmed.drain(..).map(|(number, _)| number).collect())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a slow write holds back only confirmations of its own key set, and no large outcome.
    //! Method: the first write to key set 0 stays unanswered while later writes complete.

    use super::*;

    #[test]
    fn a_slow_write_delays_no_release() {
        let mut receipts = Receipts::default();
        receipts.on_first_attempt(KeySet(0), RequestNumber(1));
        let mut write = |set, number| {
            let (set, number) = (KeySet(set), RequestNumber(number));
            receipts.on_first_attempt(set, number);
            let answered_below = receipts.confirm(set);
            receipts.on_finished(set, number);
            (answered_below.0, receipts.on_outcome(set, number, UNCONFIRMED_BYTES_MAX / 2))
        };
        assert_eq!([write(1, 2), write(1, 3)], [(2, None), (3, None)]);
        let released = vec![RequestNumber(4), RequestNumber(5)];
        assert_eq!([write(0, 4), write(0, 5)], [(1, None), (1, Some(released))]);
    }
}
