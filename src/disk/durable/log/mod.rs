//! The write-ahead log: a sequence of batches in preallocated files of a fixed size. Every
//! acknowledgement of a worker depends on it.
//!
//! ```text
//!   00000000000000a1.log   header | frame | frame | ... | zeros
//!   00000000000000a2.log   header | frame | ...         <- active file
//!   00000000000000a2.parity   rebuilds bad pages of that file (`parity`)
//!   synced                 how far the log is known to be synced (`markers`)
//!   lost-writes            exists after damage beyond repair (`markers`)
//!   *.log.cut-1            a file that was cut off by such damage (`recovery`)
//!   next.log.new           the preallocated next file
//!   reserve                space for starting on a full disk
//! ```
//!
//! A file is allocated and its header is synced before the file gets its final name. The next file
//! is preallocated, so that the log can still accept deletes if other processes fill the disk. Each
//! frame holds one batch and is replayed atomically. Only the newest file may end in a torn write,
//! because each header records the end of the previous file.
//!
//! On open, the log is made durable before anything depends on it (`recovery`). It then starts a
//! new file, so that a hole in synced data is never mistaken for the end of the log. If the disk is
//! full, it appends to the newest file instead, and if that file is full too, it uses the reserve.

mod check;
pub(super) mod frames;
mod markers;
mod pages;
mod parity;
mod protector;
mod recovery;
mod scan;

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::Arc;

use tandem_os::persist::written;
use tandem_protocol::types::Incarnation;
use tandem_replication::recovered_replica::WriteLoss;

pub use self::check::{LogCheck, verify};
use self::markers::{LOSS_NAME, SyncedPosition};
use self::parity::parity_name;
pub use self::protector::LogProtector;
use self::protector::SyncProgress;
use super::files::{LogDirectory, LogFile};
#[cfg(test)]
use super::tests::is_planted;
use crate::durable::log::frames::{FORMAT, HEADER_BYTES, PreviousLogFileInfo, header};
use crate::durable::log::recovery::{LogSegment, RecoveredLog};

const NEW_NAME: &str = "next.log.new";

/// Part of the name of each file that was cut off by damage.
const CUT_INFIX: &str = ".cut-";

/// A file that only reserves space. A start on a full disk removes it, or turns it into a log file.
/// It is slightly larger than a log file, which leaves space for the other writes during startup.
pub const RESERVE_NAME: &str = "reserve";
const RESERVE_SLACK: u64 = 256 << 10;

/// The approximate number of bytes that a start logs before it can free any space. The newest file
/// counts as full if it has less space than this and less than a quarter of its size.
const START_BYTES: u64 = 1 << 20;

/// An error from reading or writing the log.
#[derive(Debug)]
pub enum LogError {
    /// A file has intact records that contradict each other, or an invalid header.
    Corrupt {
        file: String,
        detail: String,
    },
    /// The file has a different format version.
    UnsupportedFormat {
        file: String,
        found: u32,
    },
    /// The file is intact, but contains records or flags of another version of Tandem.
    Unknown {
        file: String,
        detail: String,
    },
    Io {
        file: String,
        error: io::Error,
    },
    /// The disk has no space for the next file. Nothing was written, and the call can be retried.
    Full {
        file: String,
        /// The size of the file that could not be allocated.
        bytes: u64,
    },
}

impl fmt::Display for LogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LogError::Corrupt { file, detail } => {
                write!(f, "the log file {file} is corrupt: {detail}")
            }
            LogError::UnsupportedFormat { file, found } => write!(
                f,
                "the log file {file} has format {found}, but this version reads format {FORMAT}: \
                 run the version of Tandem that wrote it"
            ),
            LogError::Unknown { file, detail } => write!(
                f,
                "the log file {file} was written by another version of Tandem, and this version \
                 cannot read it ({detail}): run that version; nothing was changed"
            ),
            LogError::Io { file, error } => write!(f, "I/O error on the log file {file}: {error}"),
            LogError::Full { file, bytes } => {
                write!(
                    f,
                    "no disk space is left for the log file {file}, which needs {bytes} bytes"
                )
            }
        }
    }
}

impl std::error::Error for LogError {}

