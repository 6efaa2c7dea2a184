//! Crash recovery of the log: replays its files, repairs them, and makes them durable.
//!
//! A file is known to be synced only if the next file's header has the `PREDECESSORS_SYNCED` flag.
//! That excludes the newest file, and files followed by one from a version without the flag. Such
//! files may exist only in the page cache (see `persist`), so they are rewritten in place and
//! synced before anything depends on them. Nothing is written until the entire log has been read.
//!
//! Replay ends at damage that parity cannot repair. The frames before it are a consistent, older
//! state. The loss is recorded durably before any file changes, and the other files are kept under
//! new names (rule 75).

use std::io;

use tandem_os::persist::written;
use tandem_replication::recovered_replica::WriteLoss;
use xxhash_rust::xxh3::xxh3_64;

use super::frames::{HEADER_BYTES, PreviousLogFileInfo, header, unmask};
use super::markers::{self, SYNCED_NAME, SyncedPosition};
use super::parity::parity_name;
use super::scan::{ExpectedEnd, LoadedLogFile};
use super::{CUT_INFIX, InjectedLogBug, is_planted, pages, write_error};
use crate::durable::files::LogDirectory;
use crate::durable::log::{LogError, ReplayError, io_error, name_of};

/// A log file that has been replayed.
#[derive(Debug)]
pub struct LogSegment {
    pub number: u64,
    /// The end offset of the last frame.
    pub end: u64,
    /// The file's length.
    pub bytes: u64,
    predecessor: PreviousLogFileInfo,
    /// Checksum of the bytes before `end`.
    checksum: u64,
    /// The bytes before `end`, if the file on disk is damaged.
    repaired: Option<Vec<u8>>,
}

/// The replayed log files, oldest first.
#[derive(Debug, Default)]
pub struct RecoveredLog {
    pub segments: Vec<LogSegment>,
    /// Empty files after a file that lost its tail. They are removed.
    discarded: Vec<u64>,
    damage: Option<LogDamage>,
}

/// The place where replay had to stop.
#[derive(Debug)]
struct LogDamage {
    number: u64,
    detail: String,
    /// The files that were not replayed at all.
    cut_off: Vec<u64>,
}

impl RecoveredLog {
    /// Reads the files `numbers`, which should start at `from`, and passes their payloads to
    /// `replay_payload`, oldest first.
    pub fn read(
        directory: &dyn LogDirectory,
        from: u64,
        numbers: &[u64],
        mut replay_payload: impl FnMut(&[u8]) -> Result<(), ReplayError>,
    ) -> Result<RecoveredLog, LogError> {
        let trusts_tail = is_planted(InjectedLogBug::DamageCountsAsTornTail);
        let synced = SyncedPosition::read(directory).filter(|_| !trusts_tail);
        let load = |number: u64| {
            let exists = numbers.contains(&number);
            exists.then(|| LoadedLogFile::read(directory, number)).transpose()
        };
        let after = |number: u64| numbers.iter().copied().filter(move |&it| it > number);
        let mut log = RecoveredLog::default();
        let (mut number, mut next) = (from, load(from)?);
        while let Some(mut file) = next {
            let Some(predecessor) = file.predecessor else {
                return Ok(log.cut_at(number, "its header is damaged", numbers));
            };
            next = load(number + 1)?;
            let offset = |end| usize::try_from(end).unwrap_or(usize::MAX);
            let recorded = synced.filter(|it| it.number == number).map_or(0, |it| offset(it.end));
            let scan = file.scan(match next.as_ref().and_then(|it| it.predecessor) {
                Some(until) => ExpectedEnd::Exactly(offset(until.end)),
                None if trusts_tail => ExpectedEnd::AtLeast(0),
                None => ExpectedEnd::AtLeast(recorded.max(file.covered_by_parity())),
            });
            let mut at = HEADER_BYTES;
            for payload in scan.payloads {
                let replayed = replay_payload(&unmask(&file.bytes[payload.clone()]));
                replayed.map_err(|refused| refused.at(&file.name, at))?;
                at = payload.end + 1;
            }
            // An earlier version may have started the next file before it synced this one.
            let mut is_torn = scan.is_damaged && next.is_some() && !scan.ends_in_corruption;
            for later in after(number) {
                is_torn = is_torn && LoadedLogFile::read(directory, later)?.is_discardable();
            }
            let is_cut = scan.is_damaged && !is_torn;
            log.segments.push(LogSegment::new(&file, predecessor, scan.end, is_cut));
            if is_cut {
                let detail = format!("no intact record at byte {}", scan.end);
                return Ok(log.cut_at(number, &detail, numbers));
            }
            if is_torn {
                log.discarded.extend(after(number));
                return Ok(log);
            }
            number += 1;
        }
        // A new log has no files. Any other has at least the one that its checkpoint names.
        let is_missing = after(number).next().is_some()
            || (number == from && from > 1)
            || synced.is_some_and(|it| it.number >= number)
            || directory.length(&parity_name(number)).is_ok();
        Ok(if is_missing { log.cut_at(number, "the file is missing", numbers) } else { log })
    }

