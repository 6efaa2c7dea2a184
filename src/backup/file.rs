//! The file format of one key set in a backup.
//!
//! ```text
//!   header: magic (8), format (4), key set (2), 0 (2)
//!   blocks: length (4), xxh3 of the payload, seeded with its position (8), payload (postcard)
//! ```
//!
//! Numbers are little-endian. A later block overrides earlier versions of its keys. The last block
//! holds the revision of the snapshot, so a truncated file is detected. In format 4, payloads may
//! be compressed.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tandem_os::scheduler::yield_cpu;
use tandem_protocol::encoding::describe;
use tandem_protocol::row::ValueKind;
use tandem_protocol::types::{Key, KeySet, Record, Revision};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::row::{self, SavedRow};
use crate::{BackupError, compression};

const MAGIC: &[u8; 8] = b"TANDEMBK";
/// The files of a cluster of format 1, without and with TTLs.
const FORMAT: u32 = 1;
const FORMAT_WITH_TTLS: u32 = 2;
/// The files that this version writes.
const FORMAT_WITH_ROWS: u32 = 3;
const FORMAT_COMPRESSED: u32 = 4;
const HEADER_BYTES: usize = 16;
/// Enough for a full scan page plus the largest record.
pub const BLOCK_BYTES_MAX: u32 = 66 << 20;

/// The bytes that are read or written before the thread yields the CPU.
const STEP_BYTES: usize = 128 << 10;

/// Smaller blocks are buffered.
const BUFFER_BYTES: usize = 8 << 10;

/// `write_rows` starts a new block before a block exceeds this size.
const ROWS_BYTES_MAX: usize = 1 << 20;

/// A block of a key set's file. The variants are encoded by position, so the enum is append-only.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum BackupBlock {
    Records(Vec<Record>),
    Changes {
        records: Vec<Record>,
        deleted: Vec<Key>,
    },
    End {
        revision: Revision,
    },
    /// The keys that expire, with their remaining TTLs in milliseconds. Precedes the `End` block.
    Ttls(Vec<(Key, u64)>),
    /// Distinct keys with their expirations. Replaces the other blocks of keys in file format 3.
    Rows(Vec<SavedRow>),
}

impl BackupBlock {
    /// The puts and deletes of a block. A `Ttls` block has none.
    pub fn into_rows(self) -> impl Iterator<Item = SavedRow> {
        let (rows, records, deleted) = match self {
            BackupBlock::Rows(rows) => (rows, Vec::new(), Vec::new()),
            BackupBlock::Records(records) => (Vec::new(), records, Vec::new()),
            BackupBlock::Changes { records, deleted } => (Vec::new(), records, deleted),
            BackupBlock::Ttls(_) | BackupBlock::End { .. } => Default::default(),
        };
        let records = records
            .into_iter()
            .map(|it| SavedRow::new(it.key, Some(it.value), ValueKind::String, None, None));
        rows.into_iter().chain(records).chain(deleted.into_iter().map(SavedRow::delete))
    }
}

/// Writes one file. It is open only during a write, because a backup writes to all files at once.
pub struct BackupFileWriter {
    path: PathBuf,
    set: KeySet,
    format: u32,
    blocks: u32,
    /// The length of the file, without `buffer`.
    flushed: u64,
    buffer: Vec<u8>,
}

impl BackupFileWriter {
    pub fn create(path: &Path, set: KeySet) -> io::Result<BackupFileWriter> {
        BackupFileWriter::create_with(path, set, FORMAT_WITH_ROWS)
    }

    pub fn create_compressed(path: &Path, set: KeySet) -> io::Result<BackupFileWriter> {
        BackupFileWriter::create_with(path, set, FORMAT_COMPRESSED)
    }

    /// A file as versions up to 0.2.0 wrote it for a cluster of format 1.
    #[cfg(test)]
    pub fn create_old(path: &Path, set: KeySet) -> io::Result<BackupFileWriter> {
        BackupFileWriter::create_with(path, set, FORMAT)
    }

