//! Reads the intact blocks of one SSTable, whatever else in the file is damaged.
//!
//! ```text
//!   data blocks | index | filter | properties | table of contents | trailer
//! ```
//!
//! Each block has a header with its length and checksum, so the data blocks can be read without the
//! rest. After a damaged block, the index gives its last key and the start of the next block. The
//! file is never searched for a header, because a user's value could contain one.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use lsm_tree::coding::Decode as _;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::util::SliceIndexes;
use lsm_tree::table::{Block, DataBlock, IndexBlock};
use lsm_tree::{CompressionType, InternalValue, SeqNo, TableId};
use tandem_os::persist::is_unreadable;
use xxhash_rust::xxh3::xxh3_128;

use super::losses::LostRows;
use crate::durable::store::manifest::section;

/// The smallest part of a file that can be unreadable.
const SECTOR_BYTES: usize = 512;

/// The end of a trailer: the checksum, the offset and the length of the table of contents.
const TRAILER_FIELDS_BYTES: usize = 32;

/// A table of contents has a few short entries.
const CONTENTS_BYTES_MAX: u64 = 4_096;

/// The content of a table file. Unreadable sectors are zeros.
pub struct TableFile {
    id: TableId,
    bytes: Vec<u8>,
}

/// An item of `TableFile::read_rows`.
pub enum TablePart {
    Row(InternalValue),
    /// An open end is that of the table.
    Gap(LostRows),
}

/// The end of a data block according to the index.
struct IndexEntry {
    offset: usize,
    end: usize,
    last_key: Vec<u8>,
    last_seqno: SeqNo,
}

impl IndexEntry {
    fn describes(&self, block: Range<usize>, last: &InternalValue) -> bool {
        block == (self.offset..self.end)
            && (&self.last_key[..], self.last_seqno) == (&last.key.user_key[..], last.key.seqno)
    }
}

impl TableFile {
    /// Reads the table `id` from `path`. A missing file, or another table's file, is empty.
    ///
    /// # Errors
    /// An I/O error other than a bad sector.
    pub fn read(path: &Path, id: TableId) -> io::Result<TableFile> {
        let bytes = match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) if is_unreadable(&error) => read_sectors(&File::open(path)?)?,
            read => read?,
        };
        let mut table = TableFile { id, bytes };
        if table.property("table_id").is_some_and(|found| found != table.id.to_le_bytes()) {
            table.bytes.clear();
        }
        Ok(table)
    }

    pub fn first_key(&self) -> Option<Vec<u8>> {
        self.property("key#min")
    }

    pub fn last_key(&self) -> Option<Vec<u8>> {
        self.property("key#max")
    }

    fn property(&self, name: &str) -> Option<Vec<u8>> {
        let (block, _) = self.block(self.section("meta")?.start)?;
        Some(DataBlock::new(block).point_read(name.as_bytes(), SeqNo::MAX)?.value.to_vec())
    }

    /// Passes the intact rows and the gaps between them to `found`, in key order.
    pub fn read_rows<E>(&self, mut found: impl FnMut(TablePart) -> Result<(), E>) -> Result<(), E> {
        let (index, data_end) = (self.index(), self.section("data").map(|data| data.end));
        let (mut at, mut last_key) = (0, None::<Vec<u8>>);
        while Some(at) != data_end {
            let entry = index.get(index.partition_point(|entry| entry.offset < at));
            let (rows, end) = match self.block(at) {
                Some((block, end)) if block.header.block_type == BlockType::Data => {
                    (rows_of(&DataBlock::new(block)), end)
                }
                Some(_) if data_end.is_none() && at > 0 => break,
                Some(_) | None => (Vec::new(), at),
            };
            // A misdirected write may have left an intact block of another table, even with older
            // rows of the same keys. A block's checksum does not cover its place.
            let is_intact = rows.first().zip(rows.last()).is_some_and(|(first, last)| {
                last_key.as_deref() <= Some(&first.key.user_key[..])
                    && entry.is_none_or(|entry| entry.describes(at..end, last))
            });
            if is_intact {
                last_key = rows.last().map(|row| row.key.user_key.to_vec());
                rows.into_iter().try_for_each(|row| found(TablePart::Row(row)))?;
                at = end;
                continue;
            }
            let through = entry.map(|entry| entry.last_key.clone());
            let after = std::mem::replace(&mut last_key, through.clone());
            found(TablePart::Gap(LostRows { after, through }))?;
            let Some(entry) = entry else { break };
            at = entry.end;
        }
        Ok(())
    }

    /// The entries of the index, up to its first damaged block.
    fn index(&self) -> Vec<IndexEntry> {
        // A table without a partitioned index has only the top level.
        let Some(section) = self.section("index").or_else(|| self.section("tli")) else {
            return Vec::new();
        };
        let (mut entries, mut at) = (Vec::new(), section.start);
        while at < section.end
            && let Some((block, end)) = self.block(at)
            && block.header.block_type == BlockType::Index
        {
            let block = IndexBlock::new(block);
            entries.extend(block.iter().map(|item| {
                let offset = item.offset.0 as usize;
                let last_key = join(block.as_slice(), item.prefix.as_ref(), &item.end_key);
                let end = offset + item.size as usize;
                IndexEntry { offset, end, last_key, last_seqno: item.seqno }
            }));
            at = end;
        }
        entries
    }

    /// The intact block at offset `at`, and its end.
    fn block(&self, at: usize) -> Option<(Block, usize)> {
        let rest = self.bytes.get(at..)?;
        let length = Header::decode_from(&mut &*rest).ok()?.data_length as usize;
        let mut bytes = rest.get(..Header::serialized_len() + length)?;
        let end = at + bytes.len();
        Some((Block::from_reader(&mut bytes, CompressionType::None).ok()?, end))
    }

    fn section(&self, name: &str) -> Option<Range<usize>> {
        let fields = self.bytes.last_chunk()?;
        let (checksum, contents) = parse_trailer(fields)?;
        let contents = self.bytes.get(contents.start as usize..contents.end as usize)?;
        (xxh3_128(contents) == checksum).then(|| section(&self.bytes, name))?
    }
}

