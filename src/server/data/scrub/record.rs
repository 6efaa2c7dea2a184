//! The file `scrub-N` of a worker: when it last scrubbed, and what it has repaired.
//!
//! No data depends on the file. If it is damaged, the totals start again, and a scrub is due.

use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use tandem_os::persist::{self, FileReadPermission, SyncPolicy};
use tandem_protocol::message::RepairTotals;
use tandem_protocol::types::{KeySet, WorkerId};
use tokio::sync::Mutex;
use xxhash_rust::xxh3::xxh3_64;

/// Times are in seconds since 1970.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ScrubRecord {
    pub first_start: i64,
    pub last_scrub: Option<i64>,
    /// A scrub in progress has verified the files, and compared the key sets before this one.
    pub resume_at: Option<KeySet>,
    pub repairs: RepairTotals,
    pub last_repair: Option<i64>,
}

/// Clones write the same file, one at a time.
#[derive(Clone)]
pub struct RecordFile {
    path: PathBuf,
    writing: Rc<Mutex<()>>,
}

impl ScrubRecord {
    /// The time until the next periodic scrub. A time in the future, from a wrong clock, must not
    /// postpone it.
    pub fn until_due(&self, now: i64, interval: Duration) -> Duration {
        let age = now.saturating_sub(self.last_scrub.unwrap_or(self.first_start));
        match u64::try_from(age) {
            Ok(age) if self.resume_at.is_none() => {
                interval.saturating_sub(Duration::from_secs(age))
            }
            Ok(_) | Err(_) => Duration::ZERO,
        }
    }

    fn encode(&self) -> String {
        let RepairTotals { files, ranges, diverged } = self.repairs;
        let optional = [
            ("last-scrub", self.last_scrub),
            ("last-repair", self.last_repair),
            ("resume-at", self.resume_at.map(|set| set.0.into())),
        ];
        let mut text = format!(
            "first-start {}\nfiles {files}\nranges {ranges}\ndiverged {diverged}\n",
            self.first_start
        );
        text.extend(optional.iter().filter_map(|(name, it)| Some(format!("{name} {}\n", (*it)?))));
        format!("{text}checksum {:016x}\n", xxh3_64(text.as_bytes()))
    }

    fn decode(content: &str) -> Option<ScrubRecord> {
        let (text, checksum) = content.rsplit_once("checksum ")?;
        if u64::from_str_radix(checksum.trim_end(), 16).ok()? != xxh3_64(text.as_bytes()) {
            return None;
        }
        let number = |name: &str| -> Option<i64> {
            text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
        };
        let count = |name| u64::try_from(number(name)?).ok();
        Some(ScrubRecord {
            first_start: number("first-start")?,
            last_scrub: number("last-scrub"),
            resume_at: number("resume-at").and_then(|set| set.try_into().ok()).map(KeySet),
            repairs: RepairTotals {
                files: count("files")?,
                ranges: count("ranges")?,
                diverged: count("diverged")?,
            },
            last_repair: number("last-repair"),
        })
    }
}

impl RecordFile {
    pub fn new(state: &Path, worker: WorkerId) -> RecordFile {
        RecordFile { path: state.join(format!("scrub-{}", worker.0)), writing: Rc::default() }
    }

    pub fn load(&self, now: i64) -> ScrubRecord {
        match std::fs::read_to_string(&self.path).map(|text| ScrubRecord::decode(&text)) {
            Ok(Some(record)) => record,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                ScrubRecord { first_start: now, ..ScrubRecord::default() }
            }
            Ok(None) | Err(_) => {
                tracing::warn!("{} is damaged; a scrub is due", self.path.display());
                ScrubRecord::default()
            }
        }
    }

    /// Stores the record that is current once earlier writes have ended.
    pub async fn store(&self, current: impl FnOnce() -> ScrubRecord) {
        let _writing = self.writing.lock().await;
        let (path, text) = (self.path.clone(), current().encode());
        let write =
            move || persist::replace(&path, &text, FileReadPermission::All, SyncPolicy::Durable);
        let written = tokio::task::spawn_blocking(write).await.map_err(io::Error::other);
        if let Err(error) = written.flatten() {
            let path = self.path.display();
            tracing::warn!("cannot write {path}: {error}; a restart may repeat a scrub");
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: restarts neither postpone nor repeat a scrub, and damage to the file makes one due.
    //! Method: records that are written and loaded again at chosen times.

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    #[test]
    fn a_restart_keeps_the_schedule() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let file = RecordFile::new(directory.path(), WorkerId(0));
        let due_after_restart = |record: ScrubRecord, now| {
            std::fs::write(&file.path, record.encode()).expect("the directory is writable");
            assert_eq!(file.load(now), record);
            record.until_due(now, HOUR).as_secs()
        };
        let new = file.load(10_000);
        assert_eq!(due_after_restart(new, 10_000), 3_600);
        assert_eq!(due_after_restart(new, 13_000), 600);
        let repairs = RepairTotals { files: 1, ranges: 2, diverged: 3 };
        let done = ScrubRecord { last_scrub: Some(20_000), repairs, last_repair: Some(4), ..new };
        assert_eq!(due_after_restart(done, 20_100), 3_500);
        assert_eq!(due_after_restart(done, 15_000), 0, "the clock was wrong");
        assert_eq!(
            due_after_restart(ScrubRecord { resume_at: Some(KeySet(3)), ..done }, 20_100),
            0
        );

        std::fs::write(&file.path, done.encode().replace("20000", "20001")).expect("writable");
        assert_eq!(file.load(20_100).until_due(20_100, HOUR), Duration::ZERO);
    }
}
