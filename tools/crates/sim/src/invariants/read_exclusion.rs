//! No read is answered in an epoch after anything was answered in a later one.
//!
//! A late acknowledgement of a write by a replaced primary is legal: the write is in its
//! successor too. A late read is not.

use std::collections::BTreeMap;

use tandem_protocol::message::{Command, Outcome, Reply};
use tandem_protocol::time::Time;
use tandem_protocol::types::{Epoch, KeySet, LossEpoch};

use super::Invariant;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default, Hash)]
pub struct ReadExclusion {
    answered: BTreeMap<KeySet, (LossEpoch, Epoch)>,
}

impl Invariant for ReadExclusion {
    const NAME: &'static str = "read-exclusion";

    fn check(&mut self, _: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        let Fact::Answered { process, set, request, answer } = *fact else { return Ok(()) };
        // A follower read returns a state that was current after the request arrived.
        // `linearizable` checks that.
        if request.consistency.is_follower() {
            return Ok(());
        }
        // A watch needs no lease: it returns committed history, which `watches` checks.
        if let Command::Watch { .. } | Command::WatchRows { .. } = request.command {
            return Ok(());
        }
        let Some(position) = answer.position() else { return Ok(()) };
        let epoch = (position.loss_epoch, position.epoch);
        let latest = self.answered.entry(set).or_default();
        let is_read = match answer {
            Reply::Found { .. }
            | Reply::Absent { .. }
            | Reply::Mismatch { .. }
            | Reply::Rejected { .. }
            | Reply::FoundWithTtl { .. }
            | Reply::Stat { .. }
            | Reply::Unchanged { .. }
            | Reply::Records { .. }
            | Reply::Events { .. }
            | Reply::Page { .. }
            | Reply::Rows { .. }
            | Reply::Skipped { .. }
            | Reply::Count { .. }
            | Reply::Changes { .. } => true,
            Reply::Executed { outcome: Outcome::Script { result, is_logged }, .. } => {
                result.depends_on_keys() && !is_logged
            }
            // The outcomes of recovery are final, so a deposed primary may report them.
            Reply::Executed { outcome, .. } => {
                !request.command.is_write()
                    && matches!(
                        outcome,
                        Outcome::Results(_) | Outcome::ConditionFailed { .. } | Outcome::Lease(_)
                    )
            }
            Reply::Written { .. }
            | Reply::Refused(_)
            | Reply::Forgotten { .. }
            | Reply::Moved { .. } => false,
        };
        if is_read && epoch < *latest {
            let later = latest.1;
            return Err(format!(
                "{process:?} answered a read of {set} at {position}, after an answer in {later}"
            ));
        }
        *latest = epoch.max(*latest);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a stale read is found, a late acknowledgement is not blamed.
    //! Method: a reply in epoch 2, then a read or an acknowledgement in epoch 1.

    use super::super::tests::*;
    use super::*;

    fn then(late: &Reply) -> Result<(), String> {
        let request = request(get("a"), None);
        let fresh = absent(2, 3);
        run::<ReadExclusion>(&[answered(1, &request, &fresh), answered(1, &request, late)])
    }

    #[test]
    fn a_stale_read_is_found() {
        assert!(then(&absent(1, 3)).is_err());
        assert_eq!(then(&stored(1, 3)), Ok(()));
        assert_eq!(then(&absent(2, 3)), Ok(()));
    }
}
