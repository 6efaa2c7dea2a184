//! The change log of a segment: an append-only file of checksummed records.
//!
//! ```text
//!   header:  magic (8), format (4), 0 (4)
//!   records: length (4), xxh3 of the payload, seeded with its offset (8), payload (postcard)
//! ```
//!
//! Numbers are little-endian. Only the changes before a `Complete` record are restorable. They are
//! synced before that record is written, so an invalid record before a valid `Complete` is
//! corruption, never an interrupted write. All other records may be compressed.

use std::fs::{File, TryLockError};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tandem_protocol::encoding::describe;
use tandem_protocol::message::SetRevision;
use tandem_protocol::row::{LeaseId, ValueKind};
use tandem_protocol::types::{Key, KeySet, Revision, Value};
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use super::super::compression;
use super::super::file::BLOCK_BYTES_MAX;

/// The magic, format 1 and four reserved bytes.
const HEADER: &[u8; 16] = b"TANDEMCH\x01\0\0\0\0\0\0\0";
/// The offset of the first record.
pub const START: u64 = HEADER.len() as u64;

/// The length and the checksum before each payload.
const FRAME_BYTES: usize = 12;
/// Bytes that are read at a time when the file is searched or hashed.
const STEP_BYTES: u64 = 1 << 20;

/// A record of the log. Times are Unix times in milliseconds.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum ArchiveRecord {
    /// Changes of one key set, in commit order. A transaction may span several records.
    Changes { set: KeySet, changes: Vec<ArchivedChange> },
    /// A checkpoint: every change committed before `at` is in an earlier record. The watch resumes
    /// from `position`.
    Complete { at: u64, position: String },
    /// Like `Changes`, if a key has a lease or is a collection, which only format 2 allows.
    AttachedChanges { set: KeySet, changes: Vec<ArchivedRow> },
    /// Precedes each checkpoint at format 2: the ordered cuts since the last one (rule 42).
    Cuts {
        cuts: Vec<ArchivedCut>,
        /// A server was too old to hold its commits.
        lacks_holds: bool,
        /// All changes in earlier records were requested before this time.
        written_at: u64,
    },
}

/// A cut that respects the real-time order of writes, and has none that was requested after `at`.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ArchivedCut {
    pub at: u64,
    /// The revisions that differ from the previous cut.
    pub advanced: Vec<SetRevision>,
}

impl ArchiveRecord {
    pub fn of_rows(set: KeySet, rows: Vec<ArchivedRow>) -> ArchiveRecord {
        if rows.iter().any(|it| it.lease.is_some() || it.kind.is_collection()) {
            return ArchiveRecord::AttachedChanges { set, changes: rows };
        }
        ArchiveRecord::Changes { set, changes: rows.into_iter().map(|it| it.change).collect() }
    }

    /// The inverse of `of_rows`; none for a record without changes.
    pub fn into_rows(self) -> Option<(KeySet, Vec<ArchivedRow>)> {
        match self {
            ArchiveRecord::Changes { set, changes } => {
                let rows = changes.into_iter().map(|change| ArchivedRow {
                    change,
                    lease: None,
                    kind: ValueKind::String,
                });
                Some((set, rows.collect()))
            }
            ArchiveRecord::AttachedChanges { set, changes } => Some((set, changes)),
            ArchiveRecord::Complete { .. } | ArchiveRecord::Cuts { .. } => None,
        }
    }
}

/// The variant index of `ArchiveRecord::Complete` in its encoding.
const COMPLETE_TAG: u8 = 1;

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ArchivedChange {
    pub key: Key,
    /// None for a delete.
    pub value: Option<Value>,
    pub revision: Revision,
    /// The commit time.
    pub at: u64,
    /// The TTL, counted from `at`.
    pub lifetime_ms: Option<u64>,
}

/// A change of a key or, at format 2, of a resident system row or a page.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct ArchivedRow {
    pub change: ArchivedChange,
    pub lease: Option<LeaseId>,
    pub kind: ValueKind,
}

/// Whether the file is a change log.
pub fn has_header(path: &Path) -> bool {
    ArchiveLogReader::open(path).is_ok()
}

/// Keeps a second archiver out of the log, even if the archive's lock file was deleted.
fn lock(file: &File) -> io::Result<()> {
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(io::Error::other("another archiver is writing it")),
        Ok(()) | Err(TryLockError::Error(_)) => Ok(()),
    }
}

pub struct ArchiveLogWriter {
    out: BufWriter<File>,
    offset: u64,
    synced: u64,
}

