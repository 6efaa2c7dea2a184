//! `admin archive`: keeps base backups and every change after them, for point-in-time recovery.
//!
//! ```text
//!   archiver   follows a watch, schedules base backups, and stops at a final checkpoint
//!   writer     appends to one segment, with times from its `timeline`
//!   directory, segment, log   the files, and the proof that they are Tandem's
//!   survey     finds the restorable moments and the damage of a segment
//!   report     the output of `verify-backup`
//!   retention  deletes what `--keep` does not need
//! ```

mod archiver;
pub(super) mod directory;
pub(super) mod log;
pub(super) mod report;
mod retention;
pub(super) mod segment;
pub(super) mod survey;
#[cfg(test)]
mod tests;
mod timeline;
mod writer;

use std::io;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use serde_json::json;
use tandem_server::Format;
use tandem_server::process::inherited;
use tandem_server::{Exit, say};

use self::archiver::Stopped;
use self::directory::Directory;
use self::timeline::Now;
use super::super::report::{line, print};
use super::super::{Context, Failure};
use super::moment::shown;

/// The retention settings of an archive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Keeping {
    /// How far back moments stay restorable.
    pub keep: Duration,
    /// The interval between two base backups.
    pub full_every: Duration,
}

impl Keeping {
    /// The oldest moment that must stay restorable. It advances no faster than the time since the
    /// archiver `started`, so a forward step of the wall clock deletes nothing.
    fn since_ms(&self, started: Now, now: Now) -> u64 {
        let elapsed = i128::from(now.monotonic.since(started.monotonic).0);
        let now_ms = u64::try_from(now.wall.min(started.wall + elapsed) / 1_000_000).unwrap_or(0);
        now_ms.saturating_sub(u64::try_from(self.keep.as_millis()).unwrap_or(u64::MAX))
    }
}

pub(in super::super) fn run(
    context: &Context,
    path: &Path,
    keeping: Keeping,
) -> Result<Exit, Failure> {
    inherited::keep_private();
    let directory = Directory::lock(path)?;
    // Retention comes before the first write, because the disk may be full.
    let now = Now::read();
    retention::apply(&directory, keeping.since_ms(now, now), &AtomicBool::new(false))?;
    directory.mark()?;
    for segment in directory.segments()?.iter().filter(|it| !it.is_owned()) {
        say(format_args!(
            "tandem: {} is not marked as a segment of this archive, and is never deleted",
            segment.path.display()
        ));
    }
    let Stopped { complete_ms, incomplete } = archiver::run(context, &directory, keeping)?;
    let complete = complete_ms.map(shown);
    match (context.format, &complete) {
        (Format::Json, _) => print(&json!({ "complete": complete }))?,
        (Format::People, Some(at)) => line(format_args!("complete up to {at}"))?,
        (Format::People, None) => {}
    }
    let Some(cause) = incomplete else { return Ok(Exit::Done) };
    let rest = complete.map_or_else(
        || "nothing was archived".to_owned(),
        |at| format!("the last recovery point is {at}"),
    );
    let words = format!("the archive is missing the latest changes because {cause}; {rest}");
    Err(Failure { exit: Exit::Unavailable, words })
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    let is_full = matches!(error.kind(), QuotaExceeded | StorageFull);
    let remedy = if is_full { "; free some space, or restart with a shorter --keep" } else { "" };
    Failure::usage(format!("cannot write {}: {error}{remedy}", path.display()))
}