/// Whether the table of contents of the file `path` is intact. `lsm-tree` allocates memory for its
/// entries before it verifies their number, which can abort the process.
pub fn has_intact_contents(path: &Path) -> bool {
    let check = || {
        let file = File::open(path).ok()?;
        let mut fields = [0; TRAILER_FIELDS_BYTES];
        let at = file.metadata().ok()?.len().checked_sub(fields.len() as u64)?;
        file.read_exact_at(&mut fields, at).ok()?;
        let (checksum, range) = parse_trailer(&fields)?;
        let mut contents = vec![0; (range.end - range.start) as usize];
        file.read_exact_at(&mut contents, range.start).ok()?;
        Some(xxh3_128(&contents) == checksum)
    };
    check() == Some(true)
}

/// The checksum and the location of the table of contents.
fn parse_trailer(fields: &[u8; TRAILER_FIELDS_BYTES]) -> Option<(u128, Range<u64>)> {
    let (checksum, rest) = fields.split_first_chunk()?;
    let (start, length) =
        (u64::from_le_bytes(*rest.first_chunk()?), u64::from_le_bytes(*rest.last_chunk()?));
    let end = start.checked_add(length).filter(|_| length <= CONTENTS_BYTES_MAX)?;
    Some((u128::from_le_bytes(*checksum), start..end))
}

fn read_sectors(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.metadata()?.len() as usize];
    for (at, sector) in (0..).step_by(SECTOR_BYTES).zip(bytes.chunks_mut(SECTOR_BYTES)) {
        match file.read_exact_at(sector, at) {
            Err(error) if is_unreadable(&error) => sector.fill(0),
            read => read?,
        }
    }
    Ok(bytes)
}

fn rows_of(block: &DataBlock) -> Vec<InternalValue> {
    let bytes = block.as_slice();
    let rows = block.iter().map(|item| {
        let key = join(bytes, item.prefix.as_ref(), &item.key);
        let value = item.value.map_or(&[][..], |SliceIndexes(start, end)| &bytes[start..end]);
        InternalValue::from_components(key, value, item.seqno, item.value_type)
    });
    rows.collect()
}

/// A key, which a block stores as a shared prefix and the rest.
fn join(block: &[u8], prefix: Option<&SliceIndexes>, rest: &SliceIndexes) -> Vec<u8> {
    prefix.into_iter().chain([rest]).flat_map(|part| &block[part.0..part.1]).copied().collect()
}

#[cfg(test)]
mod tests {
    //! Goal: a salvage keeps no intact block of another table that differs from the index entry.
    //! Method: the start of an older table with the same keys overwrites that of a newer one.

    use lsm_tree::ValueType;
    use lsm_tree::table::Writer;

    use super::*;

    /// The rows are large, so that each block has one.
    fn table(value: &[u8], seqno: SeqNo) -> Vec<u8> {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("1");
        let writer = Writer::new(path.clone(), 1, 0).expect("the directory is writable");
        let mut writer = writer.use_partitioned_index();
        for key in ["a", "b", "c", "d"] {
            let row = InternalValue::from_components(key, value, seqno, ValueType::Value);
            writer.write(row).expect("the disk has space");
        }
        writer.finish().expect("the disk has space");
        std::fs::read(path).expect("the table exists")
    }

    #[test]
    fn older_rows_from_a_misdirected_write_are_a_gap() {
        for (length, seqno) in [(4_990, 2), (5_010, 2), (5_000, 1)] {
            let (mut bytes, older) = (table(&[2; 5_000], 2), table(&vec![1; length], seqno));
            bytes[..8_192].copy_from_slice(&older[..8_192]);
            let mut kept = Vec::new();
            let read = TableFile { id: 1, bytes }.read_rows(|part| {
                if let TablePart::Row(row) = part {
                    kept.push(row.key.user_key.to_vec());
                }
                io::Result::Ok(())
            });
            read.expect("the visitor does not fail");
            assert_eq!(kept, [b"c", b"d"], "{length} {seqno}");
        }
    }
}
