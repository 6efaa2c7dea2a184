//! Streams the status as server-sent events. The console polls `/console.json` instead.

use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::channel::Channel;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::{CONNECTION_AGE_MAX, MetricsSource};

/// The event stream of one open page.
pub type EventStreamBody = Channel<Bytes, Infallible>;

/// The polling interval. A recovery step may be shorter, and its duration is then shown afterwards.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A heartbeat event is sent after this many polls without a change. The page treats a lack of
/// events as a dead metaserver, so no heartbeat is sent while the source has no overview.
const QUIET_MAX: u32 = 5;

/// A stream ends cleanly before its connection's age limit. The page then reconnects.
const STREAM_AGE_MAX: Duration = CONNECTION_AGE_MAX.saturating_sub(Duration::from_secs(10));

/// Streams changes of the overview until the page disconnects.
pub fn start(source: Rc<impl MetricsSource>, viewer: OwnedSemaphorePermit) -> EventStreamBody {
    let (mut events, body) = Channel::new(1);
    spawn_local(async move {
        let _viewer = viewer;
        let updates = async {
            let (mut last, mut quiet) = (String::new(), 0);
            loop {
                let event = match source.overview().await {
                    Some(overview) if overview != last => {
                        last = overview;
                        // The JSON is a single line. `retry` makes the page reconnect quickly.
                        format!("retry: 500\ndata: {last}\n\n")
                    }
                    Some(_) if quiet >= QUIET_MAX => "event: heartbeat\ndata:\n\n".to_owned(),
                    // A comment, which detects a page that was closed.
                    None if quiet >= QUIET_MAX => ":\n\n".to_owned(),
                    _ => String::new(),
                };
                quiet += 1;
                if !event.is_empty() {
                    quiet = 0;
                    if events.send_data(event.into()).await.is_err() {
                        return;
                    }
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        let _ = timeout(STREAM_AGE_MAX, updates).await;
    });
    body
}

#[cfg(test)]
mod tests {
    //! Goal: a viewer can tell an unchanged status from a dead metaserver.
    //! Method: a constant source. A real status changes with each write to its file system.

    use std::sync::Arc;

    use http_body_util::BodyExt;
    use tokio::sync::Semaphore;

    use super::*;
    use crate::metrics::MetricsSnapshot;

    struct ConstantSource;

    impl MetricsSource for ConstantSource {
        async fn snapshot(&self) -> MetricsSnapshot {
            unreachable!("the stream has no metrics")
        }

        async fn readiness(&self) -> Result<(), String> {
            Ok(())
        }

        async fn overview(&self) -> Option<String> {
            Some("{}".to_owned())
        }
    }

    #[test]
    fn an_unchanged_status_is_followed_by_a_heartbeat() {
        let viewer = Arc::new(Semaphore::new(1)).try_acquire_owned().expect("a free slot");
        let stream = async {
            let mut body = start(Rc::new(ConstantSource), viewer);
            for expected in ["retry: 500\ndata: {}\n\n", "event: heartbeat\ndata:\n\n"] {
                let Ok(frame) = body.frame().await.expect("the stream is open");
                assert_eq!(frame.into_data().expect("an event"), expected);
            }
        };
        tandem_net::run_on_thread(stream).expect("a runtime");
    }
}
