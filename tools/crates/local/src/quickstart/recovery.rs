//! Follows one recovery through its four steps and prints each as it ends.

use std::time::Duration;

use anyhow::Result;
use tandem_local::status::is_whole;
use tandem_protocol::records::{Recovery, Step};
use tandem_protocol::types::Member;

use crate::data::Data;

/// Interval between two checks of the cluster's status.
pub const LOOK: Duration = Duration::from_millis(20);

/// The four steps: their names, and what is true after each.
const STEPS: [(&str, &str); 4] = [
    ("invalidate", "secondaries take over its key sets"),
    ("copy-primary", "key sets that lost their primary are re-replicated"),
    ("copy-secondary", "key sets that lost a secondary are re-replicated"),
    ("resume", "primaries are back on their preferred servers"),
];

/// Prints the steps of the recovery of `failed` as they end; returns after the last one.
///
/// # Errors
/// The status cannot be read.
pub async fn follow(data: &Data, failed: Member) -> Result<()> {
    let mut shown = 0;
    loop {
        let status = data.status().await?;
        if let Some(recovery) = status.recoveries.iter().rev().find(|it| it.failed == failed) {
            while let Some(took_ms) = ended(recovery, shown) {
                let (name, meaning) = STEPS[shown];
                println!("     {name:<15} {took_ms:>5} ms   {meaning}");
                shown += 1;
            }
            if shown == STEPS.len() && is_whole(&status) {
                return Ok(());
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// The end of the step `index` in milliseconds since the start of the recovery; none if it has not
/// ended.
fn ended(recovery: &Recovery, index: usize) -> Option<u64> {
    let over = match recovery.step {
        Step::Invalidate => 0,
        Step::CopyPrimary => 1,
        Step::CopySecondary => 2,
        Step::Resume => 3,
        Step::Done => 4,
    };
    if index < over { recovery.took_ms[index] } else { None }
}

#[cfg(test)]
mod tests {
    //! Goal: a step is shown once it has ended.
    //! Method: a recovery made by hand, in the middle and at its end.

    use super::*;

    #[test]
    fn a_step_is_shown_when_it_is_over() {
        let mut recovery = Recovery {
            id: Default::default(),
            failed: Member::default(),
            primary_of: Vec::new(),
            secondary_of: Vec::new(),
            step: Step::CopyPrimary,
            took_ms: [Some(5), None, None, None],
            dropped: 0,
        };
        assert_eq!((ended(&recovery, 0), ended(&recovery, 1)), (Some(5), None));
        recovery.step = Step::Done;
        recovery.took_ms = [Some(5), Some(6), Some(7), Some(8)];
        assert_eq!((ended(&recovery, 3), ended(&recovery, 4)), (Some(8), None));
    }
}
