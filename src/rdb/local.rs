//! Collections whose pages are on this machine.

use std::{fmt, io};

use bytes::Bytes;
use tandem_protocol::collections::raw::{RawChunk, RawCursor, RawOperation, RawReply};
use tandem_protocol::collections::stream::StreamFailure;
use tandem_protocol::collections::string::{StringOperation, StringReply};
use tandem_protocol::collections::{
    CollectionId, CollectionLimits, CollectionSummary, Executed, ExecutionContext, Operation,
    OperationReply, Stop, ValueKind, execute,
};
use tandem_protocol::row::next_field_deadline;
use xxhash_rust::xxh3::Xxh3;

use super::spool::PageSpool;

/// The size of the entries in one write. The last entry may exceed it.
const CHUNK_BYTES: u32 = 256 << 10;

/// Why an operation on a local collection has failed. The text follows the name of the key.
#[derive(Debug)]
pub enum LocalCollectionError {
    MissingPage,
    ElementTooLarge,
    /// The pages, or the elements to add, do not form a valid collection.
    Invalid,
    Stream(StreamFailure),
    Io(io::Error),
}

impl fmt::Display for LocalCollectionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            LocalCollectionError::MissingPage => f.write_str("lacks some of its pages"),
            LocalCollectionError::ElementTooLarge => {
                f.write_str("has an element that is longer than value_bytes_max")
            }
            LocalCollectionError::Invalid => f.write_str("is not a valid collection"),
            LocalCollectionError::Stream(failure) => write!(f, "is not a valid stream: {failure}"),
            LocalCollectionError::Io(error) => write!(f, "cannot be buffered: {error}"),
        }
    }
}

/// A collection for reading. Its spool may also have the pages of other collections.
#[derive(Clone)]
pub struct CollectionView<'a> {
    pub kind: ValueKind,
    pub header: Bytes,
    pub pages: &'a PageSpool,
}

/// A summary of all entries, which does not depend on how they are divided into pages.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct CollectionDigest {
    pub bytes: u64,
    /// The length of the longest key or value of an entry.
    longest: usize,
    pub hash: u128,
}

impl CollectionDigest {
    /// The lowest `value_bytes_max` with which a cluster accepts the entries.
    pub fn value_bytes(&self) -> usize {
        self.longest.saturating_sub(CollectionLimits::ELEMENT_PREFIX_BYTES_MAX)
    }
}

/// How a collection relates to an original.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CollectionMatch {
    Equal,
    /// It has exactly the first chunks of the original, as an interrupted upload leaves them.
    Incomplete,
    Different,
}

impl CollectionView<'_> {
    /// The content of a paged string.
    pub fn string(&self) -> Result<Bytes, LocalCollectionError> {
        let all = Operation::String(StringOperation::Read { start: 0, end: u64::MAX });
        match self.read(&all)? {
            OperationReply::String(StringReply::Content(content)) => Ok(content),
            _ => Err(LocalCollectionError::Invalid),
        }
    }

    /// Executes an operation that changes nothing.
    pub fn read(&self, operation: &Operation) -> Result<OperationReply, LocalCollectionError> {
        let stored = Some((self.kind, &self.header));
        Ok(run(operation, stored, self.pages, CollectionLimits::UNLIMITED)?.reply)
    }

    /// The size of all entries, according to the header.
    pub fn bytes(&self) -> usize {
        CollectionSummary::of(&self.header).map_or(0, |it| it.bytes as usize)
    }

    /// `None` unless this is a hash whose fields have TTLs.
    pub fn earliest_field_deadline(&self) -> Option<u64> {
        next_field_deadline(self.kind, &self.header).map(|deadline| deadline.0)
    }

    /// `delay_ms`, or 0 if this is no hash with deadlines that can move that far.
    pub fn valid_delay(&self, delay_ms: i64) -> i64 {
        let moved = self.earliest_field_deadline().and_then(|it| it.checked_add_signed(delay_ms));
        if moved.is_some_and(|deadline| deadline > 0) { delay_ms } else { 0 }
    }

    /// A copy whose fields expire `delay_ms` later, if this is a hash whose fields have TTLs. Saved
    /// fields thus keep their remaining TTLs, as keys do.
    pub fn with_delayed_fields(
        &self,
        delay_ms: i64,
    ) -> Result<Option<LocalCollection>, LocalCollectionError> {
        if self.valid_delay(delay_ms) == 0 {
            return Ok(None);
        }
        let (mut copy, mut cursor) = (LocalCollection::new(usize::MAX), Some(RawCursor::default()));
        while let Some(from) = cursor {
            let (chunk, next) = self.chunk(from)?;
            let Some(chunk) = chunk.delay_field_deadlines(delay_ms) else { return Ok(None) };
            copy.execute(&Operation::Raw(RawOperation::Append(chunk)))?;
            cursor = next;
        }
        Ok(Some(copy))
    }

    /// Whether the collection needs several writes.
    pub fn is_large(&self) -> bool {
        // An entry counts for at least 2 bytes, and a chunk has room for 8,192 entries.
        self.bytes() > 16 << 10 && !matches!(self.chunk(RawCursor::default()), Ok((_, None)))
    }

    /// The entries from `from` on that fit in one write, and the position of the rest.
    pub fn chunk(
        &self,
        from: RawCursor,
    ) -> Result<(RawChunk, Option<RawCursor>), LocalCollectionError> {
        match self.read(&Operation::Raw(RawOperation::Read { from, bytes_max: CHUNK_BYTES }))? {
            OperationReply::Raw(RawReply::Chunk { chunk, next }) => Ok((chunk, next)),
            _ => Err(LocalCollectionError::Invalid),
        }
    }

    /// Ignores the TTLs of fields. The boundaries of chunks depend only on the entries, not on
    /// their pages.
    pub fn compare(
        &self,
        original: &CollectionView<'_>,
    ) -> Result<CollectionMatch, LocalCollectionError> {
        let mut from = RawCursor::default();
        loop {
            let ((own, own_next), (other, other_next)) = (self.chunk(from)?, original.chunk(from)?);
            let is_equal = own.without_field_deadlines() == other.without_field_deadlines();
            from = match (is_equal, own_next, other_next) {
                (true, None, None) => return Ok(CollectionMatch::Equal),
                (true, None, Some(_)) => return Ok(CollectionMatch::Incomplete),
                (true, Some(next), _) if own_next == other_next => next,
                _ => return Ok(CollectionMatch::Different),
            };
        }
    }

    /// Reads every page, and so proves that the collection is complete.
    pub fn digest(&self) -> Result<CollectionDigest, LocalCollectionError> {
        let (mut digest, mut hasher) = (CollectionDigest::default(), Xxh3::new());
        let mut hash = |bytes: &[u8]| {
            hasher.update(&(bytes.len() as u64).to_le_bytes());
            hasher.update(bytes);
        };
        hash(self.kind.name().as_bytes());
        let mut cursor = Some(RawCursor::default());
        while let Some(from) = cursor {
            let (chunk, next) = self.chunk(from)?;
            for (_, entry) in &chunk.entries {
                digest.bytes += entry.bytes();
                digest.longest = digest.longest.max(entry.key.len()).max(entry.value.len());
            }
            // A restore changes the deadlines.
            let chunk = chunk.without_field_deadlines();
            for (tree, entry) in &chunk.entries {
                [&[*tree][..], &entry.key, &entry.value].into_iter().for_each(&mut hash);
            }
            cursor = next;
            if cursor.is_none() {
                hash(&chunk.metadata);
            }
        }
        Ok(CollectionDigest { hash: hasher.digest128(), ..digest })
    }
}

