//! The file of one key set.
//!
//! ```text
//!   header: magic (8), format (4), key set (2), 0 (2)
//!   pieces: length (4), xxh3 of the payload, seeded with its place (8), payload (postcard)
//! ```
//!
//! Numbers are little-endian. Later pieces stand for the keys that they name. The last piece says
//! as of which revision all of it is, so that a file that was cut off is noticed.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use tandem_os::scheduler::give_way;
use tandem_protocol::types::{Key, KeySet, Record, Revision};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::super::Failure;
use super::damaged;

const MAGIC: &[u8; 8] = b"TANDEMBK";
/// Changes when a piece changes. Files without lifetimes are as the first version wrote them.
const FORMAT: u32 = 1;
const FORMAT_LIFETIMES: u32 = 2;
const HEADER_BYTES: usize = 16;
/// A server's page is far below this, and the largest record may come on top.
pub const PIECE_BYTES_MAX: u32 = 66 << 20;

/// Bytes that are read or written before the thread gives way.
const STEP_BYTES: usize = 128 << 10;

/// What a key set's file consists of.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Stored {
    Records(Vec<Record>),
    Changes {
        records: Vec<Record>,
        deleted: Vec<Key>,
    },
    End {
        revision: Revision,
    },
    /// The keys that expire, and how many milliseconds after the backup. It is the piece before the
    /// last one.
    Lifetimes(Vec<(Key, u64)>),
}

/// Writes one key set's file.
pub(super) struct Writer {
    out: BufWriter<File>,
    set: KeySet,
    pieces: u32,
    bytes: u64,
}

impl Writer {
    pub(super) fn create(path: &Path, set: KeySet) -> io::Result<Writer> {
        let out = BufWriter::new(File::options().write(true).create_new(true).open(path)?);
        let mut writer = Writer { out, set, pieces: 0, bytes: 0 };
        writer.header()?;
        Ok(writer)
    }

    fn header(&mut self) -> io::Result<()> {
        self.out.write_all(MAGIC)?;
        self.out.write_all(&FORMAT.to_le_bytes())?;
        self.out.write_all(&self.set.0.to_le_bytes())?;
        self.out.write_all(&[0; 2])?;
        (self.pieces, self.bytes) = (0, HEADER_BYTES as u64);
        Ok(())
    }

    pub(super) fn write(&mut self, piece: &Stored) -> io::Result<()> {
        let payload = postcard::to_stdvec(piece).map_err(io::Error::other)?;
        // A reader would take a larger piece for corruption.
        let length = u32::try_from(payload.len()).ok().filter(|&it| it <= PIECE_BYTES_MAX);
        let length = length.ok_or_else(|| {
            let bytes = payload.len();
            io::Error::other(format!(
                "a block of {bytes} bytes exceeds the limit of {PIECE_BYTES_MAX} bytes"
            ))
        })?;
        give_way();
        self.out.write_all(&length.to_le_bytes())?;
        self.out.write_all(&checksum(&payload, self.set, self.pieces).to_le_bytes())?;
        for step in payload.chunks(STEP_BYTES) {
            give_way();
            self.out.write_all(step)?;
        }
        self.pieces += 1;
        self.bytes += 12 + u64::from(length);
        Ok(())
    }

    /// What was written is void.
    pub(super) fn begin_again(&mut self) -> io::Result<()> {
        self.out.seek(SeekFrom::Start(0))?;
        self.out.get_ref().set_len(0)?;
        self.header()
    }

    /// Ends the file, and answers its length once it is on the disk.
    pub(super) fn end(mut self, revision: Revision, lifetimes: Vec<(Key, u64)>) -> io::Result<u64> {
        let has_lifetimes = !lifetimes.is_empty();
        if has_lifetimes {
            self.write(&Stored::Lifetimes(lifetimes))?;
        }
        self.write(&Stored::End { revision })?;
        self.out.flush()?;
        if has_lifetimes {
            self.out.get_ref().write_all_at(&FORMAT_LIFETIMES.to_le_bytes(), MAGIC.len() as u64)?;
        }
        self.out.get_ref().sync_all()?;
        Ok(self.bytes)
    }
}

/// The place is part of it, so that pieces cannot change places unseen.
fn checksum(payload: &[u8], set: KeySet, piece: u32) -> u64 {
    xxh3_64_with_seed(payload, u64::from(set.0) << 32 | u64::from(piece))
}

/// Reads one key set's file.
pub(super) struct Reader {
    input: BufReader<File>,
    path: PathBuf,
    set: KeySet,
    pieces: u32,
}

