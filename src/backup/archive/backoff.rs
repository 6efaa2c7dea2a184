//! Exponential backoff after a full disk.
//!
//! The log is retried soon, because the servers keep their changes only for a while. Base backups
//! are retried later, so that the log continues on a disk that has no room for them.

use std::time::Duration;

use tandem_protocol::time::{Span, Time};

const LOG_DELAY_MIN: Duration = Duration::from_secs(1);
const LOG_DELAY_MAX: Duration = Duration::from_secs(30);
const BACKUP_DELAY_MIN: Duration = Duration::from_secs(10);
const BACKUP_DELAY_MAX: Duration = Duration::from_secs(600);

/// A failure after this long without one starts with the shortest delay of the log.
const RESET_AFTER: Span = Span::from_millis(300_000);

#[derive(Debug, Default)]
pub struct FullDiskBackoff {
    /// The time and the delay of the last failure.
    log: Option<(Time, Duration)>,
    /// The same for base backups, until one succeeds or space is freed.
    backup: Option<(Time, Duration)>,
}

impl FullDiskBackoff {
    /// Returns the delay before the log is resumed.
    pub fn on_failure(&mut self, was_backing_up: bool, now: Time) -> Duration {
        if was_backing_up {
            let delay = self.backup.map_or(BACKUP_DELAY_MIN, |(_, delay)| delay * 2);
            self.backup = Some((now, delay.min(BACKUP_DELAY_MAX)));
        }
        let recent = self.log.filter(|&(at, _)| now.since(at) < RESET_AFTER);
        let delay = recent.map_or(LOG_DELAY_MIN, |(_, delay)| delay * 2).min(LOG_DELAY_MAX);
        self.log = Some((now, delay));
        delay
    }

    pub fn reset_backup_delay(&mut self) {
        self.backup = None;
    }

    /// When to retry a base backup that has failed.
    pub fn backup_retry_at(&self) -> Option<Time> {
        self.backup.map(|(at, delay)| at + delay.into())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the delays are bounded, and base backups back off separately from the log.
    //! Method: a series of failures at given times.

    use super::*;

    #[test]
    fn the_log_is_retried_sooner_than_a_base_backup() {
        let (mut backoff, now) = (FullDiskBackoff::default(), Time(0));
        let delays = [true; 8].map(|it| backoff.on_failure(it, now).as_secs());
        assert_eq!(delays, [1, 2, 4, 8, 16, 30, 30, 30]);
        assert_eq!(backoff.backup_retry_at(), Some(now + BACKUP_DELAY_MAX.into()));
        backoff.reset_backup_delay();
        assert_eq!(backoff.on_failure(false, now + RESET_AFTER), LOG_DELAY_MIN);
        assert_eq!(backoff.backup_retry_at(), None);
    }
}
