//! The cursors of `SCAN`.
//!
//! A cursor must be a number, so it cannot hold a key. It consists of a key set and the id of a
//! bookmark, which the sidecar keeps in memory. A scan whose bookmark is unknown restarts its key
//! set, and may return some keys twice, as `SCAN` allows. Ids start at a random number, so that a
//! cursor from before a restart does not name another scan's bookmark.

use std::collections::VecDeque;

use tandem_protocol::types::Key;

/// The most bookmarks, and bytes of their keys. The oldest are evicted.
const BOOKMARKS_MAX: usize = 65_536;
const BOOKMARK_BYTES_MAX: usize = 16 << 20;

/// The bits of a cursor for the key set and for the id. JavaScript represents 53 bits exactly.
const SET_BITS: u32 = 13;
const ID_BITS: u32 = 40;

/// Where a scan continues.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Place {
    pub set: usize,
    pub after: Option<Key>,
}

#[derive(Debug)]
pub struct Cursors {
    bookmarks: VecDeque<Key>,
    bytes: usize,
    /// The id of the first bookmark. Id 0 stands for the start of a key set.
    first_id: u64,
}

impl Cursors {
    #[must_use]
    pub fn new(random: u64) -> Cursors {
        let first_id = 1 + random % (1 << (ID_BITS - 1));
        Cursors { bookmarks: VecDeque::new(), bytes: 0, first_id }
    }

    pub fn issue(&mut self, Place { set, after }: Place) -> u64 {
        let Some(after) = after else { return set as u64 };
        self.bytes += after.len();
        // The key is a slice of a whole page.
        self.bookmarks.push_back(Key::copy_from_slice(&after));
        while self.bookmarks.len() > BOOKMARKS_MAX || self.bytes > BOOKMARK_BYTES_MAX {
            self.bytes -= self.bookmarks.pop_front().map_or(0, |it| it.len());
            self.first_id += 1;
        }
        (self.first_id + self.bookmarks.len() as u64 - 1) << SET_BITS | set as u64
    }

    #[must_use]
    pub fn find(&self, cursor: u64) -> Place {
        let index = (cursor >> SET_BITS).checked_sub(self.first_id);
        let after = index.and_then(|it| self.bookmarks.get(usize::try_from(it).ok()?)).cloned();
        Place { set: (cursor & ((1 << SET_BITS) - 1)) as usize, after }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a cursor leads back to its place or to the start of its key set, never past a key.
    //! Method: more cursors than bookmarks, and cursors of another process.

    use super::*;

    fn place(number: usize) -> Place {
        Place { set: number % 64, after: Some(Key::from(number.to_string())) }
    }

    #[test]
    fn a_cursor_leads_back_or_restarts_its_key_set() {
        let (mut cursors, mut restarted) = (Cursors::new(u64::MAX), Cursors::new(77));
        let issued: Vec<u64> = (0..BOOKMARKS_MAX + 10).map(|it| cursors.issue(place(it))).collect();
        assert!(issued.iter().all(|it| *it < 1 << 53));
        assert_eq!(cursors.find(issued[3]), Place { set: 3, after: None });
        for number in [10, 700, BOOKMARKS_MAX + 9] {
            assert_eq!(cursors.find(issued[number]), place(number));
        }
        restarted.issue(place(64));
        assert_eq!(restarted.find(issued[0]), Place { set: 0, after: None });
    }
}
