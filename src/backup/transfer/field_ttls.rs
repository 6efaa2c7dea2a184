//! Hashes whose fields have TTLs (rule 86).
//!
//! A key's TTL is transferred as a duration, but a field has a deadline: a time of the cluster's
//! TTL clock, of a Redis server's clock or of this machine's. Each transfer moves the deadlines by
//! the difference between the two clocks, so that a field keeps its remaining TTL too.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tandem_client::Session;
use tandem_client::engine::BatchOutcome;
use tandem_os::clock;
use tandem_protocol::message::{Batch, Step, StepAction, StepResult};
use tandem_protocol::row::next_field_deadline;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Expiry, Key};

use crate::{BackupError, now_ms};

/// A smaller difference between two clocks is ignored, so that absolute deadlines stay exact.
pub const FIELD_CLOCK_TOLERANCE_MS: i64 = 1_000;

/// Clocks drift by a few milliseconds in this time.
const REFRESH_INTERVAL: Span = Span::from_millis(30_000);

/// The cluster's TTL clock. A reading advances with the monotonic clock, and clones share it.
#[derive(Clone, Default)]
pub struct ClusterClock(Arc<Mutex<Option<ClusterClockReading>>>);

struct ClusterClockReading {
    time_ms: u64,
    read_at: Time,
    refresh_at: Time,
}

impl ClusterClock {
    /// Asks the primary of `key`, unless there is a recent reading.
    ///
    /// # Errors
    /// The request has failed, and there is no earlier reading.
    pub async fn refresh(&self, session: &Session, key: &Key) -> Result<(), BackupError> {
        let read = async { Ok(session.engine().ttl_clock_ms(key).await?) };
        self.refresh_with(read).await
    }

    async fn refresh_with(
        &self,
        read: impl Future<Output = Result<u64, BackupError>>,
    ) -> Result<(), BackupError> {
        let refresh_at = clock::now() + REFRESH_INTERVAL;
        match &mut *self.reading() {
            Some(reading) if clock::now() < reading.refresh_at => return Ok(()),
            // Concurrent callers keep using the earlier reading.
            Some(reading) => reading.refresh_at = refresh_at,
            None => {}
        }
        match read.await {
            Ok(time_ms) => {
                let read_at = clock::now();
                *self.reading() = Some(ClusterClockReading { time_ms, read_at, refresh_at });
                Ok(())
            }
            Err(_) if self.reading().is_some() => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// How far this clock is ahead of this machine's wall clock. It is 0 until the first `refresh`.
    #[must_use]
    pub fn ahead_ms(&self) -> i64 {
        self.reading().as_ref().map_or(0, |reading| {
            let elapsed_ms = clock::now().since(reading.read_at).as_millis();
            reading.time_ms.saturating_add(elapsed_ms).wrapping_sub(now_ms()).cast_signed()
        })
    }

    fn reading(&self) -> MutexGuard<'_, Option<ClusterClockReading>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The delay that converts deadlines between two clocks that are this far ahead of this machine's.
#[must_use]
pub fn field_delay_ms(source_ahead_ms: i64, target_ahead_ms: i64) -> i64 {
    let delay_ms = target_ahead_ms.saturating_sub(source_ahead_ms);
    if delay_ms.saturating_abs() <= FIELD_CLOCK_TOLERANCE_MS { 0 } else { delay_ms }
}

/// The delay after which fields that were saved at `saved_at` have their remaining TTLs now.
pub fn age_ms(saved_at: Expiry) -> i64 {
    now_ms().wrapping_sub(saved_at.0).cast_signed()
}

/// Whether the revision of the hash `key` may change although nobody writes it.
pub async fn is_expiring(session: &Session, key: &Key) -> Result<bool, BackupError> {
    let steps = vec![Step { key: key.clone(), action: StepAction::Fetch }];
    let outcome = session.engine().execute_batch(Batch { conditions: Vec::new(), steps }).await?;
    let BatchOutcome::Committed { results, .. } = outcome else { return Ok(false) };
    let [StepResult::Found(header, metadata)] = &results[..] else { return Ok(false) };
    Ok(next_field_deadline(metadata.kind, header).is_some())
}

#[cfg(test)]
mod tests {
    //! Goal: the cluster's clock is read once per interval, and a failed refresh keeps its reading.
    //! Method: readings that are hours ahead of this machine, or that fail.

    use tandem_client::block_on;

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    #[test]
    fn a_reading_is_reused_until_it_is_due() {
        let cluster = ClusterClock::default();
        let hours_after = |hours: Option<u64>| {
            let time_ms = hours.map(|hours| now_ms() + hours * HOUR_MS + HOUR_MS / 2);
            let read = async { time_ms.ok_or_else(|| BackupError::unavailable("no reply")) };
            let refreshed = block_on(cluster.refresh_with(read));
            refreshed.ok().map(|()| cluster.ahead_ms().unsigned_abs() / HOUR_MS)
        };
        assert_eq!([None, Some(1), Some(2)].map(hours_after), [None, Some(1), Some(1)]);
        for (hours, expected) in [(None, 1), (Some(3), 3)] {
            cluster.reading().as_mut().expect("it was read").refresh_at = Time(0);
            assert_eq!(hours_after(hours), Some(expected));
        }
    }
}
