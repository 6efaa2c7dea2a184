//! The changes after a backup, in a file that grows.
//!
//! ```text
//!   header: magic (8), format (4), 0 (4)
//!   pieces: length (4), xxh3 of the payload, seeded with the piece's place (8), payload (postcard)
//! ```
//!
//! Numbers are little-endian. What counts ends with the last `Complete`: behind it a power cut may
//! leave anything.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::super::super::Failure;
use super::super::damaged;
use super::super::file::PIECE_BYTES_MAX;
use crate::protocol::types::{Key, KeySet, Revision, Value};

const MAGIC: &[u8; 8] = b"TANDEMCH";
/// Changes when a piece changes.
const FORMAT: u32 = 1;
const HEADER_BYTES: u64 = 16;
/// The offset of the first record.
pub const START: u64 = HEADER_BYTES;

/// Whether the file is a change log.
pub fn has_header(path: &Path) -> bool {
    Reader::open(path).is_ok()
}

/// What the file consists of. Times are milliseconds since 1970.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Logged {
    /// Changes of a key set, in the order of their ops.
    Changes { set: KeySet, changes: Vec<Change> },
    /// All that was committed before `at` stands above. A watch goes on from `position`.
    Complete { at: u64, position: String },
}

#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Change {
    pub key: Key,
    /// None = it was deleted.
    pub value: Option<Value>,
    pub revision: Revision,
    pub at: u64,
    /// How long the key was there from then on; none = for good.
    pub lifetime_ms: Option<u64>,
}

/// Writes at the end of the file.
pub struct Writer {
    out: BufWriter<File>,
    place: u64,
}

impl Writer {
    pub fn create(path: &Path) -> io::Result<Writer> {
        let file = File::options().write(true).create_new(true).open(path)?;
        let mut out = BufWriter::new(file);
        out.write_all(MAGIC)?;
        out.write_all(&FORMAT.to_le_bytes())?;
        out.write_all(&[0; 4])?;
        Ok(Writer { out, place: HEADER_BYTES })
    }

    /// Goes on at `place`. What stands behind it is dropped.
    pub fn reopen(path: &Path, place: u64) -> io::Result<Writer> {
        let mut file = File::options().write(true).open(path)?;
        file.set_len(place)?;
        file.seek(SeekFrom::End(0))?;
        Ok(Writer { out: BufWriter::new(file), place })
    }

    pub fn append(&mut self, piece: &Logged) -> io::Result<()> {
        let payload = postcard::to_stdvec(piece).map_err(io::Error::other)?;
        let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
        self.out.write_all(&length.to_le_bytes())?;
        self.out.write_all(&xxh3_64_with_seed(&payload, self.place).to_le_bytes())?;
        self.out.write_all(&payload)?;
        self.place += 12 + u64::from(length);
        Ok(())
    }

    /// Waits until everything is on the disk.
    pub fn sync(&mut self) -> io::Result<()> {
        self.out.flush()?;
        self.out.get_ref().sync_data()
    }
}

/// Reads the file.
pub struct Reader {
    input: BufReader<File>,
    path: PathBuf,
    place: u64,
}

impl Reader {
    pub fn open(path: &Path) -> Result<Reader, Failure> {
        let unreadable = |error| damaged(format!("cannot read {}: {error}", path.display()));
        let mut input = BufReader::new(File::open(path).map_err(unreadable)?);
        let mut header = [0; HEADER_BYTES as usize];
        input.read_exact(&mut header).map_err(unreadable)?;
        if &header[..8] != MAGIC || header[8..12] != FORMAT.to_le_bytes() {
            let path = path.display();
            return Err(damaged(format!("{path} is no file of changes that this program reads")));
        }
        Ok(Reader { input, path: path.to_owned(), place: HEADER_BYTES })
    }

    /// The place behind the last piece.
    pub fn place(&self) -> u64 {
        self.place
    }

    /// The next piece; none at the end of what is whole.
    pub fn next(&mut self) -> Option<Logged> {
        let (mut length, mut sum) = ([0; 4], [0; 8]);
        self.input.read_exact(&mut length).ok()?;
        self.input.read_exact(&mut sum).ok()?;
        let length = u32::from_le_bytes(length);
        if length > PIECE_BYTES_MAX {
            return None;
        }
        let mut payload = vec![0; length as usize];
        self.input.read_exact(&mut payload).ok()?;
        if xxh3_64_with_seed(&payload, self.place) != u64::from_le_bytes(sum) {
            return None;
        }
        let piece = postcard::from_bytes(&payload).ok()?;
        self.place += 12 + u64::from(length);
        Some(piece)
    }

    /// The piece at `place`, which was read before.
    pub fn at(&mut self, place: u64) -> Result<Logged, Failure> {
        let failed = |path: &Path| damaged(format!("{} changed or cannot be read", path.display()));
        // Pieces that are close to each other are read from the buffer.
        let by = place.cast_signed().wrapping_sub(self.place.cast_signed());
        self.input.seek_relative(by).map_err(|_| failed(&self.path))?;
        self.place = place;
        self.next().ok_or_else(|| failed(&self.path))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: what was written is read, and a damaged end is dropped. Method: a small file, cut and
    //! flipped at every place.

    use super::*;

    fn pieces(path: &Path) -> (Vec<Logged>, u64) {
        let mut reader = Reader::open(path).ok().expect("it has a header");
        let pieces = std::iter::from_fn(|| reader.next()).collect();
        (pieces, reader.place())
    }

    fn complete(at: u64) -> Logged {
        Logged::Complete { at, position: "p".to_owned() }
    }

    #[test]
    fn a_damaged_end_is_dropped() {
        let path = std::env::temp_dir().join(format!("tandem-changes-{}", std::process::id()));
        let _ = std::fs::remove_file(&path);
        let (key, value, revision) = (Key::from("k"), None, Revision::default());
        let change = Change { key, value, revision, at: 7, lifetime_ms: Some(9) };
        let changes = Logged::Changes { set: KeySet(3), changes: vec![change] };
        let mut writer = Writer::create(&path).expect("it is writable");
        writer.append(&changes).expect("it is writable");
        let second = writer.place;
        writer.append(&complete(1)).expect("it is writable");
        writer.sync().expect("it is writable");
        assert_eq!(pieces(&path), (vec![changes, complete(1)], writer.place));
        let mut reader = Reader::open(&path).ok().expect("it has a header");
        assert_eq!(reader.at(second).ok(), Some(complete(1)));
        assert!(matches!(reader.at(HEADER_BYTES).ok(), Some(Logged::Changes { .. })));

        let whole = std::fs::read(&path).expect("it is there");
        for place in second as usize..whole.len() {
            std::fs::write(&path, &whole[..place]).expect("it is writable");
            assert_eq!(pieces(&path).1, second, "cut to {place}");
            let mut other = whole.clone();
            other[place] ^= 1;
            std::fs::write(&path, other).expect("it is writable");
            assert_eq!(pieces(&path).1, second, "flipped at {place}");
        }
        let mut writer = Writer::reopen(&path, second).expect("it is writable");
        writer.append(&complete(2)).expect("it is writable");
        writer.sync().expect("it is writable");
        assert_eq!(pieces(&path).0[1], complete(2));
        std::fs::remove_file(&path).expect("it is there");
    }
}
