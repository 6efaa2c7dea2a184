//! The write-ahead log: one sequence of batches, in files of a fixed size. Every acknowledgement of
//! a worker depends on it.
//!
//! ```text
//!   00000000000000a1.log   header | frame | frame | ... | zeros
//!   00000000000000a2.log   header | frame | ...         <- written to
//!   next.log.new           the space of the next file
//!   reserve                space for a start on a full disk
//! ```
//!
//! A file has its space and its header on the disk before it gets its name. The space of the next
//! file is allocated ahead: if other programs fill the disk, the log can still take the writes that
//! free space. A frame is a batch, and is read back in full or not at all. Only the newest file may
//! end in a torn write, because each file names the end of the one before it.
//!
//! A log that is opened is made durable before anything depends on it (`opening`). It then begins a
//! new file, so that a hole in synced data is never taken for the end of the log. It continues in
//! the newest file only if there is no space for a new one. The reserve is for a start that finds
//! no space in the newest file either.

pub(super) mod frames;
mod recovery;

use std::collections::VecDeque;
use std::fmt;
use std::io;

use super::files::{LogDirectory, LogFile};
#[cfg(test)]
use super::tests::is_planted;
use crate::durable::log::frames::{FORMAT, HEADER_BYTES, Predecessor, header};
use crate::durable::log::recovery::{LogSegment, RecoveredLog};

const NEW_NAME: &str = "next.log.new";

/// A file that only reserves space. A start on a full disk removes it, or uses it as a log file.
/// It is slightly larger than a log file, which leaves space for the other writes of that start.
pub const RESERVE_NAME: &str = "reserve";
const RESERVE_SLACK: u64 = 256 << 10;

/// A start writes about this many bytes before anything can free space. A newest file with less
/// space counts as full. A quarter of a file is enough in any case.
const START_BYTES: u64 = 1 << 20;

