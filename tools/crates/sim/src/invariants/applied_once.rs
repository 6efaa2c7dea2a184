//! Exactly-once writes: a write takes effect at one position only, however often it is retried.
//!
//! A write that was lost with its key set may take effect again in a later loss epoch.

use tandem_protocol::time::Time;
use tandem_protocol::types::Revision;

use super::Invariant;
use crate::oracle::{Fact, GroundTruth, write_id};

#[derive(Clone, Debug, Default, Hash)]
pub struct AppliedOnce;

impl Invariant for AppliedOnce {
    const NAME: &'static str = "applied-once";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Fact::Applied { set, revision, entry, .. } = *fact else { return Ok(()) };
        let Some(write) = entry.origin.map(write_id) else { return Ok(()) };
        let Some(&(loss_epoch, op)) = truth.writes.get(&(set, write)) else { return Ok(()) };
        let first = Revision { loss_epoch, op };
        // A recovered learner commits entries that its data already reflects, at their old ops.
        if first.op != revision.op && truth.survives(set, first, revision.loss_epoch) {
            return Err(format!("{write:?} of {set} was applied at {first:?} and at {revision:?}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: one write at two positions is a violation; one position on two replicas is not.
    //! Method: apply one write twice, at equal and at different ops.

    use std::rc::Rc;

    use super::super::tests::*;
    use super::*;

    fn twice(op: u64) -> Result<(), String> {
        let first = entry(1, 1, "a", "x");
        let mut again = entry(2, op, "a", "x");
        Rc::make_mut(&mut again).origin = first.origin;
        run::<AppliedOnce>(&[applied(1, &first), applied(2, &again)])
    }

    #[test]
    fn a_second_position_is_found() {
        assert_eq!(twice(1), Ok(()));
        assert!(twice(2).is_err());
    }
}
