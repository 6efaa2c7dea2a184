//! The time within a segment: the wall clock, except that it never goes backwards.
//!
//! A timeline is the monotonic clock plus an offset. The offset follows small steps of the wall
//! clock forwards, but no others. After a large step either way the archiver begins a new segment,
//! whose timeline agrees with the wall clock again and whose TTLs are not counted across the step.

use std::time::SystemTime;

use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_session::cut::SignedTime;

const NANOS_PER_MS: i128 = 1_000_000;

/// The largest step of the wall clock that a segment absorbs.
const STEP_MAX_NANOS: i128 = 1_000 * NANOS_PER_MS;

/// Two clock readings that are further apart were interrupted, and are repeated.
const READING_MAX: Span = Span(200_000);
const READING_ATTEMPTS: usize = 10;

/// Simultaneous readings of both clocks.
#[derive(Clone, Copy, Debug)]
pub struct ClockReadings {
    pub monotonic: Time,
    /// The wall clock, in nanoseconds of Unix time.
    pub wall: i128,
}

impl ClockReadings {
    pub fn read() -> ClockReadings {
        let mut attempts = 1;
        loop {
            let (before, wall) = (clock::now(), clock::wall_clock().unix_timestamp_nanos());
            let monotonic = clock::now();
            if monotonic.since(before) <= READING_MAX || attempts == READING_ATTEMPTS {
                return ClockReadings { monotonic, wall };
            }
            attempts += 1;
        }
    }

    /// A past Unix time in milliseconds, on the monotonic clock.
    pub fn monotonic_at(self, ms: u64) -> SignedTime {
        let at = (i128::from(ms) * NANOS_PER_MS).min(self.wall) - self.offset();
        SignedTime(i64::try_from(at).unwrap_or(i64::MIN))
    }

    fn offset(self) -> i128 {
        self.wall - i128::from(self.monotonic.0)
    }
}

#[derive(Debug)]
pub struct ArchiveClock {
    initial_offset: i128,
    offset: i128,
    has_stepped: bool,
}

impl ArchiveClock {
    /// A timeline that is at `earliest_ms` or later.
    pub fn new(now: ClockReadings, earliest_ms: u64) -> ArchiveClock {
        let wall = now.wall.max(i128::from(earliest_ms) * NANOS_PER_MS);
        let offset = ClockReadings { wall, ..now }.offset();
        let mut timeline = ArchiveClock { initial_offset: offset, offset, has_stepped: false };
        timeline.observe(now);
        timeline
    }

    pub fn observe(&mut self, now: ClockReadings) {
        if (now.offset() - self.initial_offset).abs() > STEP_MAX_NANOS {
            // Following a wrong step forwards would claim recovery points in the future.
            self.has_stepped = true;
        } else {
            self.offset = self.offset.max(now.offset());
        }
    }

    /// Whether the wall clock has made a large step.
    pub fn has_stepped(&self) -> bool {
        self.has_stepped
    }

    /// A reading of the monotonic clock, in milliseconds on this timeline.
    pub fn at(&self, time: impl Into<SignedTime>) -> u64 {
        u64::try_from((i128::from(time.into().0) + self.offset) / NANOS_PER_MS).unwrap_or(0)
    }

    /// A past time by the wall clock as it is `now`, in milliseconds on this timeline.
    pub fn convert(&self, past: SystemTime, now: ClockReadings) -> u64 {
        let age = now.wall - time::OffsetDateTime::from(past).unix_timestamp_nanos();
        let age = u64::try_from(age).unwrap_or(0);
        let at = i128::from(now.monotonic.0) - i128::from(age) + self.offset;
        u64::try_from(at / NANOS_PER_MS).unwrap_or(0)
    }
}