/// Why a log cannot be read.
#[derive(Debug)]
pub enum LogError {
    /// A file is missing, or is not what was written.
    Corrupt {
        file: String,
        detail: String,
    },
    /// The file has the format of another version of the program.
    UnsupportedFormat {
        file: String,
        found: u32,
    },
    /// The file is intact, but has content of another version of the program.
    Unknown {
        file: String,
        detail: String,
    },
    Io {
        file: String,
        error: io::Error,
    },
    /// There is no space for the next file. Nothing was written, and the same call may be repeated
    /// once there is space.
    Full {
        file: String,
        /// The size of that file.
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

/// Why an intact payload is refused.
#[derive(Debug)]
pub enum ReplayError {
    /// Another version of the program wrote it.
    Unknown(String),
    /// It contradicts the payloads before it.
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
pub struct Log {
    directory: Box<dyn LogDirectory>,
    file: Box<dyn LogFile>,
    /// The number of the file that is written to.
    number: u64,
    /// Offset of the next frame.
    end: u64,
    bytes: u64,
    /// Older files that still exist, oldest first.
    files: VecDeque<u64>,
    /// The next file, if its space could be allocated ahead.
    spare: Option<Box<dyn LogFile>>,
    /// The reserve exists.
    reserved: bool,
    file_bytes: u64,
}

impl Log {
    /// Opens the log in `folder` and passes every payload from file number `from` on to `found`,
    /// oldest first. Older files stay until `forget_below`. All these payloads are durable when
    /// this returns.
    ///
    /// # Errors
    /// The files are not what was written, or cannot be made durable. Only torn writes may have
    /// been changed by then.
    pub fn open(
        directory: Box<dyn LogDirectory>,
        from: u64,
        file_bytes: u64,
        found: impl FnMut(&[u8]) -> Result<(), ReplayError>,
    ) -> Result<Log, LogError> {
        let names = directory.names().map_err(|error| io_error("(log directory)", error))?;
        // A reserve that was cut short, or made for smaller files, has no space for a file.
        let reserved = directory.length(RESERVE_NAME).is_ok_and(|it| it >= file_bytes);
        let numbers = numbers(&names);
        let retained: Vec<u64> = numbers.iter().copied().filter(|&it| it >= from).collect();
        check_complete(&retained, from)?;
        let mut opened = RecoveredLog::read(&*directory, &retained, found)?;
        if !is_planted(Bug::NotSyncedAtOpen) {
            opened.make_durable(&*directory)?;
        }
        let newest = opened.segments.last();
        let current = ActiveFile::begin(&*directory, from, newest, file_bytes, reserved)?;
        let ActiveFile { file, number, end, bytes, took_reserve } = current;
        let files = numbers.into_iter().filter(|&it| it < number).collect();
        let reserved = reserved && !took_reserve;
        let mut log =
            Log { directory, file, number, end, bytes, files, spare: None, reserved, file_bytes };
        log.preallocate()?;
        Ok(log)
    }

    /// The number of the file that is written to.
    #[must_use]
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Appends a frame, which is durable after `sync`.
    ///
    /// # Errors
    /// There is no space, and nothing was appended; or the disk refused, and the log must not be
    /// used again.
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

    /// Returns once everything appended is on the disk.
    ///
    /// # Errors
    /// As for `append`. A failed sync is never repeated: the second one may succeed although the
    /// first one lost pages.
    pub fn sync(&mut self) -> Result<(), LogError> {
        let mut synced = self.file.sync();
        if synced.is_err() && is_planted(Bug::SyncTriedAgain) {
            synced = self.file.sync();
        }
        synced.map_err(|error| io_error(&name_of(self.number), error))
    }

    /// Begins a new file and returns its number. Everything appended before is then durable, and is
    /// in older files.
    ///
    /// # Errors
    /// As for `append`.
    pub fn cut(&mut self) -> Result<u64, LogError> {
        self.roll(0)?;
        Ok(self.number)
    }

    /// Removes the files below `number`, because a checkpoint has their content.
    ///
    /// # Errors
    /// The disk refused; a later call removes the files.
    pub fn forget_below(&mut self, number: u64) -> Result<(), LogError> {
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

    /// Allocates the next file and the reserve ahead, as far as there is space.
    fn preallocate(&mut self) -> Result<(), LogError> {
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

/// The file in which an opened log continues.
struct ActiveFile {
    file: Box<dyn LogFile>,
    number: u64,
    end: u64,
    bytes: u64,
    took_reserve: bool,
}

impl ActiveFile {
    /// A new file if there is space; otherwise the newest file if it has space; otherwise a new
    /// file in the space of the reserve.
    fn begin(
        directory: &dyn LogDirectory,
        from: u64,
        newest: Option<&LogSegment>,
        file_bytes: u64,
        reserved: bool,
    ) -> Result<ActiveFile, LogError> {
        let (number, end_before) = newest.map_or((from, 0), |it| (it.number + 1, it.end));
        let new = |file, bytes, took_reserve| ActiveFile {
            file,
            number,
            end: HEADER_BYTES as u64,
            bytes,
            took_reserve,
        };
        // An earlier process allocated this file ahead, and wrote at most a header to it.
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
        Ok(ActiveFile { file, number, end, bytes, took_reserve: false })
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

/// No file from `from` on may be missing. A log that was never written to has no files.
fn check_complete(retained: &[u64], from: u64) -> Result<(), LogError> {
    let missing = match retained {
        [] if from <= 1 => None,
        [] => Some(from),
        [first, ..] if *first != from => Some(from),
        retained => retained.windows(2).find(|pair| pair[1] != pair[0] + 1).map(|pair| pair[0] + 1),
    };
    missing.map_or(Ok(()), |number| Err(LogError::corrupt(&name_of(number), "the file is missing")))
}

/// Writes the file's header and gives the file its name, both durably. It uses `spare`, or
/// allocates a file. The file has no other content yet, so a call that found no space may be
/// repeated.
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
        file.write_at(0, &header(number, Predecessor { end: end_before, synced: true }))?;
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

/// Bugs that tests plant to show that they find them.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Bug {
    /// An open trusts content that may be in the page cache only.
    NotSyncedAtOpen,
    /// A failed sync is repeated, and succeeds.
    SyncTriedAgain,
}

#[cfg(not(test))]
const fn is_planted(_: Bug) -> bool {
    false
}
