//! Goal: a new store partitions its indexes and filters, also after a restart, and reads find every
//! row across the partitions.
//! Method: the real store, with enough rows for several partitions of each kind.

use std::ops::Bound;

use tandem_protocol::types::{KeySet, Revision};
use tempfile::tempdir;

use super::RESOURCES;
use crate::durable::Overlay;
use crate::durable::base::{BaseStore as _, CheckpointMeta, ScanLimit};
use crate::durable::store::FjallStore;

const SET: KeySet = KeySet(0);
const KEYS: u32 = 10_000;

#[test]
fn checkpoints_write_partitioned_tables() {
    let directory = tempdir().expect("a temporary directory");
    let open = || FjallStore::open(directory.path(), RESOURCES).expect("a usable directory");
    drop(open());
    let (store, mut changes) = (open(), Overlay::new(1));
    for number in 0..KEYS {
        changes.put(SET, &(2 * number).to_be_bytes(), Some(&[7; 100]), Revision::default());
    }
    store.checkpoint(&changes, &CheckpointMeta::default()).expect("a checkpoint");

    let tables = std::fs::read_dir(directory.path().join("keyspaces/1/tables"));
    let table = tables.expect("a directory").next().expect("a table").expect("an entry");
    let table = std::fs::read(table.path()).expect("a file");
    // The table of contents ends the file. A section's name follows its length.
    for section in [&b"\x05\0index"[..], b"\x0a\0filter_tli"] {
        let mut contents = table[table.len() - 512..].windows(section.len());
        assert!(contents.any(|it| it == section), "no section {}", section.escape_ascii());
    }

    let limit = ScanLimit { rows: 1, bytes: usize::MAX };
    for number in 0..2 * KEYS {
        let key = number.to_be_bytes();
        assert_eq!(store.get(SET, &key).expect("a read").is_some(), number.is_multiple_of(2));
        let page = store.range(SET, Bound::Excluded(&key[..]), limit).expect("a page");
        let next = Some(number / 2 * 2 + 2).filter(|it| *it < 2 * KEYS).map(u32::to_be_bytes);
        assert_eq!(page.records.first().map(|it| &it.key[..]), next.as_ref().map(|it| &it[..]));
    }
    let all = store.range(SET, Bound::Unbounded, ScanLimit::ALL).expect("a page");
    assert_eq!(all.records.len(), KEYS as usize);
}
