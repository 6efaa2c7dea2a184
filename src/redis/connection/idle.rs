//! Closes idle connections, after `CONFIG SET timeout`.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::time::Time;
use tokio::time::{Sleep, sleep};

use crate::state::users::SharedUser;

/// Ends once a connection that has waited `since` then exceeds the user's timeout. Each poll reads
/// the timeout again, and without one there is no timer.
pub(super) fn timeout(user: &SharedUser, since: Time) -> impl Future<Output = ()> {
    let mut timer: Option<(u32, Pin<Box<Sleep>>)> = None;
    poll_fn(move |context| {
        let seconds @ 1.. = user.idle_timeout_seconds.load(Relaxed) else { return Poll::Pending };
        timer.take_if(|(earlier, _)| *earlier != seconds);
        let (_, timer) = timer.get_or_insert_with(|| {
            let idle = clock::now().since(since).into();
            (seconds, Box::pin(sleep(Duration::from_secs(seconds.into()).saturating_sub(idle))))
        });
        timer.as_mut().poll(context)
    })
}