impl LogError {
    pub(super) fn corrupt(file: &str, detail: impl Into<String>) -> LogError {
        LogError::Corrupt { file: file.to_owned(), detail: detail.into() }
    }
}

/// The reason why an intact payload cannot be replayed.
#[derive(Debug)]
pub enum ReplayError {
    /// Another version of Tandem wrote the payload.
    Unknown(String),
    /// The payload contradicts earlier payloads.
    Inconsistent(String),
}

impl ReplayError {
    pub(super) fn at(self, file: &str, byte: usize) -> LogError {
        match self {
            ReplayError::Unknown(detail) => LogError::Unknown {
                file: file.to_owned(),
                detail: format!("byte {byte}: {detail}"),
            },
            ReplayError::Inconsistent(detail) => {
                LogError::corrupt(file, format!("at byte {byte}: {detail}"))
            }
        }
    }
}

/// A log that is open for writing.
#[derive(Debug)]
pub struct WriteAheadLog {
    directory: Arc<dyn LogDirectory>,
    file: Box<dyn LogFile>,
    /// The number of the active file.
    number: u64,
    /// Offset of the next frame.
    end: u64,
    bytes: u64,
    /// Older files that still exist, oldest first.
    files: VecDeque<u64>,
    /// The next file, if it could be preallocated.
    spare: Option<Box<dyn LogFile>>,
    /// Whether the reserve file exists.
    reserved: bool,
    file_bytes: u64,
    /// The marker of the synced position, if the disk had space for it.
    synced_marker: Option<Box<dyn LogFile>>,
    progress: Arc<SyncProgress>,
    write_loss: Option<WriteLoss>,
    repaired_files: usize,
}

impl Drop for WriteAheadLog {
    fn drop(&mut self) {
        self.progress.close();
    }
}

impl WriteAheadLog {
    /// Opens the log in `directory`, and passes every payload from file number `from` onwards to
    /// `found`, oldest first. All these payloads are durable on return. Older files are kept until
    /// `remove_below`. After damage beyond repair, only the earlier payloads are passed, and
    /// `write_loss` reports that.
    ///
    /// # Errors
    /// A payload cannot be replayed, or the files cannot be made durable.
    pub fn open(
        directory: Box<dyn LogDirectory>,
        from: u64,
        file_bytes: u64,
        found: impl FnMut(&[u8]) -> Result<(), ReplayError>,
    ) -> Result<WriteAheadLog, LogError> {
        let names = directory.names().map_err(|error| io_error("(log directory)", error))?;
        // A reserve that is truncated, or was sized for smaller files, cannot serve as a log file.
        let reserved = directory.length(RESERVE_NAME).is_ok_and(|it| it >= file_bytes);
        let mut files = numbers(&names);
        let retained = files.split_off(files.partition_point(|&it| it < from));
        let mut opened = RecoveredLog::read(&*directory, from, &retained, found)?;
        if !is_planted(InjectedLogBug::NotSyncedAtOpen) {
            opened.make_durable(&*directory)?;
        }
        let write_loss = markers::read_loss(&*directory);
        let write_loss = write_loss.map_err(|error| io_error(LOSS_NAME, error))?;
        // A crash, or an earlier version, may have left the parity of removed files.
        let unused = numbers_of(&names, ".parity").filter(|&it| it < from).map(parity_name);
        for name in unused.chain(names.iter().filter(|it| *it == pages::REPAIR_NAME).cloned()) {
            pages::remove(&*directory, &name).map_err(|error| io_error(&name, error))?;
        }
        // Starting a file below also makes the marker's directory entry durable.
        let synced_marker = SyncedPosition::open(&*directory).ok();
        let progress = Arc::new(SyncProgress::default());
        opened.segments.iter().for_each(|it| progress.on_synced(it.number, it.end));
        let newest = opened.segments.last();
        let current = ActiveLogFile::begin(&*directory, from, newest, file_bytes, reserved)?;
        let ActiveLogFile { file, number, end, bytes, took_reserve } = current;
        files.extend(opened.segments.iter().map(|it| it.number).filter(|&it| it < number));
        let reserved = reserved && !took_reserve;
        let mut log = WriteAheadLog {
            directory: directory.into(),
            file,
            number,
            end,
            bytes,
            files: files.into(),
            spare: None,
            reserved,
            file_bytes,
            synced_marker,
            progress,
            write_loss,
            repaired_files: opened.segments.iter().filter(|it| it.is_repaired()).count(),
        };
        log.record_synced();
        log.preallocate()?;
        Ok(log)
    }

