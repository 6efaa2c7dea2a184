//! Replicas at the same position have the same data, as compared by digest.
//!
//! A digest counts only once the commit point covers everything that a copy run has read. Until
//! then, some ranges of the replica are ahead of its position.

use std::collections::BTreeMap;

use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LossEpoch, Op};

use super::Invariant;
use crate::Process;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default, Hash)]
pub struct StatesAgree {
    /// The first digest at each position, and the process that it came from.
    digests: BTreeMap<(KeySet, LossEpoch, Op), (u64, Process)>,
}

impl Invariant for StatesAgree {
    const NAME: &'static str = "states-agree";

    fn check(&mut self, _: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        let Fact::Digested { process, set, at, digest } = *fact else { return Ok(()) };
        let slot = (set, at.loss_epoch, at.op);
        let (known, first) = *self.digests.entry(slot).or_insert((digest, process));
        if known == digest {
            return Ok(());
        }
        Err(format!("{first:?} and {process:?} hold different states of {set} at {at:?}"))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: two states at one position are found, two positions may differ.
    //! Method: digests by hand.

    use super::super::tests::{revision, run};
    use super::*;

    fn digested(process: u32, op: u64, digest: u64) -> Fact<'static> {
        let (process, at) = (Process(process), revision(op));
        Fact::Digested { process, set: KeySet(0), at, digest }
    }

    #[test]
    fn different_states_at_one_position_are_found() {
        assert_eq!(run::<StatesAgree>(&[digested(1, 5, 7), digested(2, 5, 7)]), Ok(()));
        assert_eq!(run::<StatesAgree>(&[digested(1, 5, 7), digested(2, 6, 8)]), Ok(()));
        assert!(run::<StatesAgree>(&[digested(1, 5, 7), digested(2, 5, 8)]).is_err());
    }
}
