//! Encodes records as rows of the LSM tree, and turns a checkpoint's changes into rows.
//!
//! ```text
//!   loss epoch (u32) | flags (u32) | op (u64) | one field for each flag | value
//! ```
//!
//! Numbers are little-endian. The optional fields are encoded with postcard, in the order of their
//! flags. A row without flags is a row of format 1. A row with an unknown flag is refused.

use std::ops::Bound;

use bytes::Bytes;
use fjall::Slice;
use tandem_protocol::limits::{KEY_BYTES_MAX, LARGE_BYTES};
use tandem_protocol::row::{Expiration, Row, StoredValue, ValueKind};
use tandem_protocol::types::{KeySet, LossEpoch, Op, Revision, Value};
use tandem_store::RangeReadPage;

use super::view::KeyspaceSnapshot;
use crate::durable::base::{BaseStoreError, ScanLimit};
use crate::durable::overlay::{KeySetChanges, KeyVersion};
use crate::durable::store::error::storage;

/// The size of the key set number that prefixes each row key.
const KEY_SET_BYTES: usize = size_of::<u16>();

/// `lsm-tree` aborts the process if a key's length does not fit in 16 bits.
const _: () = assert!(KEY_SET_BYTES + KEY_BYTES_MAX as usize <= u16::MAX as usize);

/// The maximum length of a row key, excluding the key set prefix.
pub const KEY_MAX: usize = KEY_BYTES_MAX as usize;

/// The flag of a row that has an `Expiration` field.
const HAS_EXPIRATION: u32 = 1;

/// The flag of a row that has a `ValueKind` field, which a string does not.
const HAS_KIND: u32 = 2;

/// The batch size for listing the old keys of a cleared key set.
const STEP: ScanLimit = ScanLimit { rows: 1_024, bytes: 16 << 20 };

/// Writes the changes of one key set in key order. If the key set was cleared, also writes
/// tombstones for its existing rows.
pub fn ingest(
    before: &KeyspaceSnapshot,
    write: &mut impl FnMut(Vec<u8>, Option<&[u8]>) -> Result<(), BaseStoreError>,
    set: KeySet,
    changes: &KeySetChanges,
) -> Result<(), BaseStoreError> {
    let mut encoded = Vec::new();
    let mut outdated = ClearedKeysCursor::new(before, set, changes.cleared);
    let storable = changes.iter().filter(|(key, _)| key.len() <= KEY_MAX);
    for (key, KeyVersion { revision, value, expiration, kind }) in storable {
        while let Some(old) = outdated.next_below(key)? {
            write(row_key(set, &old), None)?;
        }
        match value {
            Some(value) => {
                encode(&mut encoded, value, *revision, *expiration, *kind);
                write(row_key(set, key), Some(&encoded))?;
            }
            // The lookup of a key that never reached the store ends at the tables' filters.
            None if changes.is_transient(key)
                && matches!(before.get(&row_key(set, key)), Ok(None)) => {}
            None => write(row_key(set, key), None)?,
        }
    }
    while let Some(old) = outdated.next()? {
        write(row_key(set, &old), None)?;
    }
    Ok(())
}

/// A cursor over the old keys of a cleared key set, in ascending order.
struct ClearedKeysCursor<'a> {
    view: &'a KeyspaceSnapshot,
    set: KeySet,
    found: std::iter::Peekable<std::vec::IntoIter<Row>>,
    from: Option<Bound<Bytes>>,
}

impl ClearedKeysCursor<'_> {
    fn new(view: &KeyspaceSnapshot, set: KeySet, cleared: bool) -> ClearedKeysCursor<'_> {
        let found = Vec::new().into_iter().peekable();
        ClearedKeysCursor { view, set, found, from: cleared.then_some(Bound::Unbounded) }
    }

    fn peek(&mut self) -> Result<Option<&Row>, BaseStoreError> {
        while self.found.peek().is_none()
            && let Some(from) = self.from.take()
        {
            let from = from.as_ref().map(|key| &key[..]);
            let found = page(self.view, self.set, from, STEP)?;
            self.from = found.through.map(Bound::Excluded);
            self.found = found.records.into_iter().peekable();
        }
        Ok(self.found.peek())
    }

    fn next(&mut self) -> Result<Option<Bytes>, BaseStoreError> {
        self.peek()?;
        Ok(self.found.next().map(|record| record.key))
    }

    /// The next key below `key`. Skips `key` itself.
    fn next_below(&mut self, key: &[u8]) -> Result<Option<Bytes>, BaseStoreError> {
        let Some(next) = self.peek()? else { return Ok(None) };
        match next.key[..].cmp(key) {
            std::cmp::Ordering::Less => self.next(),
            std::cmp::Ordering::Equal => {
                self.next()?;
                Ok(None)
            }
            std::cmp::Ordering::Greater => Ok(None),
        }
    }
}