impl Reader {
    pub(super) fn open(path: PathBuf, set: KeySet) -> Result<Reader, Failure> {
        let unreadable = |error| damaged(format!("cannot read {}: {error}", path.display()));
        let file = File::open(&path).map_err(unreadable)?;
        let mut reader = Reader { input: BufReader::new(file), path, set, pieces: 0 };
        let header: [u8; HEADER_BYTES] = reader.take()?;
        let [format, number] = [&header[8..12], &header[12..16]].map(|bytes| {
            bytes.iter().rev().fold(0_u32, |number, &byte| number << 8 | u32::from(byte))
        });
        if &header[..8] != MAGIC {
            return Err(reader.is_damaged("is not a backup file"));
        }
        if !(FORMAT..=FORMAT_LIFETIMES).contains(&format) {
            let words = format!(
                "has format {format}, but this version reads only formats up to {FORMAT_LIFETIMES}"
            );
            return Err(reader.is_damaged(&words));
        }
        if number != u32::from(set.0) {
            return Err(
                reader.is_damaged(&format!("belongs to key set {number}, not key set {}", set.0))
            );
        }
        Ok(reader)
    }

    fn is_damaged(&self, words: &str) -> Failure {
        damaged(format!("the backup is damaged: {} {words}", self.path.display()))
    }

    fn take<const N: usize>(&mut self) -> Result<[u8; N], Failure> {
        let mut bytes = [0; N];
        self.fill(&mut bytes)?;
        Ok(bytes)
    }

    fn fill(&mut self, bytes: &mut [u8]) -> Result<(), Failure> {
        let read = self.input.read_exact(bytes);
        read.map_err(|error| self.is_damaged(&format!("is truncated ({error})")))
    }

    /// The next piece and its length in the file; none after the last one.
    pub(super) fn next(&mut self) -> Result<(Stored, u64), Failure> {
        let length = u32::from_le_bytes(self.take()?);
        let sum = u64::from_le_bytes(self.take()?);
        if length > PIECE_BYTES_MAX {
            return Err(self.is_damaged("has an invalid block length"));
        }
        let mut payload = vec![0; length as usize];
        for step in payload.chunks_mut(STEP_BYTES) {
            give_way();
            self.fill(step)?;
        }
        if checksum(&payload, self.set, self.pieces) != sum {
            let piece = self.pieces;
            return Err(self.is_damaged(&format!("has a checksum mismatch in block {piece}")));
        }
        self.pieces += 1;
        give_way();
        let piece = postcard::from_bytes(&payload)
            .map_err(|error| self.is_damaged(&format!("cannot be decoded: {error}")))?;
        give_way();
        Ok((piece, 12 + u64::from(length)))
    }

    /// Nothing may follow the last piece.
    pub(super) fn end(mut self) -> Result<(), Failure> {
        let mut byte = [0];
        match self.input.read(&mut byte) {
            Ok(0) => Ok(()),
            Ok(_) | Err(_) => Err(self.is_damaged("has trailing data")),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a file reads back as it was written, and no flipped bit or cut goes unseen.
    //! Method: a small file; every bit of it flipped, every length of it.

    use bytes::Bytes;
    use tandem_protocol::types::{LossEpoch, Op};

    use super::*;

    const SET: KeySet = KeySet(7);

    fn read(path: &Path) -> Result<Vec<Stored>, Failure> {
        let mut reader = Reader::open(path.to_owned(), SET)?;
        let mut pieces = Vec::new();
        loop {
            let (piece, _) = reader.next()?;
            let ends = matches!(piece, Stored::End { .. });
            pieces.push(piece);
            if ends {
                reader.end()?;
                return Ok(pieces);
            }
        }
    }

    #[test]
    fn damage_is_found() {
        let path = std::env::temp_dir().join(format!("tandem-backup-{}", std::process::id()));
        let _ = std::fs::remove_file(&path);
        let revision = Revision { loss_epoch: LossEpoch(1), op: Op(9) };
        let (key, value) = (Bytes::from("key"), Bytes::from(vec![3; 40]));
        let records = vec![Record { key: key.clone(), value, revision }];
        let mut writer = Writer::create(&path, SET).expect("the temporary folder is writable");
        writer.write(&Stored::Records(Vec::new())).expect("it is writable");
        writer.begin_again().expect("it is writable");
        writer.write(&Stored::Records(records)).expect("it is writable");
        let changes = Stored::Changes { records: Vec::new(), deleted: vec![key.clone()] };
        writer.write(&changes).expect("it is writable");
        let lifetimes = vec![(key, 30)];
        let length = writer.end(revision, lifetimes.clone()).expect("it is writable");
        let pieces = read(&path).ok().expect("it is whole");
        assert_eq!((pieces.len(), &pieces[1]), (4, &changes));
        assert_eq!(pieces[2], Stored::Lifetimes(lifetimes));
        let whole = std::fs::read(&path).expect("it is there");
        assert_eq!(whole.len() as u64, length);
        for bit in 0..whole.len() * 8 {
            let mut other = whole.clone();
            other[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&path, &other).expect("it is writable");
            assert!(read(&path).is_err(), "bit {bit}");
        }
        for length in 0..whole.len() {
            std::fs::write(&path, &whole[..length]).expect("it is writable");
            assert!(read(&path).is_err(), "cut to {length}");
        }
        std::fs::write(&path, [&whole[..], b"x"].concat()).expect("it is writable");
        assert!(read(&path).is_err(), "longer than it was");
        std::fs::remove_file(&path).expect("it is there");
    }
}
