//! Waiting in virtual time, which advances only while every task is idle.

use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::time::Span;

/// Between two checks of a condition.
const PAUSE: Duration = Duration::from_millis(20);

/// Lets `span` pass.
pub async fn pause(span: Span) {
    tokio::time::sleep(span.into()).await;
}

/// Checks `condition` until it returns `Ok`, and returns its value.
///
/// # Panics
/// After `patience`, with what was waited for and the last error.
pub async fn until<T>(
    what: &str,
    patience: Span,
    mut condition: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let begun = clock::now();
    loop {
        match condition().await {
            Ok(answer) => return answer,
            Err(seen) => assert!(
                clock::now().since(begun) < patience,
                "{what}: not in {patience:?} of virtual time; last: {seen}"
            ),
        }
        tokio::time::sleep(PAUSE).await;
    }
}
