//! Measures several systems in interleaved rounds, so that background noise affects all alike.

use anyhow::Result;
use tandem_local::bar;

/// Calls `measure` with each system and a seed for the round. Returns each system's results.
pub fn interleave<S, T>(
    label: &str,
    systems: &[S],
    rounds: u16,
    mut measure: impl FnMut(&S, u64) -> Result<T>,
) -> Result<Vec<Vec<T>>> {
    let progress = bar(label, systems.len() as u64 * u64::from(rounds))?;
    let mut results: Vec<Vec<T>> = systems.iter().map(|_| Vec::new()).collect();
    for round in 0..u64::from(rounds) {
        // A system can leave background work behind, such as a checkpoint. Reversing the order in
        // every other round changes which system that work delays.
        for turn in 0..systems.len() {
            let index = if round % 2 == 0 { turn } else { systems.len() - 1 - turn };
            results[index].push(measure(&systems[index], round + 1)?);
            progress.inc(1);
        }
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    //! Goal: every round measures every system.
    //! Method: measurements that return their position in the run.

    use super::*;

    #[test]
    fn rounds_alternate_their_order() {
        let mut positions = 1..;
        let results = interleave("test", &[(); 3], 2, |(), _| Ok(positions.next().unwrap_or(0)));
        assert_eq!(results.expect("nothing fails"), [[1, 6], [2, 5], [3, 4]]);
    }
}
