//! Follows one recovery through its four steps, and prints each step when it completes.

use std::time::Duration;

use anyhow::Result;
use tandem_local::status::is_healthy;
use tandem_protocol::records::{Recovery, RecoveryStep};
use tandem_protocol::types::Member;

use crate::client::DemoClient;

/// The interval between two status requests.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The names of the four steps, and their results.
const STEPS: [(&str, &str); 4] = [
    ("invalidate", "secondaries take over its key sets"),
    ("copy-primary", "key sets that lost their primary are re-replicated"),
    ("copy-secondary", "key sets that lost a secondary are re-replicated"),
    ("resume", "primaries are back on their preferred servers"),
];

/// Prints the steps of the recovery of `failed` as they complete; returns after the last step.
///
/// # Errors
/// The status cannot be read.
pub async fn follow(data: &DemoClient, failed: Member) -> Result<()> {
    let mut shown = 0;
    loop {
        let status = data.status().await?;
        if let Some(recovery) = status.recoveries.iter().rev().find(|it| it.failed == failed) {
            while let Some(took_ms) = completed_ms(recovery, shown) {
                let (name, description) = STEPS[shown];
                println!("     {name:<15} {took_ms:>5} ms   {description}");
                shown += 1;
            }
            if shown == STEPS.len() && is_healthy(&status) {
                return Ok(());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// When step `index` completed, in milliseconds since the start of the recovery.
fn completed_ms(recovery: &Recovery, index: usize) -> Option<u64> {
    let completed = match recovery.step {
        RecoveryStep::Invalidate => 0,
        RecoveryStep::CopyPrimary => 1,
        RecoveryStep::CopySecondary => 2,
        RecoveryStep::Resume => 3,
        RecoveryStep::Done => 4,
    };
    if index < completed { recovery.took_ms[index] } else { None }
}

#[cfg(test)]
mod tests {
    //! Goal: a step is shown once it has completed.
    //! Method: a synthetic recovery, half done and done.

    use super::*;

    #[test]
    fn a_step_is_shown_when_it_completes() {
        let mut recovery = Recovery {
            id: Default::default(),
            failed: Member::default(),
            primary_of: Vec::new(),
            secondary_of: Vec::new(),
            step: RecoveryStep::CopyPrimary,
            took_ms: [Some(5), None, None, None],
            dropped: 0,
        };
        assert_eq!((completed_ms(&recovery, 0), completed_ms(&recovery, 1)), (Some(5), None));
        recovery.step = RecoveryStep::Done;
        recovery.took_ms = [Some(5), Some(6), Some(7), Some(8)];
        assert_eq!((completed_ms(&recovery, 3), completed_ms(&recovery, 4)), (Some(8), None));
    }
}