    /// The background work of this log, for another thread.
    #[must_use]
    pub fn protector(&self) -> LogProtector {
        LogProtector::new(self.directory.clone(), self.progress.clone())
    }

    /// The number of damaged files that `open` has found. An unreported loss counts as one.
    #[must_use]
    pub fn damaged_files(&self) -> usize {
        self.repaired_files.max(usize::from(self.write_loss == Some(WriteLoss::Unreported)))
    }

    /// Whether this log has lost synced writes.
    #[must_use]
    pub fn write_loss(&self) -> Option<WriteLoss> {
        self.write_loss
    }

    /// Durably records that the worker may lack writes that it has acknowledged.
    ///
    /// # Errors
    /// `Full`, or an I/O error.
    pub fn mark_write_loss(&mut self) -> Result<(), LogError> {
        self.store_loss(WriteLoss::Unreported)
    }

    /// A synced record names `incarnation`, whose registration has reported any loss. Call this
    /// before anything is acknowledged.
    ///
    /// # Errors
    /// An I/O error.
    pub fn on_incarnation_synced(&mut self, incarnation: Incarnation) -> Result<(), LogError> {
        match self.write_loss {
            Some(WriteLoss::Unreported) => self.store_loss(WriteLoss::Before(incarnation)),
            Some(WriteLoss::Before(_)) | None => Ok(()),
        }
    }

    fn store_loss(&mut self, loss: WriteLoss) -> Result<(), LogError> {
        markers::write_loss(&*self.directory, loss).map_err(|it| write_error(LOSS_NAME, it))?;
        self.write_loss = Some(loss);
        Ok(())
    }

    /// The number of the active file.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Appends a frame, which is durable after `sync`.
    ///
    /// # Errors
    /// `Full`: nothing was appended, and the call can be retried. After any other error the log
    /// must not be used again.
    pub fn append(&mut self, payload: &[u8]) -> Result<(), LogError> {
        let needed = frames::frame_bytes(payload.len());
        if self.end + needed > self.bytes {
            self.roll(needed)?;
        }
        let frame = frames::encode(self.number, self.end, payload);
        let written = self.file.write_at(self.end, &frame);
        written.map_err(|error| io_error(&name_of(self.number), error))?;
        self.end += needed;
        Ok(())
    }

    /// Makes all appended frames durable.
    ///
    /// # Errors
    /// As for `append`. A failed sync is never retried: a second sync may succeed even though the
    /// first one lost pages.
    pub fn sync(&mut self) -> Result<(), LogError> {
        let mut synced = self.file.sync();
        if synced.is_err() && is_planted(InjectedLogBug::SyncTriedAgain) {
            synced = self.file.sync();
        }
        synced.map_err(|error| io_error(&name_of(self.number), error))?;
        self.record_synced();
        Ok(())
    }

    /// Publishes that everything appended so far is durable.
    fn record_synced(&mut self) {
        let position = SyncedPosition { number: self.number, end: self.end };
        // An older position is still a lower bound, so a failure is not an error of the log.
        self.synced_marker.take_if(|file| position.write(&mut **file).is_err());
        self.progress.on_synced(self.number, self.end);
    }

    /// Whether the next file is preallocated, so that `cut` needs no free space.
    #[must_use]
    pub fn can_cut(&self) -> bool {
        self.spare.is_some()
    }

    /// Rotates to a new file and returns its number. All earlier frames are then durable, and are
    /// in older files.
    ///
    /// # Errors
    /// As for `append`.
    pub fn cut(&mut self) -> Result<u64, LogError> {
        self.roll(0)?;
        Ok(self.number)
    }

