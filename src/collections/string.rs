//! Paged strings: long strings whose edits change only the pages that they touch (rule 63).
//!
//! The values of tree 0 are the chunks of the string. All but the last have the size that the
//! metadata gives, so an offset determines a rank.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::collection::{Collection, Stop};
use crate::event::KeyEvent;
use crate::operation::OperationAccess;
use crate::tree::node::{ENTRY_OVERHEAD_BYTES, TreeEntry};

/// The chunk size of a new string, unless the limit on fields is lower.
const CHUNK_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StringOperation {
    /// Returns the bytes from `start` up to `end`, as far as they exist.
    Read {
        start: u64,
        end: u64,
    },
    Edit(StringEdit),
    /// Replaces a plain string or an absent key by a paged string with this content, and edits it.
    Convert(Bytes, StringEdit),
}

/// A change of a string. A gap after its end is filled with zeros.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StringEdit {
    Append(Bytes),
    /// As `Append`, without an event.
    Extend(Bytes),
    Overwrite {
        offset: u64,
        bytes: Bytes,
    },
    SetBit {
        offset: u64,
        is_set: bool,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum StringReply {
    Content(Bytes),
    /// The previous bit after `SetBit`, and otherwise the new length.
    Edited(u64),
}

impl StringOperation {
    fn edit(&self) -> Option<&StringEdit> {
        match self {
            StringOperation::Read { .. } => None,
            StringOperation::Edit(edit) | StringOperation::Convert(_, edit) => Some(edit),
        }
    }

    pub(crate) fn access(&self) -> OperationAccess {
        self.edit().map_or(OperationAccess::Read, |_| OperationAccess::Store)
    }

    pub(crate) fn event(&self) -> Option<KeyEvent> {
        match self.edit()? {
            StringEdit::Append(_) => Some(KeyEvent::Append),
            StringEdit::Extend(_) => None,
            StringEdit::Overwrite { .. } => Some(KeyEvent::SetRange),
            StringEdit::SetBit { .. } => Some(KeyEvent::SetBit),
        }
    }
}

/// The length of a string with this many chunks, whose entries have `bytes`.
pub(crate) fn length(chunks: u64, bytes: u64) -> u64 {
    bytes.saturating_sub(chunks.saturating_mul(ENTRY_OVERHEAD_BYTES))
}

pub(crate) fn run(
    operation: &StringOperation,
    collection: &mut Collection<'_>,
) -> Result<StringReply, Stop> {
    let mut string = PagedString::open(collection)?;
    let edit = match operation {
        &StringOperation::Read { start, end } => {
            return string.read(start, end).map(StringReply::Content);
        }
        StringOperation::Convert(content, edit) => {
            string.write(0, content)?;
            edit
        }
        StringOperation::Edit(edit) => edit,
    };
    match *edit {
        StringEdit::Append(ref bytes) | StringEdit::Extend(ref bytes) => {
            let end = string.len();
            string.write(end, bytes)?;
        }
        StringEdit::Overwrite { offset, ref bytes } => string.write(offset, bytes)?,
        StringEdit::SetBit { offset, is_set } => {
            let (index, mask) = (offset / 8, 0x80_u8 >> (offset % 8));
            let old = string.read(index, index + 1)?.first().copied().unwrap_or(0);
            string.write(index, &[if is_set { old | mask } else { old & !mask }])?;
            return Ok(StringReply::Edited((old & mask != 0).into()));
        }
    }
    Ok(StringReply::Edited(string.len()))
}

struct PagedString<'c, 'a> {
    collection: &'c mut Collection<'a>,
    chunk_bytes: u64,
}

impl<'c, 'a> PagedString<'c, 'a> {
    fn open(collection: &'c mut Collection<'a>) -> Result<Self, Stop> {
        let chunk_bytes = match collection.metadata()[..] {
            [] => collection.limits().field_bytes_max.min(CHUNK_BYTES_MAX) as u16,
            [high, low] => u16::from_be_bytes([high, low]),
            _ => 0,
        };
        let mut string = PagedString { collection, chunk_bytes: chunk_bytes.into() };
        let chunks = string.collection.tree(0).len();
        let is_valid = chunk_bytes > 0 && string.len().div_ceil(string.chunk_bytes) == chunks;
        if is_valid { Ok(string) } else { Err(Stop::Corrupt) }
    }

    fn len(&mut self) -> u64 {
        let tree = self.collection.tree(0);
        length(tree.len(), tree.bytes())
    }

    fn read(&mut self, start: u64, end: u64) -> Result<Bytes, Stop> {
        let end = end.min(self.len());
        if start >= end {
            return Ok(Bytes::new());
        }
        let ranks = start / self.chunk_bytes..end.div_ceil(self.chunk_bytes);
        let chunks = self.collection.tree(0).range(ranks)?;
        let joined = Bytes::from(Vec::from_iter(chunks.into_iter().map(|it| it.value)).concat());
        let from = (start % self.chunk_bytes) as usize;
        let wanted = joined.get(from..from + (end - start) as usize).ok_or(Stop::Corrupt)?;
        Ok(joined.slice_ref(wanted))
    }

    /// Rewrites the chunks from the offset, or from the end of the string if that is before it.
    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Stop> {
        let (end, old_length) = (offset.saturating_add(bytes.len() as u64), self.len());
        if end > self.collection.limits().element_bytes_max as u64 {
            return Err(Stop::ElementTooLarge);
        }
        self.collection.charge(0, offset.saturating_sub(old_length))?;
        let size = self.chunk_bytes;
        self.collection.set_metadata(Bytes::copy_from_slice(&(size as u16).to_be_bytes()));
        let ranks = offset.min(old_length) / size..end.div_ceil(size);
        let mut tree = self.collection.tree(0);
        let mut old_chunks = tree.range(ranks.clone())?.into_iter();
        for rank in ranks {
            let (chunk_start, old) = (rank * size, old_chunks.next());
            let chunk_end = (chunk_start + size).min(end.max(old_length));
            let mut chunk = old.as_ref().map_or(Vec::new(), |it| it.value.to_vec());
            chunk.resize((chunk_end - chunk_start) as usize, 0);
            let (from, to) = (offset.max(chunk_start), end.min(chunk_end));
            if from < to {
                chunk[(from - chunk_start) as usize..(to - chunk_start) as usize]
                    .copy_from_slice(&bytes[(from - offset) as usize..(to - offset) as usize]);
            }
            let entry = TreeEntry::new(Bytes::new(), chunk);
            match old {
                Some(_) => tree.replace_at(rank, entry)?,
                None => tree.insert_at(rank, entry)?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a paged string behaves like a vector, and an edit reads few pages.
    //! Method: random edits with chunks of 7 bytes, compared after each.

    use super::*;
    use crate::{MemoryCollection, Operation, OperationReply};

    fn run(string: &mut MemoryCollection, operation: StringOperation) -> StringReply {
        match string.execute(&Operation::String(operation)) {
            Ok(OperationReply::String(reply)) => reply,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn edits_match_those_of_a_vector() {
        let mut string = MemoryCollection::with_page_entries(4);
        string.limits.field_bytes_max = 7;
        let mut model = b"abcdefghi".to_vec();
        run(
            &mut string,
            StringOperation::Convert("abcd".into(), StringEdit::Append("efghi".into())),
        );
        for step in 0..400_u64 {
            let random = xxhash_rust::xxh3::xxh3_64(&step.to_be_bytes());
            let offset = (random >> 8) as usize % (model.len() + 20);
            let bytes = Bytes::from(vec![step as u8; 1 + (random >> 40) as usize % 20]);
            let (edit, expected) = match random % 3 {
                0 => {
                    model.extend(&bytes);
                    (StringEdit::Append(bytes), model.len())
                }
                1 => {
                    model.resize(model.len().max(offset + bytes.len()), 0);
                    model[offset..offset + bytes.len()].copy_from_slice(&bytes);
                    (StringEdit::Overwrite { offset: offset as u64, bytes }, model.len())
                }
                _ => {
                    model.resize(model.len().max(offset + 1), 0);
                    let old = model[offset] & 1;
                    model[offset] ^= 1;
                    (
                        StringEdit::SetBit { offset: 8 * offset as u64 + 7, is_set: old == 0 },
                        old.into(),
                    )
                }
            };
            assert_eq!(
                run(&mut string, StringOperation::Edit(edit)),
                StringReply::Edited(expected as u64)
            );
            for start in [0, offset] {
                let read = StringOperation::Read { start: start as u64, end: u64::MAX };
                let expected = Bytes::copy_from_slice(model.get(start..).unwrap_or_default());
                assert_eq!(run(&mut string, read), StringReply::Content(expected));
            }
        }
        let set_bit = StringOperation::Edit(StringEdit::SetBit { offset: 9_000, is_set: true });
        let (pages, (_, read)) = (string.pages.len(), string.cost(&Operation::String(set_bit)));
        assert!(pages > 50 && read < 10, "{read} of {pages} pages");
    }
}
