//! Generates keys that hash to given key sets.

use anyhow::{Context, Result};
use tandem_protocol::placement;
use tandem_protocol::status::{ServerStatus, Status};
use tandem_protocol::types::KeySet;

use crate::testbed::member;

/// A key in `set`, out of `key_sets`: `name` followed by a number.
#[must_use]
pub fn key_in(set: KeySet, key_sets: u16, name: &str) -> String {
    (0..u64::MAX)
        .map(|number| format!("{name}-{number}"))
        .find(|key| placement::key_set(key.as_bytes(), key_sets) == set)
        .expect("some number falls into every key set")
}

/// One key with the prefix `name` for each key set whose primary is `server`. If there are more
/// than `count_max` such key sets, they are sampled evenly.
///
/// # Errors
/// The status has more key sets than a cluster can have.
pub fn keys_led_by(
    server: &ServerStatus,
    status: &Status,
    name: &str,
    count_max: usize,
) -> Result<Vec<String>> {
    let count = u16::try_from(status.sets.len()).context("a cluster has at most 4096 key sets")?;
    let led: Vec<KeySet> = status
        .sets
        .iter()
        .filter(|it| it.configuration.as_ref().is_some_and(|it| it.primary == member(server)))
        .map(|it| it.set)
        .collect();
    let step = led.len().div_ceil(count_max).max(1);
    Ok(led.iter().step_by(step).map(|set| key_in(*set, count, name)).collect())
}

#[cfg(test)]
mod tests {
    //! Goal: a generated key hashes to the requested key set.
    //! Method: one key for each of a few key sets.

    use super::*;

    #[test]
    fn a_key_is_in_its_set() {
        for set in (0..8).map(KeySet) {
            let key = key_in(set, 8, "probe");
            assert!(key.starts_with("probe-"), "{key}");
            assert_eq!(placement::key_set(key.as_bytes(), 8), set);
        }
    }
}