    fn create_with(path: &Path, set: KeySet, format: u32) -> io::Result<BackupFileWriter> {
        let header = [MAGIC, &format.to_le_bytes()[..], &set.0.to_le_bytes(), &[0; 2]].concat();
        File::create_new(path)?.write_all_at(&header, 0)?;
        let path = path.to_owned();
        let flushed = HEADER_BYTES as u64;
        Ok(BackupFileWriter { path, set, format, blocks: 0, flushed, buffer: Vec::new() })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes rows in order: a row overrides the earlier rows of its key.
    pub fn write_rows(&mut self, rows: impl IntoIterator<Item = SavedRow>) -> io::Result<()> {
        let mut rows = rows.into_iter().peekable();
        while let Some(first) = rows.next() {
            let mut bytes = first.bytes();
            let mut block = vec![first];
            while let Some(row) = rows.next_if(|it| bytes + it.bytes() <= ROWS_BYTES_MAX) {
                bytes += row.bytes();
                block.push(row);
            }
            self.write(&BackupBlock::Rows(row::latest(block)))?;
        }
        Ok(())
    }

    pub fn write(&mut self, block: &impl Serialize) -> io::Result<()> {
        let mut payload = postcard::to_vec(block).map_err(io::Error::other)?;
        if self.format == FORMAT_COMPRESSED {
            payload = compression::compress(payload)?;
        }
        // A reader would treat a larger block as corruption.
        let length = u32::try_from(payload.len()).ok().filter(|&it| it <= BLOCK_BYTES_MAX);
        let length = length.ok_or_else(|| {
            let bytes = payload.len();
            io::Error::other(format!(
                "a block of {bytes} bytes exceeds the limit of {BLOCK_BYTES_MAX} bytes"
            ))
        })?;
        self.buffer.extend(length.to_le_bytes());
        self.buffer.extend(checksum(&payload, self.set, self.blocks).to_le_bytes());
        self.blocks += 1;
        if self.buffer.len() + payload.len() <= BUFFER_BYTES {
            self.buffer.extend(payload);
            return Ok(());
        }
        self.flush(&payload).map(drop)
    }

    fn open(&self) -> io::Result<File> {
        File::options().write(true).open(&self.path)
    }

    /// Appends the buffer and `more` to the file.
    fn flush(&mut self, more: &[u8]) -> io::Result<File> {
        let file = self.open()?;
        for step in [&self.buffer[..]].into_iter().chain(more.chunks(STEP_BYTES)) {
            yield_cpu();
            file.write_all_at(step, self.flushed)?;
            self.flushed += step.len() as u64;
        }
        self.buffer.clear();
        Ok(file)
    }

    /// The blocks that were written so far.
    pub fn read_back(
        &mut self,
    ) -> Result<impl Iterator<Item = Result<BackupBlock, BackupError>> + use<>, BackupError> {
        self.flush(&[]).map_err(|error| BackupError::unwritable(&self.path, &error))?;
        let mut reader = BackupFileReader::open(self.path.clone(), self.set)?;
        Ok((0..self.blocks).map(move |_| Ok(reader.next()?.0)))
    }

    /// Writes the TTLs of a file from `create_old`.
    #[cfg(test)]
    pub fn write_ttls(&mut self, ttls: Vec<(Key, u64)>) -> io::Result<()> {
        if ttls.is_empty() {
            return Ok(());
        }
        self.write(&BackupBlock::Ttls(ttls))?;
        self.open()?.write_all_at(&FORMAT_WITH_TTLS.to_le_bytes(), MAGIC.len() as u64)
    }

    /// Writes the last block of a key set, and calls `sync`.
    pub fn end(mut self, revision: Revision) -> io::Result<u64> {
        self.write(&BackupBlock::End { revision })?;
        self.sync()
    }

    /// Makes the file durable, and returns its length.
    pub fn sync(mut self) -> io::Result<u64> {
        self.flush(&[])?.sync_all()?;
        Ok(self.flushed)
    }
}

/// The seed includes the key set and the block number, so reordered blocks are detected.
fn checksum(payload: &[u8], set: KeySet, block: u32) -> u64 {
    xxh3_64_with_seed(payload, u64::from(set.0) << 32 | u64::from(block))
}

/// Reads one key set's file.
pub struct BackupFileReader {
    input: BufReader<File>,
    path: PathBuf,
    set: KeySet,
    format: u32,
    blocks: u32,
}

impl BackupFileReader {
    pub fn open(path: PathBuf, set: KeySet) -> Result<BackupFileReader, BackupError> {
        let unreadable = |error| BackupError::unreadable(&path, &error);
        let file = File::open(&path).map_err(unreadable)?;
        let mut reader =
            BackupFileReader { input: BufReader::new(file), path, set, format: 0, blocks: 0 };
        let header: [u8; HEADER_BYTES] = reader.take()?;
        let [format, number] = [&header[8..12], &header[12..16]].map(|bytes| {
            bytes.iter().rev().fold(0_u32, |number, &byte| number << 8 | u32::from(byte))
        });
        if &header[..8] != MAGIC {
            return Err(reader.is_damaged("is not a backup file"));
        }
        if !(FORMAT..=FORMAT_COMPRESSED).contains(&format) {
            let message = format!(
                "has format {format}, but this version reads only formats up to {FORMAT_COMPRESSED}"
            );
            return Err(reader.is_damaged(&message));
        }
        if number != u32::from(set.0) {
            return Err(
                reader.is_damaged(&format!("belongs to key set {number}, not key set {}", set.0))
            );
        }
        Ok(BackupFileReader { format, ..reader })
    }

    pub fn is_damaged(&self, message: &str) -> BackupError {
        BackupError::damaged_file(&self.path, message)
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N], BackupError> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), BackupError> {
        let read = self.input.read_exact(bytes);
        read.map_err(|error| self.is_damaged(&format!("is truncated ({error})")))
    }

