//! Durability: an acknowledged write keeps its position in every later committed state. No other
//! write gets that position, and no primary of the latest epoch opens without the write.
//!
//! This covers every strict acknowledgement, even next to lost primary-only writes, and every
//! acknowledgement of a transaction. It also covers the outcomes that rule 49 requires to be
//! logged.

use std::collections::BTreeMap;

use tandem_protocol::message::Reply;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LossEpoch, Op};

use super::Invariant;
use crate::oracle::{Fact, GroundTruth, WriteId, logged_at, write_id};

#[derive(Clone, Debug, Default, Hash)]
pub struct AcknowledgedKept {
    acknowledged: BTreeMap<KeySet, BTreeMap<(LossEpoch, Op), WriteId>>,
}

impl Invariant for AcknowledgedKept {
    const NAME: &'static str = "acknowledged-kept";

    fn check(&mut self, _: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Answered { set, request, answer, .. } => {
                let Some(position) = logged_at(request, answer) else { return Ok(()) };
                let Some(write) = request.origin.map(write_id) else { return Ok(()) };
                let slot = (position.loss_epoch, position.op);
                let committed = truth.committed_at(set, position.revision());
                if committed.is_none_or(|committed| committed.write != Some(write)) {
                    return Err(format!(
                        "{write:?} acknowledged at {position} of {set}, where \
                        {:?} was committed",
                        committed.map(|it| it.write)
                    ));
                }
                if let Reply::Executed { outcome, .. } = answer
                    && let Some(logged) = committed.map(|it| it.outcome.as_ref())
                    && logged != Some(outcome)
                {
                    return Err(format!("{write:?} got {outcome:?}, but its entry has {logged:?}"));
                }
                let known = self.acknowledged.entry(set).or_default().insert(slot, write);
                if known.is_some_and(|known| known != write) {
                    return Err(format!("{set} acknowledged two writes at {position}"));
                }
                Ok(())
            }
            Fact::Applied { process, set, revision, entry, .. } => {
                let slot = (revision.loss_epoch, revision.op);
                let known = self.acknowledged.get(&set).and_then(|set| set.get(&slot));
                match known {
                    Some(&known) if entry.origin.map(write_id) != Some(known) => Err(format!(
                        "{process:?} applied {:?} at {revision:?} of {set}, where {known:?} was \
                         acknowledged",
                        entry.origin
                    )),
                    Some(_) | None => Ok(()),
                }
            }
            Fact::Opened { process, set, epoch } => self.opened(process, set, epoch, truth),
            _ => Ok(()),
        }
    }
}

impl AcknowledgedKept {
    fn opened(
        &self,
        process: crate::Process,
        set: KeySet,
        epoch: tandem_protocol::types::Epoch,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        // A primary that resumes in a stale epoch may open, because it has no lease for reads.
        let current = truth.configurations.get(&set).filter(|it| it.epoch == epoch);
        let loss_epoch = current.map(|it| it.loss_epoch);
        let last = self.acknowledged.get(&set).and_then(|set| set.last_key_value());
        let Some((&(loss, op), _)) = last.filter(|((loss, _), _)| Some(*loss) == loss_epoch) else {
            return Ok(());
        };
        let holds = truth.replicas.get(&(process, set)).is_some_and(|replica| replica.holds(op));
        if holds {
            return Ok(());
        }
        Err(format!(
            "{process:?} opened {set} in {epoch} without {op} of {loss}, which was \
            acknowledged"
        ))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a lost or replaced acknowledged write is found, at the latest when a primary opens.
    //! Method: acknowledge op 1, then apply another write there, or open an empty primary.

    use std::rc::Rc;

    use tandem_protocol::types::Epoch;

    use super::super::tests::*;
    use super::*;
    use crate::Process;

    const SET: KeySet = KeySet(0);

    fn after_ack(then: Fact<'_>) -> Result<(), String> {
        let one = member(1, 1);
        let first = configuration(1, one, &[]);
        let second = configuration(2, member(2, 2), &[]);
        let entry = entry(1, 1, "a", "x");
        let request = request(put("a", "x"), entry.origin);
        let answer = stored(1, 1);
        run::<AcknowledgedKept>(&[
            Fact::Configured { set: SET, configuration: &first },
            Fact::Configured { set: SET, configuration: &second },
            applied(1, &entry),
            answered(1, &request, &answer),
            then,
        ])
    }

    #[test]
    fn another_write_at_the_position_is_found() {
        let mut other = entry(2, 1, "a", "y");
        Rc::make_mut(&mut other).origin = Some(origin(9, 9));
        assert!(after_ack(applied(2, &other)).is_err());
        let same = entry(2, 1, "a", "x");
        assert_eq!(after_ack(applied(2, &same)), Ok(()));
    }

    #[test]
    fn a_primary_that_opens_without_it_is_found() {
        let opened = |process| Fact::Opened { process, set: SET, epoch: Epoch(2) };
        assert_eq!(after_ack(opened(Process(1))), Ok(()));
        assert!(after_ack(opened(Process(2))).is_err());
    }
}
