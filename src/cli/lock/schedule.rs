//! When a holder renews its lock, and when it gives up.
//!
//! All times are shares of the lock's validity (`Lock::left` at the start of a renewal), and count
//! from the start of the last successful renewal:
//!
//! ```text
//!   0      15 %                  60 %              95 %      97 %         100 %
//!   |------renew-----------------SIGTERM-----------SIGKILL---supervisor---may expire
//! ```

use std::time::Duration;

use tandem_client::Lock;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_server::print_stderr;
use tokio::time::{sleep, timeout};

/// Timers do not count the time during which the machine is suspended, so none is set for longer.
const SLEEP_MAX: Span = Span::from_millis(250);

/// The deadlines of a lock that is not renewed again.
#[derive(Clone, Copy, Debug)]
pub struct LockDeadlines {
    pub renew: Time,
    pub terminate: Time,
    pub kill: Time,
    /// The supervisor kills the command if the keeper has not.
    pub backstop: Time,
}

impl LockDeadlines {
    pub fn of(lock: &Lock) -> LockDeadlines {
        let at = |percent: u64| lock.valid_until() - lock.validity().scaled(100 - percent, 100);
        LockDeadlines { renew: at(15), terminate: at(60), kill: at(95), backstop: at(97) }
    }

    /// The time between SIGTERM and SIGKILL.
    pub fn grace(&self) -> Span {
        self.kill.since(self.terminate)
    }
}

pub async fn sleep_until(time: Time) {
    while clock::now() < time {
        sleep(time.since(clock::now()).min(SLEEP_MAX).into()).await;
    }
}

/// Renews the lock when that is due, and retries until the cluster answers. Returns false if the
/// lock is lost. The future may be dropped at any point.
pub async fn renew_when_due(lock: &mut Lock) -> bool {
    sleep_until(LockDeadlines::of(lock).renew).await;
    let mut is_reported = false;
    loop {
        match lock.renew().await {
            Ok(is_held) => return is_held,
            Err(_) if is_reported => {}
            Err(error) => print_stderr(format_args!("tandem: the lock was not renewed: {error}")),
        }
        is_reported = true;
        sleep(Duration::from(lock.validity()) / 20).await;
    }
}

/// Releases the lock. Waits no longer than the lock would take to expire.
pub async fn release(lock: Lock) {
    let reason = match timeout(lock.left(), lock.release()).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the cluster does not answer".to_owned(),
    };
    print_stderr(format_args!(
        "tandem: the lock was not released, and expires after its TTL: {reason}"
    ));
}