/// Reads the record in the row `row_key`.
pub fn get(
    view: &KeyspaceSnapshot,
    set: KeySet,
    row_key: &[u8],
) -> Result<Option<StoredValue>, BaseStoreError> {
    if row_key.len() > KEY_SET_BYTES + KEY_MAX {
        return Ok(None);
    }
    view.get(row_key).map_err(storage)?.map(|stored| decode(set, &stored)).transpose()
}

/// Reads the records of a key set, starting at `from`, up to `limit`.
pub fn page(
    view: &KeyspaceSnapshot,
    set: KeySet,
    from: Bound<&[u8]>,
    limit: ScanLimit,
) -> Result<RangeReadPage, BaseStoreError> {
    let from = match from {
        Bound::Unbounded => Bound::Included(row_key(set, b"")),
        // No row has a key this long, so the next row is the first one after its `KEY_MAX`-byte
        // prefix.
        Bound::Included(key) | Bound::Excluded(key) if key.len() > KEY_MAX => {
            Bound::Excluded(row_key(set, &key[..KEY_MAX]))
        }
        bound => bound.map(|key| row_key(set, key)),
    };
    let until = Bound::Excluded(row_key(KeySet(set.0 + 1), b""));
    let mut page = RangeReadPage::default();
    let mut bytes = 0;
    for (rows, row) in (1..).zip(view.range((from, until))) {
        let (key, stored) = row.map_err(storage)?;
        let key = || Bytes::copy_from_slice(&key[KEY_SET_BYTES..]);
        if let Some(stored) = stored {
            let record = Row::new(key(), decode(set, &stored)?);
            bytes += record.key.len() + record.value.len();
            page.records.push(record);
        }
        if rows >= limit.rows || bytes >= limit.bytes {
            page.through = Some(key());
            break;
        }
    }
    Ok(page)
}

pub fn row_key(set: KeySet, key: &[u8]) -> Vec<u8> {
    [&set.0.to_be_bytes()[..], key].concat()
}

/// Replaces the content of `into` with the encoded row.
pub fn encode(
    into: &mut Vec<u8>,
    value: &[u8],
    revision: Revision,
    expiration: Expiration,
    kind: ValueKind,
) {
    let flags = if expiration == Expiration::Never { 0 } else { HAS_EXPIRATION };
    let flags = flags | if kind.is_collection() { HAS_KIND } else { 0 };
    into.clear();
    into.extend_from_slice(&revision.loss_epoch.0.to_le_bytes());
    into.extend_from_slice(&flags.to_le_bytes());
    into.extend_from_slice(&revision.op.0.to_le_bytes());
    if flags & HAS_EXPIRATION != 0 {
        postcard::to_extend(&expiration, into)
            .expect("encoding an expiration into memory cannot fail");
    }
    if flags & HAS_KIND != 0 {
        postcard::to_extend(&kind, into).expect("encoding a kind into memory cannot fail");
    }
    into.extend_from_slice(value);
}

/// Decodes a row. A large value shares the row's memory.
pub fn decode(set: KeySet, stored: &Slice) -> Result<StoredValue, BaseStoreError> {
    let corrupt = || BaseStoreError::Corrupt(format!("a record of key set {set} has no revision"));
    let (loss_epoch, rest) = stored.split_first_chunk().ok_or_else(corrupt)?;
    let (flags, rest) = rest.split_first_chunk().ok_or_else(corrupt)?;
    let (op, rest) = rest.split_first_chunk().ok_or_else(corrupt)?;
    let loss_epoch = LossEpoch(u32::from_le_bytes(*loss_epoch));
    let revision = Revision { loss_epoch, op: Op(u64::from_le_bytes(*op)) };
    // The tables' checksums rule out corruption.
    let unknown =
        || BaseStoreError::UnsupportedFormat(format!("unknown (a row header in key set {set})"));
    let flags = u32::from_le_bytes(*flags);
    if flags & !(HAS_EXPIRATION | HAS_KIND) != 0 {
        return Err(unknown());
    }
    let (expiration, rest) = match flags & HAS_EXPIRATION {
        0 => (Expiration::Never, rest),
        _ => postcard::take_from_bytes(rest).map_err(|_| unknown())?,
    };
    let (kind, value) = match flags & HAS_KIND {
        0 => (ValueKind::String, rest),
        _ => postcard::take_from_bytes(rest).map_err(|_| unknown())?,
    };
    let value = if value.len() > LARGE_BYTES {
        Value::from_owner(stored.clone()).slice(stored.len() - value.len()..)
    } else {
        Value::copy_from_slice(value)
    };
    Ok(StoredValue { value, revision, expiration, kind })
}

