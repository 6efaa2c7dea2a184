//! The archive format: base backups and every change after them, for point-in-time recovery.
//!
//! ```text
//!   directory, segment, log   the files, and the proof that they are Tandem's
//!   writer     appends to one segment, with times from its `timeline`
//!   survey     finds the restorable range and the damage of a segment
//!   unordered  finds the periods in which the order of the writes is not known
//!   archiver   follows a watch, proves `cuts`, and schedules base backups
//!   run        restarts the archiver after a full disk, with `backoff`
//!   report     verifies all segments
//!   retention  deletes the segments that `--keep` does not need
//!   limiter    deletes the segments that exceed the `budget`, and publishes the `status`
//! ```

mod archiver;
mod backoff;
mod budget;
mod cuts;
pub(crate) mod directory;
mod limiter;
pub(crate) mod log;
pub(crate) mod namespaces;
mod report;
mod retention;
mod run;
pub(crate) mod segment;
mod status;
pub(crate) mod survey;
#[cfg(test)]
mod tests;
pub(crate) mod timeline;
pub(crate) mod unordered;
pub(crate) mod writer;

use std::time::Duration;

use self::timeline::ClockReadings;

pub use self::report::{ArchiveReport, SegmentRecoveryRange};
pub use self::run::{ArchiverShutdownResult, run};
pub use self::status::{ArchiveStatus, LimitStatus};
pub use self::survey::SegmentEnd;

/// The retention settings of an archive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct RetentionPolicy {
    /// How long recovery points are retained.
    pub keep: Duration,
    /// The interval between two base backups.
    pub full_every: Duration,
    /// The size limit, which takes precedence over `keep`. The space on the disk is one too.
    pub bytes_max: Option<u64>,
}

impl RetentionPolicy {
    /// The oldest recovery point that must be retained. It advances no faster than the time since
    /// the archiver `started`, so a forward step of the wall clock deletes nothing.
    fn since_ms(&self, started: ClockReadings, now: ClockReadings) -> u64 {
        let elapsed = i128::from(now.monotonic.since(started.monotonic).0);
        let now_ms = u64::try_from(now.wall.min(started.wall + elapsed) / 1_000_000).unwrap_or(0);
        now_ms.saturating_sub(u64::try_from(self.keep.as_millis()).unwrap_or(u64::MAX))
    }
}
