//! The write-ahead log: a sequence of batches in preallocated files of a fixed size. Every
//! acknowledgement of a worker depends on it.
//!
//! ```text
//!   00000000000000a1.log   header | frame | frame | ... | zeros
//!   00000000000000a2.log   header | frame | ...         <- active file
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

pub(super) mod frames;
mod recovery;

use std::collections::VecDeque;
use std::fmt;
use std::io;

use super::files::{LogDirectory, LogFile};
#[cfg(test)]
use super::tests::is_planted;
use crate::durable::log::frames::{FORMAT, HEADER_BYTES, PreviousLogFileInfo, header};
use crate::durable::log::recovery::{LogSegment, RecoveredLog};

const NEW_NAME: &str = "next.log.new";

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
    /// A file is missing or corrupt.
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
    directory: Box<dyn LogDirectory>,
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
}

impl WriteAheadLog {
    /// Opens the log in `directory`, and passes every payload from file number `from` onwards to
    /// `found`, oldest first. All these payloads are durable on return. Older files are kept until
    /// `forget_below`.
    ///
    /// # Errors
    /// The files are corrupt, or cannot be made durable. At most torn writes have been removed by
    /// then.
    pub fn open(
        directory: Box<dyn LogDirectory>,
        from: u64,
        file_bytes: u64,
        found: impl FnMut(&[u8]) -> Result<(), ReplayError>,
    ) -> Result<WriteAheadLog, LogError> {
        let names = directory.names().map_err(|error| io_error("(log directory)", error))?;
        // A reserve that is truncated, or was sized for smaller files, cannot serve as a log file.
        let reserved = directory.length(RESERVE_NAME).is_ok_and(|it| it >= file_bytes);
        let numbers = numbers(&names);
        let retained: Vec<u64> = numbers.iter().copied().filter(|&it| it >= from).collect();
        check_complete(&retained, from)?;
        let mut opened = RecoveredLog::read(&*directory, &retained, found)?;
        if !is_planted(InjectedLogBug::NotSyncedAtOpen) {
            opened.make_durable(&*directory)?;
        }
        let newest = opened.segments.last();
        let current = ActiveLogFile::begin(&*directory, from, newest, file_bytes, reserved)?;
        let ActiveLogFile { file, number, end, bytes, took_reserve } = current;
        let files = numbers.into_iter().filter(|&it| it < number).collect();
        let reserved = reserved && !took_reserve;
        let mut log = WriteAheadLog {
            directory,
            file,
            number,
            end,
            bytes,
            files,
            spare: None,
            reserved,
            file_bytes,
        };
        log.preallocate()?;
        Ok(log)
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
        synced.map_err(|error| io_error(&name_of(self.number), error))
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
            self.directory.remove(&name).map_err(|error| io_error(&name, error))?;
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
        self.preallocate()
    }

    /// Preallocates the next file and the reserve, as far as the disk has space.
    ///
    /// # Errors
    /// An I/O error other than a full disk.
    pub fn preallocate(&mut self) -> Result<(), LogError> {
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
        let preallocated = is_preallocated.then(|| directory.open(NEW_NAME)).transpose();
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
                Ok((directory.open(NEW_NAME)?, bytes))
            };
            let (spare, bytes) = take().map_err(|error| io_error(RESERVE_NAME, error))?;
            let file = begin(directory, number, end_before, bytes, Some(spare))?;
            return Ok(new(file, bytes, true));
        }
        let Some(newest) = newest else { return Err(full) };
        let name = name_of(newest.number);
        let file = directory.open(&name).map_err(|error| io_error(&name, error))?;
        let LogSegment { number, end, bytes, .. } = *newest;
        Ok(ActiveLogFile { file, number, end, bytes, took_reserve: false })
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
    let mut numbers: Vec<u64> = names
        .iter()
        .filter_map(|name| name.strip_suffix(".log"))
        .filter(|digits| digits.len() == 16)
        .filter_map(|digits| u64::from_str_radix(digits, 16).ok())
        .collect();
    numbers.sort_unstable();
    numbers
}

/// Checks that no file from `from` onwards is missing. A new log has no files.
fn check_complete(retained: &[u64], from: u64) -> Result<(), LogError> {
    let missing = match retained {
        [] if from <= 1 => None,
        [] => Some(from),
        [first, ..] if *first != from => Some(from),
        retained => retained.windows(2).find(|pair| pair[1] != pair[0] + 1).map(|pair| pair[0] + 1),
    };
    missing.map_or(Ok(()), |number| Err(LogError::corrupt(&name_of(number), "the file is missing")))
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
}

#[cfg(not(test))]
const fn is_planted(_: InjectedLogBug) -> bool {
    false
}
