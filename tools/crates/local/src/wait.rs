//! Polls a condition until a timeout.

use std::time::Duration;

use anyhow::{Result, bail};
use tandem_os::clock;
use tandem_protocol::time::Span;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Polls `condition` until it returns `Ok`, and returns its value.
///
/// # Errors
/// `timeout` elapsed. The message includes `what` and the last error.
pub fn until<T>(
    what: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> Result<T, String>,
) -> Result<T> {
    let begun = clock::now();
    loop {
        match condition() {
            Ok(answer) => return Ok(answer),
            Err(seen) => {
                if clock::now().since(begun) >= Span::from(timeout) {
                    bail!("timed out after {timeout:?} waiting for {what}; last state: {seen}");
                }
            }
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a wait returns when its condition holds, and fails at its timeout.
    //! Method: a condition that holds at the third poll, and one that never holds.

    use super::*;

    #[test]
    fn a_wait_returns_when_its_condition_holds() {
        let mut polls = 0;
        let answer = until("the third poll", Duration::from_secs(60), || {
            polls += 1;
            if polls == 3 { Ok(polls) } else { Err(format!("poll {polls}")) }
        });
        assert_eq!(answer.expect("in time"), 3);
    }

    #[test]
    fn a_wait_fails_at_its_deadline() {
        let failed = until::<()>("rain", Duration::from_millis(20), || Err("sun".to_owned()));
        let message = failed.expect_err("it never rains").to_string();
        assert_eq!(message, "timed out after 20ms waiting for rain; last state: sun");
    }
}
