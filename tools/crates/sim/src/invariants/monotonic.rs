//! Monotonic reads and read-your-writes: a client never sees an older state of a key set than it
//! has seen before.
//!
//! A read with bounded staleness may miss the writes of other clients, but never a state that its
//! own session has read or written. A session learns nothing from a primary-only acknowledgement.

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Reply};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LossEpoch, Op};

use super::Invariant;
use crate::Process;
use crate::oracle::{Fact, GroundTruth, OperationEnd, OperationId};

/// A state of a key set.
type StatePosition = (LossEpoch, Op);

#[derive(Clone, Debug, Default, Hash)]
pub struct Monotonic {
    /// The newest state that each client has seen.
    seen: BTreeMap<(Process, KeySet), StatePosition>,
    /// Operations in flight, with the position that their client had seen when they began.
    pending: BTreeMap<OperationId, (Process, KeySet, StatePosition)>,
}

impl Invariant for Monotonic {
    const NAME: &'static str = "monotonic";

    fn check(&mut self, _: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        match *fact {
            // A sidecar watches keys in a session of its own, but is one process here.
            Fact::Invoked { command: Command::Watch { prefix, .. }, .. } if prefix.is_empty() => {
                Ok(())
            }
            Fact::Invoked { by, operation, set, command, .. } => {
                let mut seen = self.seen.get(&(by, set)).copied().unwrap_or_default();
                // A watch that is behind gets the history one page at a time.
                if let Command::Watch { after: Some(after), .. } = command {
                    seen = seen.min((after.loss_epoch, after.op));
                }
                self.pending.insert(operation, (by, set, seen));
                Ok(())
            }
            Fact::Ended { operation, write, ending } => {
                let Some((by, set, before)) = self.pending.remove(&operation) else {
                    return Ok(());
                };
                let OperationEnd::Done(answer) = ending else { return Ok(()) };
                let Some(position) = answer.position() else { return Ok(()) };
                let state = (position.loss_epoch, position.op);
                // The reply to a retried write has the write's original position.
                let is_write = match answer {
                    Reply::Executed { .. } => write.is_some(),
                    _ => matches!(answer, Reply::Written { .. }),
                };
                if state < before && !is_write {
                    return Err(format!("{by:?} saw {before:?} of {set}, and now {state:?}"));
                }
                let seen = self.seen.entry((by, set)).or_default();
                *seen = state.max(*seen);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a client that sees an older state than before is a violation; another client may see
    //! it.
    //! Method: two consecutive reads, the second of an older state.

    use tandem_protocol::time::Span;

    use super::super::tests::*;
    use super::*;

    fn read(first: Process, second: Process) -> Result<(), String> {
        let (set, age_max, command) = (KeySet(0), Span::from_millis(9), &get("a"));
        let begin = |by, number| {
            let operation = OperationId(number);
            Fact::Invoked { by, operation, set, age_max, command }
        };
        let (newer, older) = (absent(1, 5), absent(1, 4));
        let end = |number, answer| {
            let ending = OperationEnd::Done(answer);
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
