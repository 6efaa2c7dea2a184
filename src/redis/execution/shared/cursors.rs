//! The cursors of `SCAN`.
//!
//! A cursor must be a number, so it cannot hold a key. It consists of a key set and the id of a
//! bookmark, which the sidecar keeps in memory. A scan whose bookmark is unknown restarts its first
//! incomplete key set, and may return some keys twice, as `SCAN` allows. Ids start at a random
//! number, so that a cursor from before a restart does not name another scan's bookmark.

use std::collections::VecDeque;

use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::types::Key;

/// Limits on the number of bookmarks and the total size of their keys. Eviction is FIFO.
const BOOKMARKS_MAX: usize = 65_536;
const BOOKMARK_BYTES_MAX: usize = 16 << 20;

/// The bits of a cursor for the key set and for the id. JavaScript represents 53 bits exactly.
const SET_BITS: u32 = 13;
const ID_BITS: u32 = 40;

/// Where a scan continues: in the key sets that it has `started`, and then at `next_set`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct ScanPosition {
    /// In the order of the key sets.
    pub started: Vec<KeySetPosition>,
    pub next_set: usize,
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct KeySetPosition {
    pub set: usize,
    /// The index of the current one among the scan's prefixes, and its last key that was read.
    pub prefix: usize,
    pub after: Option<Key>,
}

impl ScanPosition {
    /// All key sets below this one have been read completely.
    fn first_set(&self) -> usize {
        self.started.first().map_or(self.next_set, |it| it.set)
    }

    fn key_bytes(&self) -> usize {
        self.started.iter().map(|it| size_of_val(it) + it.after.as_ref().map_or(0, Key::len)).sum()
    }
}

#[derive(Debug)]
pub struct ScanCursorTable {
    bookmarks: VecDeque<ScanPosition>,
    bytes: usize,
    /// The id of the first bookmark. Id 0 stands for the start of a key set.
    first_id: u64,
}

impl ScanCursorTable {
    #[must_use]
    pub fn new(random: u64) -> ScanCursorTable {
        let first_id = 1 + random % (1 << (ID_BITS - 1));
        ScanCursorTable { bookmarks: VecDeque::new(), bytes: 0, first_id }
    }

    pub fn issue(&mut self, mut position: ScanPosition) -> u64 {
        let set = position.first_set() as u64;
        if position.started.is_empty() {
            return set;
        }
        // Copied, because a key is a slice that would keep its scan page in memory.
        for key in position.started.iter_mut().filter_map(|it| it.after.as_mut()) {
            *key = Key::copy_from_slice(key);
        }
        self.bytes += position.key_bytes();
        self.bookmarks.push_back(position);
        while self.bookmarks.len() > BOOKMARKS_MAX || self.bytes > BOOKMARK_BYTES_MAX {
            self.bytes -= self.bookmarks.pop_front().map_or(0, |it| it.key_bytes());
            self.first_id += 1;
        }
        (self.first_id + self.bookmarks.len() as u64 - 1) << SET_BITS | set
    }

    #[must_use]
    pub fn find(&self, cursor: u64) -> ScanPosition {
        let next_set = (cursor & ((1 << SET_BITS) - 1)) as usize;
        let next_set =
            next_set + usize::from(planted(Mutant::ScanSkipsKeySet) && cursor >> SET_BITS > 0);
        let index = (cursor >> SET_BITS).checked_sub(self.first_id);
        let bookmark = index.and_then(|it| self.bookmarks.get(usize::try_from(it).ok()?));
        bookmark.cloned().unwrap_or(ScanPosition { started: Vec::new(), next_set })
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a cursor resumes at its position or at the start of its first key set, never past a
    //! key.
    //! Method: more cursors than bookmarks, and cursors of another process.

    use super::*;

    fn position(number: usize) -> ScanPosition {
        let (set, key) = (number % 64, Key::from(number.to_string()));
        let started =
            [set, set + 2].map(|set| KeySetPosition { set, prefix: 0, after: Some(key.clone()) });
        ScanPosition { started: started.into(), next_set: set + 5 }
    }

    #[test]
    fn a_cursor_resumes_or_restarts_its_key_set() {
        let (mut cursors, mut restarted) =
            (ScanCursorTable::new(u64::MAX), ScanCursorTable::new(77));
        let issued: Vec<u64> =
            (0..BOOKMARKS_MAX + 10).map(|it| cursors.issue(position(it))).collect();
        assert!(issued.iter().all(|it| *it < 1 << 53));
        assert_eq!(cursors.find(issued[3]), ScanPosition { started: Vec::new(), next_set: 3 });
        for number in [10, 700, BOOKMARKS_MAX + 9] {
            assert_eq!(cursors.find(issued[number]), position(number));
        }
        restarted.issue(position(64));
        assert_eq!(restarted.find(issued[0]), ScanPosition::default());
    }
}