    fn cut_at(mut self, number: u64, detail: &str, numbers: &[u64]) -> RecoveredLog {
        let replayed = self.segments.last().map_or(0, |it| it.number);
        let cut_off = numbers.iter().copied().filter(|&it| it > replayed).collect();
        self.damage = Some(LogDamage { number, detail: detail.to_owned(), cut_off });
        self
    }

    /// Makes all files durable, repairs them, and removes torn frames.
    pub fn make_durable(&mut self, directory: &dyn LogDirectory) -> Result<(), LogError> {
        if let Some(damage) = self.damage.take() {
            let name = name_of(damage.number);
            let is_replayed = self.segments.last().is_some_and(|it| it.number == damage.number);
            damage.set_aside(directory, is_replayed).map_err(|error| write_error(&name, error))?;
            tracing::error!(
                "the log file {name} is damaged beyond repair ({}): later writes are lost on this \
                 disk, so the worker's replicas are resynced from other servers",
                damage.detail
            );
        }
        // Newest first, so that a crash never leaves a gap in the file numbers.
        for name in std::mem::take(&mut self.discarded).into_iter().rev().map(name_of) {
            let removed = directory.remove(&name).and_then(|()| directory.sync());
            removed.map_err(|error| io_error(&name, error))?;
        }
        let mut synced_before = true;
        for (index, segment) in self.segments.iter().enumerate() {
            let next = self.segments.get(index + 1);
            let synced = next.is_some_and(|next| next.predecessor.synced);
            let name = name_of(segment.number);
            if segment.repaired.is_some() || !synced || !synced_before {
                let predecessor = PreviousLogFileInfo {
                    synced: segment.predecessor.synced || index > 0,
                    ..segment.predecessor
                };
                let rewritten = segment.rewrite(directory, predecessor, next.is_none());
                rewritten.map_err(|error| write_error(&name, error))?;
            }
            synced_before = synced;
        }
        directory.sync().map_err(|error| io_error("(log directory)", error))
    }
}

impl LogDamage {
    /// Records the loss, keeps the affected files under new names, and removes everything that
    /// describes them, because their numbers and offsets will be used again.
    fn set_aside(&self, directory: &dyn LogDirectory, is_replayed: bool) -> io::Result<()> {
        markers::write_loss(directory, WriteLoss::Unreported)?;
        let names = directory.names()?;
        let aside = |number: u64| {
            let mut free = (1..=u32::MAX).map(|it| format!("{}{CUT_INFIX}{it}", name_of(number)));
            free.find(|it| !names.contains(it)).ok_or(io::ErrorKind::AlreadyExists)
        };
        if is_replayed {
            let bytes = pages::read(directory, &name_of(self.number))?.bytes;
            pages::create(directory, &aside(self.number)?, &bytes[..written(&bytes)])?;
        }
        pages::remove(directory, SYNCED_NAME)?;
        for number in super::numbers_of(&names, ".parity").filter(|&it| it >= self.number) {
            directory.remove(&parity_name(number))?;
        }
        for &number in &self.cut_off {
            directory.rename(&name_of(number), &aside(number)?)?;
        }
        directory.sync()
    }
}

impl LogSegment {
    fn new(
        file: &LoadedLogFile,
        predecessor: PreviousLogFileInfo,
        end: usize,
        is_cut: bool,
    ) -> LogSegment {
        for &offset in &file.healed {
            tracing::warn!(
                "rebuilt the damaged page at byte {offset} of the log file {} from parity: check \
                 the disk",
                file.name
            );
        }
        let is_damaged = is_cut || file.has_unreadable_page || !file.healed.is_empty();
        LogSegment {
            number: file.number,
            end: end as u64,
            bytes: file.bytes.len() as u64,
            predecessor,
            checksum: xxh3_64(&file.bytes[..end]),
            repaired: is_damaged.then(|| file.bytes[..end].to_vec()),
        }
    }

    pub fn is_repaired(&self) -> bool {
        self.repaired.is_some()
    }

    /// Rewrites the file, with `predecessor` in its header, and syncs it.
    fn rewrite(
        &self,
        directory: &dyn LogDirectory,
        predecessor: PreviousLogFileInfo,
        is_newest: bool,
    ) -> io::Result<()> {
        let name = name_of(self.number);
        let offset = |at| usize::try_from(at).map_err(io::Error::other);
        if let Some(mut bytes) = self.repaired.clone() {
            bytes[..HEADER_BYTES].copy_from_slice(&header(self.number, predecessor));
            bytes.resize(offset(self.bytes)?, 0);
            return pages::replace(directory, &name, &bytes);
        }
        let (mut bytes, end) = (directory.read(&name)?, offset(self.end)?);
        // Pages that have left the cache are now read from the disk, and may differ.
        if bytes.get(..end).is_none_or(|it| xxh3_64(it) != self.checksum) {
            return Err(io::Error::other("the file changed while it was being read"));
        }
        bytes[..HEADER_BYTES].copy_from_slice(&header(self.number, predecessor));
        let until = if is_newest { written(&bytes).max(end) } else { end };
        bytes[end..until].fill(0);
        let mut file = directory.open(&name)?;
        file.write_at(0, &bytes[..until])?;
        file.sync()
    }
}