    /// The next block and its length in the file.
    pub fn next(&mut self) -> Result<(BackupBlock, u64), BackupError> {
        let (block, bytes) = self.read()?;
        // No checksum covers the header.
        let is_of_format = match block {
            BackupBlock::Rows(_) => self.format >= FORMAT_WITH_ROWS,
            BackupBlock::Ttls(_) => self.format == FORMAT_WITH_TTLS,
            BackupBlock::Records(_) | BackupBlock::Changes { .. } => self.format < FORMAT_WITH_ROWS,
            BackupBlock::End { .. } => true,
        };
        if !is_of_format {
            return Err(self.is_damaged("has a block that does not match its format"));
        }
        Ok((block, bytes))
    }

    /// Like `next`, for a file with another type of blocks.
    pub fn read<B: DeserializeOwned>(&mut self) -> Result<(B, u64), BackupError> {
        let length = u32::from_le_bytes(self.take()?);
        let sum = u64::from_le_bytes(self.take()?);
        if length > BLOCK_BYTES_MAX {
            return Err(self.is_damaged("has an invalid block length"));
        }
        let mut payload = vec![0; length as usize];
        for step in payload.chunks_mut(STEP_BYTES) {
            yield_cpu();
            self.fill(step)?;
        }
        if checksum(&payload, self.set, self.blocks) != sum {
            let block = self.blocks;
            return Err(self.is_damaged(&format!("has a checksum mismatch in block {block}")));
        }
        if self.format == FORMAT_COMPRESSED {
            payload = compression::decompress(payload).map_err(|error| {
                let block = self.blocks;
                self.is_damaged(&format!("cannot be decompressed in block {block}: {error}"))
            })?;
        }
        self.blocks += 1;
        yield_cpu();
        let block = postcard::from_bytes(&payload).map_err(|error| {
            self.is_damaged(&format!("cannot be decoded: {}", describe(&error)))
        })?;
        yield_cpu();
        Ok((block, 12 + u64::from(length)))
    }

    /// Checks that no data follows the last block.
    pub fn end(mut self) -> Result<(), BackupError> {
        let mut byte = [0];
        match self.input.read(&mut byte) {
            Ok(0) => Ok(()),
            Ok(_) | Err(_) => Err(self.is_damaged("has trailing data")),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a file reads back as it was written, and every bit flip and truncation is detected.
    //! Method: flip each bit of a small file, and truncate it to each length.

    use bytes::Bytes;
    use tandem_protocol::types::{LossEpoch, Op};

    use super::*;

    const SET: KeySet = KeySet(7);

    fn read(path: &Path) -> Result<Vec<BackupBlock>, BackupError> {
        let mut reader = BackupFileReader::open(path.to_owned(), SET)?;
        let mut blocks = Vec::new();
        loop {
            let (block, _) = reader.next()?;
            let ends = matches!(block, BackupBlock::End { .. });
            blocks.push(block);
            if ends {
                reader.end()?;
                return Ok(blocks);
            }
        }
    }

    #[test]
    fn every_corruption_is_detected() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("set");
        let revision = Revision { loss_epoch: LossEpoch(1), op: Op(9) };
        let (key, value) = (Bytes::from("key"), Bytes::from(vec![3; 40]));
        let records = vec![Record { key: key.clone(), value, revision }];
        let mut writer =
            BackupFileWriter::create_old(&path, SET).expect("the temporary directory is writable");
        writer.write(&BackupBlock::Records(records)).expect("the file is writable");
        let changes = BackupBlock::Changes { records: Vec::new(), deleted: vec![key.clone()] };
        writer.write(&changes).expect("the file is writable");
        let ttls = vec![(key, 30)];
        writer.write_ttls(ttls.clone()).expect("the file is writable");
        let length = writer.end(revision).expect("the file is writable");
        let blocks = read(&path).expect("the file is intact");
        assert_eq!((blocks.len(), &blocks[1]), (4, &changes));
        assert_eq!(blocks[2], BackupBlock::Ttls(ttls));
        assert_detects_damage(&path, length);
    }

    #[test]
    fn a_compressed_file_is_smaller_and_detects_every_corruption() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("set");
        let value = Some(Bytes::from(vec![3; 10_000]));
        let row = SavedRow::new("key".into(), value, ValueKind::String, None, None);
        let mut writer = BackupFileWriter::create_compressed(&path, SET).expect("writable");
        writer.write_rows([row.clone()]).expect("the file is writable");
        let length = writer.end(Revision::default()).expect("the file is writable");
        assert!(length < 100, "{length}");
        assert_eq!(read(&path).expect("the file is intact")[0], BackupBlock::Rows(vec![row]));
        assert_detects_damage(&path, length);
    }

    fn assert_detects_damage(path: &Path, length: u64) {
        let intact = std::fs::read(path).expect("the file exists");
        assert_eq!(intact.len() as u64, length);
        for bit in 0..intact.len() * 8 {
            let mut other = intact.clone();
            other[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(path, &other).expect("the file is writable");
            assert!(read(path).is_err(), "bit {bit}");
        }
        for length in 0..intact.len() {
            std::fs::write(path, &intact[..length]).expect("the file is writable");
            assert!(read(path).is_err(), "cut to {length}");
        }
        std::fs::write(path, [&intact[..], b"x"].concat()).expect("the file is writable");
        assert!(read(path).is_err(), "longer than it was");
    }
}
