//! A client that retries a committed batch gets its outcome, and so the elements that it popped.
//!
//! The only exceptions are a key set that has lost writes, and an outcome that has timed out
//! (rule 49).

use std::collections::BTreeMap;

use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, LossEpoch};

use super::Invariant;
use crate::oracle::{Fact, GroundTruth, WriteId, write_id};

#[derive(Clone, Debug, Default, Hash)]
pub struct OutcomesKept {
    /// When a replica first applied each write that has an outcome.
    applied: BTreeMap<(KeySet, WriteId), (Time, LossEpoch)>,
}

impl Invariant for OutcomesKept {
    const NAME: &'static str = "outcomes-kept";

    fn check(&mut self, now: Time, fact: &Fact<'_>, truth: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Applied { set, revision, entry, .. }
                if let (Some(origin), Some(_)) = (entry.origin, entry.outcome()) =>
            {
                self.applied.entry((set, write_id(origin))).or_insert((now, revision.loss_epoch));
            }
            Fact::OutcomeForgotten { set, write, timeout }
                if let Some(&(at, loss_epoch)) = self.applied.get(&(set, write))
                    // A replica's clock may run fast.
                    && now.since(at) < timeout.scaled(9, 10)
                    && !truth.has_lost_since(set, loss_epoch) =>
            {
                return Err(format!(
                    "{write:?} committed in {set} at {at:?}, and lost its outcome"
                ));
            }
            _ => {}
        }
        Ok(())
    }
}