impl ArchiveLogWriter {
    pub fn create(path: &Path) -> io::Result<ArchiveLogWriter> {
        let mut file = File::create_new(path)?;
        lock(&file)?;
        file.write_all(HEADER)?;
        file.sync_all()?;
        Ok(ArchiveLogWriter { out: BufWriter::new(file), offset: START, synced: START })
    }

    /// Continues after the `Complete` record at `checkpoint`, and truncates the rest of the file.
    pub fn reopen(path: &Path, checkpoint: Range<u64>) -> io::Result<ArchiveLogWriter> {
        let mut file = File::options().read(true).write(true).open(path)?;
        lock(&file)?;
        // The record may be only in the page cache, even marked clean after a failed sync.
        let mut record = vec![0; (checkpoint.end - checkpoint.start) as usize];
        file.read_exact_at(&mut record, checkpoint.start)?;
        file.write_all_at(&record, checkpoint.start)?;
        file.set_len(checkpoint.end)?;
        file.sync_all()?;
        file.seek(SeekFrom::End(0))?;
        let offset = checkpoint.end;
        Ok(ArchiveLogWriter { out: BufWriter::new(file), offset, synced: offset })
    }

    pub fn append(&mut self, record: &ArchiveRecord) -> io::Result<()> {
        let mut payload = postcard::to_vec(record).map_err(io::Error::other)?;
        // After a fault, a reader searches the raw bytes for checkpoints.
        if !matches!(record, ArchiveRecord::Complete { .. }) {
            payload = compression::compress(payload)?;
        }
        let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
        self.out.write_all(&length.to_le_bytes())?;
        self.out.write_all(&xxh3_64_with_seed(&payload, self.offset).to_le_bytes())?;
        self.out.write_all(&payload)?;
        self.offset += FRAME_BYTES as u64 + u64::from(length);
        Ok(())
    }

    /// Makes all records durable, and returns the length of the file.
    pub fn sync(&mut self) -> io::Result<u64> {
        if self.synced < self.offset {
            self.out.flush()?;
            self.out.get_ref().sync_data()?;
            self.synced = self.offset;
        }
        Ok(self.synced)
    }

    /// Truncates the file to `length`, and closes it.
    pub fn close(self, length: u64) -> io::Result<()> {
        let (file, _buffered) = self.out.into_parts();
        file.set_len(length)?;
        file.sync_all()
    }
}

fn decode(stored: Vec<u8>) -> io::Result<ArchiveRecord> {
    postcard::from_bytes(&compression::decompress(stored)?)
        .map_err(|error| io::Error::other(describe(&error)))
}

/// Why a record cannot be read.
#[derive(Debug)]
pub enum ArchiveLogError {
    /// The file ends inside the record.
    Short,
    /// The checksum does not match.
    Invalid,
    /// The checksum matches, but the payload is not a record.
    Undecodable(String),
    Io(io::Error),
}

impl From<io::Error> for ArchiveLogError {
    fn from(error: io::Error) -> ArchiveLogError {
        // An archiver truncates the log to its last checkpoint when it starts or stops.
        if error.kind() == io::ErrorKind::UnexpectedEof {
            ArchiveLogError::Short
        } else {
            ArchiveLogError::Io(error)
        }
    }
}

/// Reads the log up to the length that it had when it was opened.
pub struct ArchiveLogReader {
    input: BufReader<File>,
    path: PathBuf,
    offset: u64,
    length: u64,
}

impl ArchiveLogReader {
    pub fn open(path: &Path) -> Result<ArchiveLogReader, String> {
        let unreadable = |error| format!("cannot read {}: {error}", path.display());
        let file = File::open(path).map_err(unreadable)?;
        let length = file.metadata().map_err(unreadable)?.len();
        if length < START {
            return Err(format!("{} is truncated inside its header", path.display()));
        }
        let mut input = BufReader::new(file);
        let mut header = [0; HEADER.len()];
        input.read_exact(&mut header).map_err(unreadable)?;
        if &header != HEADER {
            return Err(format!("{} has a corrupt header or a newer format", path.display()));
        }
        Ok(ArchiveLogReader { input, path: path.to_owned(), offset: START, length })
    }

