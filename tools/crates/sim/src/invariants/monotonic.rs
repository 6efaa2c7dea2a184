//! A client never sees an older state of a key set than it has seen before.
//!
//! Reads that allow an age may miss what others have written, but never what their own session has
//! seen or written. A session learns nothing from a primary-only acknowledgement.

use std::collections::BTreeMap;

use tandem_protocol::message::Reply;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LossEpoch, Op};

use super::Invariant;
use crate::Process;
use crate::truth::{Ending, Fact, OperationId, Truth};

/// A state of a key set.
type Place = (LossEpoch, Op);

/// See the head of this file.
#[derive(Clone, Debug, Default, Hash)]
pub struct Monotonic {
    /// The newest state that each client has seen.
    seen: BTreeMap<(Process, KeySet), Place>,
    /// Operations in flight, with what their client had seen when they began.
    begun: BTreeMap<OperationId, (Process, KeySet, Place)>,
}

impl Invariant for Monotonic {
    const NAME: &'static str = "monotonic";

    fn judge(&mut self, _: Time, fact: &Fact<'_>, _: &Truth) -> Result<(), String> {
        match *fact {
            Fact::Invoked { by, operation, set, .. } => {
                let seen = self.seen.get(&(by, set)).copied().unwrap_or_default();
                self.begun.insert(operation, (by, set, seen));
                Ok(())
            }
            Fact::Ended { operation, ending, .. } => {
                let Some((by, set, before)) = self.begun.remove(&operation) else { return Ok(()) };
                let Ending::Done(answer) = ending else { return Ok(()) };
                let Some(position) = answer.position() else { return Ok(()) };
                let place = (position.loss_epoch, position.op);
                // A repeated write is answered with its old place.
                let is_write = matches!(answer, Reply::Written { .. });
                if place < before && !is_write {
                    return Err(format!("{by:?} saw {before:?} of {set}, and now {place:?}"));
                }
                let seen = self.seen.entry((by, set)).or_default();
                *seen = place.max(*seen);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a client that sees an older state than before is found, another client is not blamed.
    //! Method: two reads one after the other, the second of an older state.

    use tandem_protocol::time::Span;

    use super::super::tests::*;
    use super::*;

    fn read(first: Process, second: Process) -> Result<(), String> {
        let (set, age_max, what) = (KeySet(0), Span::from_millis(9), &get("a"));
        let begin = |by, number| {
            let operation = OperationId(number);
            Fact::Invoked { by, operation, set, age_max, what }
        };
        let (newer, older) = (absent(1, 5), absent(1, 4));
        let end = |number, answer| {
            let ending = Ending::Done(answer);
            Fact::Ended { operation: OperationId(number), write: None, ending }
        };
        run::<Monotonic>(&[begin(first, 1), end(1, &newer), begin(second, 2), end(2, &older)])
    }

    #[test]
    fn a_step_back_is_found() {
        assert!(read(Process(1), Process(1)).is_err());
        assert_eq!(read(Process(1), Process(2)), Ok(()));
    }
}
