//! Exponential backoff with jitter between calls to etcd.

use std::hash::{BuildHasher as _, RandomState};
use std::time::Duration;

const DELAY_MIN: Duration = Duration::from_millis(100);
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The delays of one series of retries.
#[derive(Debug)]
pub struct RetryBackoff {
    delay: Duration,
}

impl RetryBackoff {
    pub fn new() -> RetryBackoff {
        RetryBackoff { delay: DELAY_MIN }
    }

    /// Sleeps for 50% to 100% of the current delay, and doubles the delay.
    pub fn wait(&mut self) {
        let percent = 50 + RandomState::new().hash_one(self.delay) % 51;
        std::thread::sleep(self.delay * u32::try_from(percent).expect("at most 100") / 100);
        self.delay = (self.delay * 2).min(DELAY_MAX);
    }
}