#[cfg(test)]
mod tests {
    //! Goal: an oversized key never aborts the process, and existing records with such keys
    //! survive. Large records are read a few at a time.
    //! Method: a real store with keys around its length limit, across two checkpoints and a
    //! restart.

    use std::sync::Arc;

    use tandem_replication::effect::PageLimits;
    use tempfile::{TempDir, tempdir};

    use super::super::tables::StoreResourceLimits;
    use super::*;
    use crate::durable::base::CheckpointMeta;
    use crate::durable::layers::LayeredStore;
    use crate::durable::store::FjallStore;

    const SET: KeySet = KeySet(0);

    fn open(directory: &TempDir) -> LayeredStore {
        let resources = StoreResourceLimits::new(1 << 20, 64);
        let store = FjallStore::open(directory.path(), resources).expect("a usable directory");
        LayeredStore::new(1, Arc::new(store))
    }

    fn revision(op: u64) -> Revision {
        Revision { loss_epoch: LossEpoch(0), op: Op(op) }
    }

    fn checkpoint(layers: &mut LayeredStore) {
        let changes = layers.freeze();
        layers.base.checkpoint(&changes, &CheckpointMeta::default()).expect("a checkpoint");
        layers.frozen = None;
    }

    #[test]
    fn oversized_keys_survive_checkpoints_and_restarts() {
        let directory = tempdir().expect("a temporary directory");
        let keys = [KEY_MAX - 1, KEY_MAX, KEY_MAX + 1, KEY_MAX + 3];
        let keys = keys.map(|bytes| vec![b'k'; bytes]);
        let complete = |layers: &LayeredStore| {
            let size = PageLimits::new(9, u32::MAX);
            let page = layers.range(SET, b"k", None, size).expect("it is readable");
            let found: Vec<_> = page.records.iter().map(|it| &it.key[..]).collect();
            assert_eq!(found, keys.each_ref().map(|key| &key[..]));
            for (op, key) in (1..).zip(&keys) {
                let found = layers.get(SET, key).expect("the read succeeds");
                let found = found.map(|it| (it.value, it.revision));
                assert_eq!(found, Some((Value::from("v"), revision(op))), "{}", key.len());
            }
        };
        let mut layers = open(&directory);
        for (op, key) in (1..).zip(&keys) {
            layers.recent.put(SET, key, Some(b"v"), revision(op));
        }
        for _ in 0..2 {
            checkpoint(&mut layers);
            complete(&layers);
        }
        drop(layers);
        let mut layers = open(&directory);
        layers.restore_oversized().expect("the read succeeds");
        complete(&layers);
        for (op, key) in (9..).zip(&keys) {
            layers.recent.put(SET, key, None, revision(op));
        }
        checkpoint(&mut layers);
        assert_eq!(layers.base.oversized().expect("the read succeeds"), []);
        let page = layers.range(SET, b"", None, PageLimits::new(9, 99)).expect("it is readable");
        assert_eq!(page.records, []);
    }

    #[test]
    fn a_range_after_an_overlong_key_finds_the_next_records() {
        let directory = tempdir().expect("a temporary directory");
        let mut layers = open(&directory);
        layers.recent.put(SET, &vec![b'k'; KEY_MAX], Some(b"1"), revision(1));
        layers.recent.put(SET, b"l", Some(b"2"), revision(2));
        checkpoint(&mut layers);
        let size = PageLimits::new(9, 99);
        for bytes in [KEY_MAX + 1, 70_000, 1 << 20] {
            let long = vec![b'k'; bytes];
            assert_eq!(layers.get(SET, &long).expect("the read succeeds"), None);
            let page = layers.range(SET, &long, None, size).expect("the read succeeds");
            assert_eq!(page.records, []);
            let page = layers.range(SET, b"", Some(&long), size).expect("it is readable");
            assert_eq!(page.records.iter().map(|it| &it.key[..]).collect::<Vec<_>>(), [b"l"]);
        }
    }