    /// The offset after the last record that was read.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    pub fn length(&self) -> u64 {
        self.length
    }

    /// The next record, or none at the end of the file. No record can be read after a fault.
    pub fn next(&mut self) -> Result<Option<ArchiveRecord>, ArchiveLogError> {
        if self.offset == self.length {
            return Ok(None);
        }
        let mut length = [0; 4];
        let mut sum = [0; 8];
        self.input.read_exact(&mut length)?;
        self.input.read_exact(&mut sum)?;
        let length = u32::from_le_bytes(length);
        let sum = u64::from_le_bytes(sum);
        let end = self.offset + FRAME_BYTES as u64 + u64::from(length);
        if end > self.length {
            return Err(ArchiveLogError::Short);
        }
        // Format 1 archivers wrote records of any size. A corrupt length must not be allocated.
        if length > BLOCK_BYTES_MAX && self.checksum(self.offset, end)? != sum {
            return Err(ArchiveLogError::Invalid);
        }
        let mut payload = vec![0; length as usize];
        self.input.read_exact(&mut payload)?;
        if xxh3_64_with_seed(&payload, self.offset) != sum {
            return Err(ArchiveLogError::Invalid);
        }
        let record = decode(payload).map_err(|it| ArchiveLogError::Undecodable(it.to_string()))?;
        self.offset = end;
        Ok(Some(record))
    }

    /// The record at `offset`, which an earlier pass found valid.
    pub fn read_at(&mut self, offset: u64) -> Result<ArchiveRecord, String> {
        // A relative seek keeps the buffer for records that are close to each other.
        let by = offset.cast_signed().wrapping_sub(self.offset.cast_signed());
        self.offset = offset;
        let read =
            self.input.seek_relative(by).map_err(ArchiveLogError::from).and_then(|()| self.next());
        read.and_then(|it| it.ok_or(ArchiveLogError::Short)).map_err(|fault| self.describe(&fault))
    }

    /// Like `read_at`, for a record with changes.
    pub fn read_rows_at(&mut self, offset: u64) -> Result<(KeySet, Vec<ArchivedRow>), String> {
        let rows = self.read_at(offset)?.into_rows();
        rows.ok_or_else(|| format!("{} changed while it was read", self.path.display()))
    }

    pub fn describe(&self, fault: &ArchiveLogError) -> String {
        let path = self.path.display();
        let offset = self.offset;
        match fault {
            ArchiveLogError::Short => {
                format!("{path} is corrupt at byte {offset} (invalid record length)")
            }
            ArchiveLogError::Invalid => {
                format!("{path} is corrupt at byte {offset} (checksum mismatch)")
            }
            ArchiveLogError::Undecodable(cause) => {
                format!("{path} is corrupt at byte {offset} (cannot decode the record: {cause})")
            }
            ArchiveLogError::Io(error) => format!("cannot read {path} at byte {offset}: {error}"),
        }
    }

    /// The checksum of the record from `offset` to `end`, computed in bounded memory.
    fn checksum(&self, offset: u64, end: u64) -> io::Result<u64> {
        let mut hasher = Xxh3::with_seed(offset);
        for start in (offset + FRAME_BYTES as u64..end).step_by(STEP_BYTES as usize) {
            hasher.update(&self.bytes(start..end.min(start + STEP_BYTES))?);
        }
        Ok(hasher.digest())
    }

    fn bytes(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.input.get_ref().read_exact_at(&mut bytes, range.start)?;
        Ok(bytes)
    }

    /// Whether the file ends with a zero, as it does if a power failure left blocks unwritten.
    pub fn ends_with_zero(&self) -> Result<bool, ArchiveLogError> {
        Ok(self.bytes(self.length - 1..self.length)? == [0])
    }

    /// After a fault: whether the rest of the file has an intact `Complete` record. The checksum
    /// covers the offset, so a value that contains a copy of a record does not match.
    pub fn has_checkpoint_ahead(&self) -> Result<bool, ArchiveLogError> {
        /// The frame, the tag and two varints.
        const PREFIX_BYTES_MAX: u64 = FRAME_BYTES as u64 + 1 + 10 + 5;
        for start in (self.offset..self.length).step_by(STEP_BYTES as usize) {
            let window =
                self.bytes(start..self.length.min(start + STEP_BYTES + PREFIX_BYTES_MAX))?;
            for index in 0..window.len().min(STEP_BYTES as usize) {
                if self.is_checkpoint(start + index as u64, &window[index..])? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Whether an intact `Complete` record is at `offset`, where the file has `prefix`.
    fn is_checkpoint(&self, offset: u64, prefix: &[u8]) -> io::Result<bool> {
        let Some((frame, [COMPLETE_TAG, fields @ ..])) = prefix.split_at_checked(FRAME_BYTES)
        else {
            return Ok(false);
        };
        let Ok(((_at, text_bytes), text)) = postcard::take_from_bytes::<(u64, u32)>(fields) else {
            return Ok(false);
        };
        let length = (1 + fields.len() - text.len()) as u64 + u64::from(text_bytes);
        let end = offset + FRAME_BYTES as u64 + length;
        // In the faulty record, the length field itself may be corrupt.
        let has_length = offset == self.offset || frame[..4] == length.to_le_bytes()[..4];
        Ok(has_length
            && end <= self.length
            && frame[4..] == self.checksum(offset, end)?.to_le_bytes())
    }
}