/// A collection that is being built. It starts as an absent key.
pub struct LocalCollection {
    header: Option<(ValueKind, Bytes)>,
    pages: PageSpool,
    limits: CollectionLimits,
}

impl LocalCollection {
    pub fn new(element_bytes_max: usize) -> LocalCollection {
        let limits = CollectionLimits { element_bytes_max, ..CollectionLimits::UNLIMITED };
        LocalCollection { header: None, pages: PageSpool::default(), limits }
    }

    /// Like `new` without a limit, for a process that must not create files.
    pub fn in_memory() -> LocalCollection {
        LocalCollection { pages: PageSpool::in_memory(), ..LocalCollection::new(usize::MAX) }
    }

    /// A copy of a stored collection.
    pub fn of(kind: ValueKind, header: Bytes, pages: PageSpool) -> LocalCollection {
        LocalCollection { header: Some((kind, header)), pages, limits: CollectionLimits::UNLIMITED }
    }

    /// Pages that the operation detaches stay in the spool.
    pub fn execute(
        &mut self,
        operation: &Operation,
    ) -> Result<OperationReply, LocalCollectionError> {
        let stored = self.header.as_ref().map(|(kind, header)| (*kind, header));
        let Executed { reply, change, .. } = run(operation, stored, &self.pages, self.limits)?;
        if let Some(change) = change {
            self.header = change.header;
            for (number, page) in change.pages {
                self.pages.set(change.id, number, page).map_err(LocalCollectionError::Io)?;
            }
        }
        Ok(reply)
    }

    /// `None` if the key is absent.
    pub fn view(&self) -> Option<CollectionView<'_>> {
        let (kind, header) = self.header.clone()?;
        Some(CollectionView { kind, header, pages: &self.pages })
    }
}

fn run(
    operation: &Operation,
    stored: Option<(ValueKind, &Bytes)>,
    pages: &PageSpool,
    limits: CollectionLimits,
) -> Result<Executed, LocalCollectionError> {
    let context = ExecutionContext { pages, unused_id: CollectionId::default(), limits };
    execute(operation, stored, context).map_err(|stop| match stop {
        Stop::MissingPages(..) => pages
            .take_read_error()
            .map_or(LocalCollectionError::MissingPage, LocalCollectionError::Io),
        Stop::ElementTooLarge => LocalCollectionError::ElementTooLarge,
        _ => LocalCollectionError::Invalid,
    })
}

#[cfg(test)]
mod tests {
    //! Goal: the remains of an upload are recognized, and no other collection is taken for them.
    //! Method: compare the prefixes of a list of three chunks with that list.

    use tandem_protocol::collections::list::{ListEnd, ListOperation};

    use super::*;

    fn list(length: usize) -> LocalCollection {
        let elements = (0..length).map(|it| Bytes::from(format!("{it:01000}"))).collect();
        let mut list = LocalCollection::new(usize::MAX);
        let push = Operation::List(ListOperation::push(ListEnd::Right, elements));
        list.execute(&push).expect("it is valid");
        list
    }

    #[test]
    fn only_whole_chunks_are_an_incomplete_upload() {
        let original = list(600);
        let original = original.view().expect("it has elements");
        let chunk = original.chunk(RawCursor::default()).expect("it is valid").0.entries.len();
        for (length, expected) in [
            (1, CollectionMatch::Different),
            (chunk, CollectionMatch::Incomplete),
            (chunk + 1, CollectionMatch::Different),
            (2 * chunk, CollectionMatch::Incomplete),
            (600, CollectionMatch::Equal),
            (601, CollectionMatch::Different),
        ] {
            let found = list(length);
            let compared = found.view().expect("it has elements").compare(&original);
            assert_eq!(compared.expect("both are valid"), expected, "{length}");
        }
    }
}