    #[test]
    fn a_page_ends_after_many_deleted_rows() {
        const DELETED: u32 = 10_000;
        let directory = tempdir().expect("a temporary directory");
        let mut layers = open(&directory);
        for number in 0..=DELETED {
            layers.recent.put(SET, &number.to_be_bytes(), Some(b"v"), revision(1));
        }
        checkpoint(&mut layers);
        // Half of the deletes are tombstones in the store, and the other half are in the overlay.
        for halves in [0..DELETED / 2, DELETED / 2..DELETED] {
            checkpoint(&mut layers);
            for number in halves {
                layers.recent.put(SET, &number.to_be_bytes(), None, revision(2));
            }
        }
        let (mut after, mut pages) = (None, 0);
        let found = loop {
            let size = PageLimits::new(9, u32::MAX);
            let page = layers.range(SET, b"", after.as_deref(), size).expect("it is readable");
            pages += 1;
            if !page.records.is_empty() {
                break page;
            }
            assert!(page.through > after, "no progress at {after:?}");
            after = page.through;
        };
        assert!((8..=12).contains(&pages), "{pages} pages");
        let keys: Vec<_> = found.records.iter().map(|it| &it.key[..]).collect();
        assert_eq!((keys, found.through), (vec![&DELETED.to_be_bytes()[..]], None));
    }

    #[test]
    fn short_lived_keys_cost_no_scan_and_leave_no_tombstones() {
        let directory = tempdir().expect("a temporary directory");
        let mut layers = open(&directory);
        layers.recent.put(SET, &7_u32.to_be_bytes(), Some(b"old"), revision(1));
        checkpoint(&mut layers);
        for value in [Some(&b"v"[..]), None] {
            for number in 0..10_000_u32 {
                layers.recent.put(SET, &number.to_be_bytes(), value, revision(2));
            }
        }
        layers.recent.put(SET, b"last", Some(b"v"), revision(3));
        for _ in 0..2 {
            let page = layers.range(SET, b"", None, PageLimits::new(9, 99)).expect("a page");
            let keys: Vec<_> = page.records.iter().map(|it| &it.key[..]).collect();
            assert_eq!((keys, page.through), (vec![&b"last"[..]], None));
            checkpoint(&mut layers);
        }
        assert_eq!(layers.base.tombstones(), 1, "only one key had reached the store");
        layers.base.reclaim(Default::default()).expect("the disk has space");
        assert_eq!(layers.base.tombstones(), 0);
    }

    #[test]
    fn a_keys_only_page_is_limited_by_the_skipped_values() {
        let directory = tempdir().expect("a temporary directory");
        let mut layers = open(&directory);
        for (value, keys) in [(1_000, 0..100_u8), (500_000, 100..110)] {
            for key in keys {
                layers.recent.put(SET, &[key], Some(&vec![key; value]), revision(1));
            }
        }
        checkpoint(&mut layers);
        let size = PageLimits { keys_only: true, ..PageLimits::new(1_000, 1_000) };
        let page = layers.range(SET, b"", None, size).expect("it is readable");
        assert_eq!(page.records.len(), 102, "one megabyte was scanned");
        assert!(page.records.iter().all(|it| it.value.is_empty()));
        assert_eq!(page.through, page.records.last().map(|it| it.key.clone()));
    }

    #[test]
    fn large_records_are_read_a_few_at_a_time() {
        let directory = tempdir().expect("a temporary directory");
        let mut layers = open(&directory);
        let value = vec![7; STEP.bytes / 2];
        for number in 0..5_u8 {
            layers.recent.put(SET, &[number], Some(&value), revision(u64::from(number)));
        }
        checkpoint(&mut layers);
        let page = layers.base.range(SET, Bound::Unbounded, STEP).expect("the read succeeds");
        assert_eq!((page.records.len(), page.through), (2, Some(Bytes::from_static(&[1]))));
        let page =
            layers.range(SET, b"", None, PageLimits::new(100, u32::MAX)).expect("it is readable");
        assert_eq!(page.records.len(), 5, "later batches are read too");
    }
}