    /// Removes the files below `number`, whose content is covered by a checkpoint.
    ///
    /// # Errors
    /// An I/O error. A later call removes the remaining files.
    pub fn remove_below(&mut self, number: u64) -> Result<(), LogError> {
        while let Some(&oldest) = self.files.front().filter(|&&oldest| oldest < number) {
            let name = name_of(oldest);
            self.progress.on_removed(oldest);
            for name in [parity_name(oldest), name] {
                pages::remove(&*self.directory, &name).map_err(|error| io_error(&name, error))?;
            }
            self.files.pop_front();
        }
        self.preallocate()
    }

    /// Bytes in the log's files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files.len() as u64 * self.file_bytes + self.end
    }

    fn roll(&mut self, needed: u64) -> Result<(), LogError> {
        self.sync()?;
        let bytes = self.file_bytes.max(HEADER_BYTES as u64 + needed);
        let spare = self.spare.take().filter(|_| bytes == self.file_bytes);
        self.file = begin(&*self.directory, self.number + 1, self.end, bytes, spare)?;
        self.files.push_back(self.number);
        self.number += 1;
        self.end = HEADER_BYTES as u64;
        self.bytes = bytes;
        self.record_synced();
        self.preallocate()
    }

    /// Preallocates the next file and the reserve, as far as the disk has space.
    ///
    /// # Errors
    /// An I/O error other than a full disk.
    pub fn preallocate(&mut self) -> Result<(), LogError> {
        if self.synced_marker.is_none() {
            self.synced_marker = SyncedPosition::open(&*self.directory).ok();
            if let Some(file) = &mut self.synced_marker {
                // The next sync records the real position, and handles a failure.
                let _ = SyncedPosition { number: self.number, end: 0 }.write(&mut **file);
            }
        }
        let create = |name, bytes| match self.directory.create(name, bytes) {
            Ok(file) => Ok(Some(file)),
            Err(error) if is_full(&error) => Ok(None),
            Err(error) => Err(io_error(name, error)),
        };
        if self.spare.is_none() {
            self.spare = create(NEW_NAME, self.file_bytes)?;
        }
        if !self.reserved {
            self.reserved = create(RESERVE_NAME, self.file_bytes + RESERVE_SLACK)?.is_some();
        }
        Ok(())
    }
}

/// The file to which a newly opened log appends.
struct ActiveLogFile {
    file: Box<dyn LogFile>,
    number: u64,
    end: u64,
    bytes: u64,
    took_reserve: bool,
}

impl ActiveLogFile {
    /// Chooses, in order of preference: a new file, the free space of the newest file, or a new
    /// file made from the reserve.
    fn begin(
        directory: &dyn LogDirectory,
        from: u64,
        newest: Option<&LogSegment>,
        file_bytes: u64,
        reserved: bool,
    ) -> Result<ActiveLogFile, LogError> {
        let (number, end_before) = newest.map_or((from, 0), |it| (it.number + 1, it.end));
        let new = |file, bytes, took_reserve| ActiveLogFile {
            file,
            number,
            end: HEADER_BYTES as u64,
            bytes,
            took_reserve,
        };
        // An earlier process preallocated this file, and wrote at most a header to it.
        let is_preallocated = directory.length(NEW_NAME).is_ok_and(|it| it == file_bytes);
        let preallocated = if is_preallocated { open_spare(directory) } else { Ok(None) };
        let preallocated = preallocated.map_err(|error| io_error(NEW_NAME, error))?;
        let full = match begin(directory, number, end_before, file_bytes, preallocated) {
            Ok(file) => return Ok(new(file, file_bytes, false)),
            Err(error @ LogError::Full { .. }) => error,
            Err(error) => return Err(error),
        };
        let left = newest.map_or(0, |it| it.bytes.saturating_sub(it.end));
        if reserved && left < START_BYTES.min(file_bytes / 4) {
            let take = || {
                let bytes = directory.length(RESERVE_NAME)?;
                directory.rename(RESERVE_NAME, NEW_NAME)?;
                Ok((open_spare(directory)?, bytes))
            };
            let (spare, bytes) = take().map_err(|error| io_error(RESERVE_NAME, error))?;
            let file = begin(directory, number, end_before, bytes, spare)?;
            return Ok(new(file, bytes, true));
        }
        let Some(newest) = newest else { return Err(full) };
        let name = name_of(newest.number);
        let file = directory.open(&name).map_err(|error| io_error(&name, error))?;
        let LogSegment { number, end, bytes, .. } = *newest;
        Ok(ActiveLogFile { file, number, end, bytes, took_reserve: false })
    }
}

