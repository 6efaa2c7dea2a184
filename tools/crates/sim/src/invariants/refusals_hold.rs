//! A write that was reported to its client as failed with no effect is never applied, neither
//! before nor after that report. The same holds for a script whose reply was not logged.

use std::collections::{BTreeMap, BTreeSet};

use tandem_protocol::message::{Outcome, Reply};
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Revision};

use super::Invariant;
use crate::oracle::{Fact, GroundTruth, OperationEnd, WriteId, write_id};

#[derive(Clone, Debug, Default, Hash)]
pub struct RefusalsHold {
    refused: BTreeSet<WriteId>,
    /// Where each write was applied first.
    applied: BTreeMap<WriteId, (KeySet, Revision)>,
}

impl Invariant for RefusalsHold {
    const NAME: &'static str = "refusals-hold";

    fn check(&mut self, _: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Ended {
                write: Some(write),
                ending:
                    OperationEnd::NotDone
                    | OperationEnd::Done(Reply::Executed {
                        outcome: Outcome::Script { is_logged: false, .. },
                        ..
                    }),
                ..
            } => {
                self.refused.insert(write);
                match self.applied.get(&write) {
                    Some(slot) => Err(format!("{write:?} was called not done, and is {slot:?}")),
                    None => Ok(()),
                }
            }
            Fact::Applied { set, revision, entry, .. } => {
                let Some(write) = entry.origin.map(write_id) else { return Ok(()) };
                self.applied.entry(write).or_insert((set, revision));
                if self.refused.contains(&write) {
                    return Err(format!(
                        "{write:?} was called not done, and is applied at {revision:?} of {set}"
                    ));
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a refused write that takes effect is found, whichever comes first.
    //! Method: the refusal before the application, and after it.

    use super::super::tests::*;
    use super::*;
    use crate::oracle::OperationId;

    #[test]
    fn a_refused_write_that_is_done_is_found() {
        let entry = entry(1, 1, "a", "x");
        let write = entry.origin.map(write_id);
        let applied = applied(1, &entry);
        let ended = |ending| Fact::Ended { operation: OperationId(1), write, ending };
        assert_eq!(run::<RefusalsHold>(&[ended(OperationEnd::Unknown), applied]), Ok(()));
        assert!(run::<RefusalsHold>(&[ended(OperationEnd::NotDone), applied]).is_err());
        assert!(run::<RefusalsHold>(&[applied, ended(OperationEnd::NotDone)]).is_err());
    }
}
