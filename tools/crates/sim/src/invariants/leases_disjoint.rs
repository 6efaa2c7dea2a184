//! Leases are disjoint in true time: once a primary of a later epoch has opened, no primary of an
//! earlier epoch would serve a read.
//!
//! The simulator probes the replica itself, with the replica's clock. So a bug is detected even if
//! no client reads at the very end of a lease.

use std::collections::BTreeMap;

use tandem_protocol::time::Time;
use tandem_protocol::types::{Epoch, KeySet};

use super::Invariant;
use crate::oracle::{Fact, GroundTruth};

#[derive(Clone, Debug, Default, Hash)]
pub struct LeasesDisjoint {
    opened: BTreeMap<KeySet, Epoch>,
}

impl Invariant for LeasesDisjoint {
    const NAME: &'static str = "leases-disjoint";

    fn check(&mut self, _: Time, fact: &Fact<'_>, _: &GroundTruth) -> Result<(), String> {
        match *fact {
            Fact::Opened { set, epoch, .. } => {
                let latest = self.opened.entry(set).or_default();
                *latest = epoch.max(*latest);
                Ok(())
            }
            Fact::Serving { process, set, epoch, left } => {
                match self.opened.get(&set).filter(|latest| epoch < **latest) {
                    Some(latest) => Err(format!(
                        "{process:?} would answer reads of {set} in {epoch} for {} us more, \
                         and {latest} has opened",
                        left.map_or(u64::MAX, |left| left.0 / 1_000)
                    )),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a primary that still serves after its successor opened is found.
    //! Method: it serves before its successor opens, or after that, or in the latest epoch.

    use tandem_protocol::time::Span;

    use super::super::tests::run;
    use super::*;
    use crate::Process;

    const SET: KeySet = KeySet(0);

    fn opened(process: u32, epoch: u64) -> Fact<'static> {
        Fact::Opened { process: Process(process), set: SET, epoch: Epoch(epoch) }
    }

    fn serving(process: u32, epoch: u64) -> Fact<'static> {
        let left = Some(Span::from_millis(1));
        Fact::Serving { process: Process(process), set: SET, epoch: Epoch(epoch), left }
    }

    #[test]
    fn a_lease_that_reaches_into_the_next_epoch_is_found() {
        assert_eq!(run::<LeasesDisjoint>(&[opened(1, 1), serving(1, 1), opened(2, 2)]), Ok(()));
        assert_eq!(run::<LeasesDisjoint>(&[opened(2, 2), serving(2, 2)]), Ok(()));
        assert!(run::<LeasesDisjoint>(&[opened(1, 1), opened(2, 2), serving(1, 1)]).is_err());
    }
}
