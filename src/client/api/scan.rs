//! Scans: all keys with a prefix, in order, over all key sets.
//!
//! Keys are spread over key sets by their hash, so every key set has a part of the range. A scan
//! reads the key sets concurrently, page by page, and merges them: once the next key of every key
//! set is known, the smallest of them comes next.
//!
//! If values are large, the first pages of all key sets together may be larger than memory. So the
//! scan reads a few pages at a time. If they take too much memory, it keeps only the first key of a
//! page, and reads that page again when its turn comes.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use bytes::Bytes;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::types::{Key, KeySet, Record};

use super::error::{Error, Result};
use super::handle::Session;
use crate::compat::NotDone;

/// Bytes of a page. One more record may exceed them.
const PAGE_BYTES_MAX: u32 = 64 << 10;

/// Bytes of the pages that are requested at a time, and of those that are kept.
pub const HELD_BYTES_MAX: usize = 160 << 20;

/// Options for [`Session::scan`].
#[derive(Clone, Debug)]
pub struct ScanOptions {
    /// Start after this key (exclusive). Default: start at the first key.
    pub after: Option<Key>,
    /// The maximum number of records per request to one key set. Default: 64.
    pub page_items_max: u32,
}

impl Default for ScanOptions {
    fn default() -> ScanOptions {
        ScanOptions { after: None, page_items_max: 64 }
    }
}

/// What the scan knows of one key set.
#[derive(Debug)]
struct Part {
    records: VecDeque<Record>,
    /// The first key of a page that was dropped.
    next: Option<Key>,
    after: Option<Key>,
    more: bool,
}

/// An iterator over the keys with a prefix. See [`Session::scan`].
pub struct Scan {
    session: Session,
    prefix: Bytes,
    options: ScanOptions,
    keys_only: bool,
    /// By key set; none until the number of key sets is known.
    parts: Vec<Part>,
    /// The next key of each part that knows it, the smallest first.
    firsts: BinaryHeap<Reverse<(Key, KeySet)>>,
    /// The parts whose next page has to be read before any record is returned.
    unknown: VecDeque<KeySet>,
    /// Bytes of all records that are kept.
    held: usize,
}

impl Scan {
    pub(crate) fn new(
        session: Session,
        prefix: Bytes,
        options: ScanOptions,
        keys_only: bool,
    ) -> Scan {
        let (parts, firsts, unknown) = Default::default();
        Scan { session, prefix, options, keys_only, parts, firsts, unknown, held: 0 }
    }

    /// Returns the next record in key order, or `None` when the scan is complete.
    ///
    /// # Errors
    /// A page could not be read. Calling `next` again retries that page.
    pub async fn next(&mut self) -> Result<Option<Record>> {
        if self.parts.is_empty() {
            let count = self.session.key_sets().await?;
            let (after, more) = (self.options.after.clone(), true);
            let part = || Part { records: VecDeque::new(), next: None, after: after.clone(), more };
            self.parts = (0..count).map(|_| part()).collect();
            self.unknown = (0..count).map(KeySet).collect();
        }
        loop {
            while !self.unknown.is_empty() {
                self.read(HELD_BYTES_MAX).await?;
            }
            let Some(Reverse((_, set))) = self.firsts.pop() else { return Ok(None) };
            if let Some(record) = self.parts[usize::from(set.0)].records.pop_front() {
                self.held -= bytes(&record);
                self.queue(set);
                return Ok(Some(record));
            }
            // The page was dropped. When it is read again, another key may be the first.
            self.unknown.push_back(set);
            self.read(usize::MAX).await?;
        }
    }

    /// Puts a part among `firsts` or among `unknown`, unless it has ended.
    fn queue(&mut self, set: KeySet) {
        let part = &self.parts[usize::from(set.0)];
        match part.first() {
            Some(key) => self.firsts.push(Reverse((key, set))),
            None if part.more => self.unknown.push_back(set),
            None => {}
        }
    }

    /// Reads the next pages of the first parts of `unknown`. Large pages are dropped, except for
    /// their first key, if more than `held_max` bytes would be kept.
    async fn read(&mut self, held_max: usize) -> Result<()> {
        let page_bytes = self.session.value_bytes_max() + PAGE_BYTES_MAX as usize;
        let at_a_time = (HELD_BYTES_MAX / page_bytes).max(1);
        let sets: Vec<KeySet> = self.unknown.iter().copied().take(at_a_time).collect();
        let pages = sets.iter().map(|&set| Command::Scan {
            set,
            prefix: self.prefix.clone(),
            after: self.parts[usize::from(set.0)].after.clone(),
            items_max: self.options.page_items_max,
            bytes_max: PAGE_BYTES_MAX,
            keys_only: self.keys_only,
        });
        let pages = self.session.execute_all(pages.collect()).await;
        for (set, page) in sets.into_iter().zip(pages) {
            let part = &mut self.parts[usize::from(set.0)];
            let before = part.after.clone();
            part.take(page?, &self.prefix)?;
            let taken: usize = part.records.iter().map(bytes).sum();
            if self.held + taken > held_max && taken > PAGE_BYTES_MAX as usize {
                part.remove_surplus(before);
            } else {
                self.held += taken;
            }
            // A part stays unknown until here, so a call that fails or is dropped skips nothing.
            self.unknown.pop_front();
            self.queue(set);
        }
        Ok(())
    }
}

fn bytes(record: &Record) -> usize {
    record.key.len() + record.value.len()
}

impl Part {
    /// The next key, if it is known.
    fn first(&self) -> Option<Key> {
        self.records.front().map(|record| &record.key).or(self.next.as_ref()).cloned()
    }

    /// Drops a page that came after the key `before`, except for its first key.
    fn remove_surplus(&mut self, before: Option<Key>) {
        // A slice would keep the whole page in memory.
        self.next = self.first().map(|key| Key::copy_from_slice(&key));
        self.records = VecDeque::new();
        (self.after, self.more) = (before, true);
    }

    fn take(&mut self, page: Reply, prefix: &[u8]) -> Result<()> {
        let Reply::Page { records, more, .. } = page else {
            let what = super::error::describe("scan", prefix);
            return Err(Error::NotDone { what, why: NotDone::Misfit });
        };
        // An empty page that announces more would be requested again for ever.
        self.more = more && !records.is_empty();
        self.after = records.last().map(|record| record.key.clone()).or(self.after.take());
        self.next = None;
        self.records = records.into();
        Ok(())
    }
}
