//! Configurations are stable: the number of faults bounds the number of epochs, and a healed, fully
//! replicated cluster starts no new epoch.

use std::collections::BTreeMap;

use tandem_protocol::types::{Epoch, KeySet};

use crate::oracle::GroundTruth;

/// The most epochs of a key set for each fault: promotion, removal, addition and handover, and the
/// same again if messages get lost.
const EPOCHS_PER_FAULT: u64 = 8;

/// Epochs of a key set without any fault: for its creation, and for lost messages alone.
const EPOCHS_FREE: u64 = 40;

/// The epoch of every key set on the metaserver's disk.
#[must_use]
pub fn epochs(truth: &GroundTruth) -> BTreeMap<KeySet, Epoch> {
    truth.configurations.iter().map(|(&set, it)| (set, it.epoch)).collect()
}

/// The number of configurations that each key set has had. Epochs themselves jump in a rebuild.
#[must_use]
pub fn configurations(truth: &GroundTruth) -> BTreeMap<KeySet, u64> {
    let mut counts = BTreeMap::new();
    for (set, _) in truth.history.keys() {
        *counts.entry(*set).or_default() += 1;
    }
    counts
}

/// Checks the number of configurations of each key set against the number of faults.
///
/// # Errors
/// Names a key set with too many configurations.
pub fn bounded(configurations: &BTreeMap<KeySet, u64>, faults: u64) -> Result<(), String> {
    let most = EPOCHS_FREE + EPOCHS_PER_FAULT * faults;
    match configurations.iter().find(|(_, count)| **count > most) {
        Some((set, count)) => Err(format!("{set} had {count} epochs with {faults} faults")),
        None => Ok(()),
    }
}

/// Checks that no epoch changed during a period without faults.
///
/// # Errors
/// Names a key set whose configuration changed.
pub fn unchanged(
    before: &BTreeMap<KeySet, Epoch>,
    after: &BTreeMap<KeySet, Epoch>,
) -> Result<(), String> {
    match after.iter().find(|(set, epoch)| before.get(set) != Some(epoch)) {
        Some((set, epoch)) => {
            Err(format!("{set} was given {epoch} although all is healed and whole"))
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: epochs without a reason are found.
    //! Method: maps by hand.

    use super::*;

    fn at(epoch: u64) -> BTreeMap<KeySet, Epoch> {
        BTreeMap::from([(KeySet(0), Epoch(3)), (KeySet(1), Epoch(epoch))])
    }

    #[test]
    fn too_many_epochs_are_found() {
        assert_eq!(bounded(&BTreeMap::from([(KeySet(1), 48)]), 1), Ok(()));
        assert!(bounded(&BTreeMap::from([(KeySet(1), 49)]), 1).is_err());
    }

    #[test]
    fn a_change_without_a_reason_is_found() {
        assert_eq!(unchanged(&at(5), &at(5)), Ok(()));
        assert!(unchanged(&at(5), &at(6)).is_err());
        assert!(unchanged(&BTreeMap::new(), &at(5)).is_err());
    }
}