/// Opens the preallocated file. If it is damaged, removes it: its garbage could pass for a corrupt
/// frame.
fn open_spare(directory: &dyn LogDirectory) -> io::Result<Option<Box<dyn LogFile>>> {
    if directory.read(NEW_NAME).is_ok_and(|it| written(&it) <= HEADER_BYTES) {
        return directory.open(NEW_NAME).map(Some);
    }
    directory.remove(NEW_NAME).map(|()| None)
}

/// Whether `remove_remains` has anything to remove, now or once the loss is reported.
///
/// # Errors
/// An I/O error.
pub fn has_remains(directory: &dyn LogDirectory) -> io::Result<bool> {
    Ok(directory.names()?.iter().any(|it| it == LOSS_NAME || it.contains(CUT_INFIX)))
}

/// Removes the files that damage has cut off, and the record of the loss. Does nothing and returns
/// false while the loss is unreported.
///
/// # Errors
/// An I/O error.
pub fn remove_remains(directory: &dyn LogDirectory) -> io::Result<bool> {
    if markers::read_loss(directory)? == Some(WriteLoss::Unreported) {
        return Ok(false);
    }
    for name in directory.names()?.iter().filter(|it| it.contains(CUT_INFIX)) {
        directory.remove(name)?;
    }
    pages::remove(directory, LOSS_NAME).map(|()| true)
}

/// As `io_error`, for a write that can be retried once the disk has space.
fn write_error(file: &str, error: io::Error) -> LogError {
    match is_full(&error) {
        true => LogError::Full { file: file.to_owned(), bytes: pages::PAGE_BYTES as u64 },
        false => io_error(file, error),
    }
}

pub(super) fn name_of(number: u64) -> String {
    format!("{number:016x}.log")
}

pub(super) fn io_error(file: &str, error: io::Error) -> LogError {
    LogError::Io { file: file.to_owned(), error }
}

/// Whether the disk or the user's quota is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The numbers of the log's files, ascending.
fn numbers(names: &[String]) -> Vec<u64> {
    let mut numbers: Vec<u64> = numbers_of(names, ".log").collect();
    numbers.sort_unstable();
    numbers
}

fn numbers_of(names: &[String], suffix: &str) -> impl Iterator<Item = u64> {
    let digits = names.iter().filter_map(move |name| name.strip_suffix(suffix));
    digits.filter(|it| it.len() == 16).filter_map(|it| u64::from_str_radix(it, 16).ok())
}

/// Writes a new file's header and renames the file into place, both durably. Uses `spare` if given,
/// and otherwise allocates a file. The file has no frames yet, so the call can be retried after a
/// full disk.
fn begin(
    directory: &dyn LogDirectory,
    number: u64,
    end_before: u64,
    bytes: u64,
    spare: Option<Box<dyn LogFile>>,
) -> Result<Box<dyn LogFile>, LogError> {
    let make = || {
        let mut file = match spare {
            Some(spare) => spare,
            None => directory.create(NEW_NAME, bytes)?,
        };
        file.write_at(0, &header(number, PreviousLogFileInfo { end: end_before, synced: true }))?;
        file.sync()?;
        directory.rename(NEW_NAME, &name_of(number))?;
        directory.sync()?;
        Ok(file)
    };
    make().map_err(|error| match error {
        error if is_full(&error) => LogError::Full { file: name_of(number), bytes },
        error => io_error(&name_of(number), error),
    })
}

/// Bugs that tests plant to prove that they detect them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum InjectedLogBug {
    /// Opening the log trusts content that may exist only in the page cache.
    NotSyncedAtOpen,
    /// A failed sync is retried, and succeeds.
    SyncTriedAgain,
    /// Recovery takes any hole in the newest file for a torn write.
    DamageCountsAsTornTail,
}

#[cfg(not(test))]
const fn is_planted(_: InjectedLogBug) -> bool {
    false
}
