//! Waiting in virtual time, which advances only while every task is idle.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::time::Span;

/// The polling interval.
const PAUSE: Duration = Duration::from_millis(20);

/// Advances virtual time by `span`.
pub async fn pause(span: Span) {
    tokio::time::sleep(span.into()).await;
}

/// Polls `condition` until it returns `Ok`, and returns its value.
///
/// # Panics
/// After `timeout`, with `what` and the last error.
pub async fn until<T>(
    what: &str,
    timeout: Span,
    mut condition: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let begun = clock::now();
    loop {
        match condition().await {
            Ok(answer) => return answer,
            Err(seen) => assert!(
                clock::now().since(begun) < timeout,
                "{what}: not in {timeout:?} of virtual time; last: {seen}"
            ),
        }
        tokio::time::sleep(PAUSE).await;
    }
}
