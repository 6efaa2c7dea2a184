//! Dates the deliveries of stream entries when their request arrives (rule 53).
//!
//! An operation has the time at which its client built it, and a retry is the same request. After
//! an outage, a new delivery would already be idle, and another consumer could claim it at once.
//!
//! Invariant: only the stored times change, never the reply, which a client transaction has
//! already computed. So a claim still measures idle times at its client's time.

use std::collections::BTreeSet;

use tandem_os::clock;
use tandem_protocol::collections::stream::{StreamAutoClaim, StreamClaim, StreamOperation};
use tandem_protocol::collections::{Operation, OperationAccess};
use tandem_protocol::message::{Batch, StepAction};

/// A more recent time is kept, so that the clocks of servers matter only after a delay.
const DELAY_MS_MIN: u64 = 100;

/// Larger operations would take too long to decode twice. A claim of 6,000 entries fits.
const OPERATION_BYTES_MAX: usize = 64 << 10;

pub fn date_deliveries(batch: &mut Batch) {
    date_deliveries_at(batch, || (clock::wall_clock().unix_timestamp_nanos() / 1_000_000) as u64);
}

fn date_deliveries_at(batch: &mut Batch, unix_ms: impl Fn() -> u64) {
    // In a client transaction, a later claim may depend on the time of an earlier delivery.
    let (is_evaluated, mut claimed_later) = (!batch.conditions.is_empty(), BTreeSet::new());
    for step in batch.steps.iter_mut().rev() {
        let StepAction::Collection(encoded) = &mut step.action else { continue };
        if encoded.access() != OperationAccess::Consume || claimed_later.contains(&step.key) {
            continue;
        }
        let mut may_depend_on_times = true;
        if encoded.bytes() <= OPERATION_BYTES_MAX {
            let Some(Operation::Stream(mut operation)) = encoded.decode() else { continue };
            let (now, min_idle) = match &mut operation {
                StreamOperation::ReadGroup(read) => (&mut read.now, None),
                StreamOperation::Claim(StreamClaim { now, min_idle, .. })
                | StreamOperation::AutoClaim(StreamAutoClaim { now, min_idle, .. }) => {
                    (now, Some(min_idle).filter(|it| **it > 0))
                }
                _ => continue,
            };
            may_depend_on_times = min_idle.is_some();
            let delay = unix_ms().saturating_sub(*now);
            if delay >= DELAY_MS_MIN {
                *now += delay;
                if let Some(min_idle) = min_idle {
                    *min_idle = min_idle.saturating_add(delay);
                }
                *encoded = Operation::Stream(operation).encode();
            }
        }
        if is_evaluated && may_depend_on_times {
            claimed_later.insert(step.key.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: late deliveries get the current time, and claims select the same entries as before.
    //! Method: batches of claims, at a fixed time.

    use tandem_protocol::collections::stream::{ClaimOutput, StreamId};
    use tandem_protocol::message::{Condition, Only, Step};

    use super::*;

    fn claim(now: u64, min_idle: u64) -> Step {
        let claim = StreamAutoClaim {
            group: "group".into(),
            consumer: "consumer".into(),
            min_idle,
            start: StreamId::MAX,
            count: 1,
            output: ClaimOutput::Entries,
            now,
        };
        Step::collection("stream".into(), &Operation::Stream(StreamOperation::AutoClaim(claim)))
    }

    fn dated(conditions: Vec<Condition>, steps: &[Step]) -> Vec<Step> {
        let mut batch = Batch { conditions, steps: steps.to_vec() };
        date_deliveries_at(&mut batch, || 5_000);
        batch.steps
    }

    #[test]
    fn a_late_claim_is_dated_now_and_selects_the_same_entries() {
        let steps = [claim(1_000, 0), claim(1_000, 30), claim(4_990, 30), claim(6_000, 30)];
        let expected = [claim(5_000, 0), claim(5_000, 4_030), claim(4_990, 30), claim(6_000, 30)];
        assert_eq!(dated(Vec::new(), &steps), expected);
    }

    #[test]
    fn a_transaction_keeps_the_times_on_which_its_claims_depend() {
        let conditions = vec![Condition::new("stream".into(), Only::Present)];
        let dated = dated(conditions, &[claim(1_000, 0), claim(1_040, 30)]);
        assert_eq!(dated, [claim(1_000, 0), claim(5_000, 3_990)]);
    }
}
