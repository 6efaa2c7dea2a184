//! Prefix scans: a k-way merge of the pages of all key sets.
//!
//! Keys are hash-partitioned, so every key set holds a part of the range. A scan reads the key sets
//! concurrently, page by page. Once the next key of every key set is known, it returns the
//! smallest.
//!
//! With large values, the first pages of all key sets may not fit in RAM. The scan therefore reads
//! a few pages at a time. Above its memory budget, it keeps only the first key of a page, and reads
//! the page again when that key is next.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tandem_protocol::damage::KeyRange;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::row::{ScannedKey, ValueKind};
use tandem_protocol::types::{Key, KeySet, Record};

use super::error::{Error, ErrorKind, Result, describe};
use super::handle::Session;
use crate::compat::NotDone;
use crate::engine::PageOrDamage;

/// The size limit of a page. The last record may exceed it.
const PAGE_BYTES_MAX: u32 = 64 << 10;

/// The memory budget for pages in flight, and separately for buffered pages.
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

/// What a scan has skipped, because no replica has it (rule 76).
#[derive(Debug, Default)]
pub struct SkippedDamage {
    pub ranges: BTreeMap<KeySet, Vec<KeyRange>>,
    /// The long strings that lack pages.
    pub keys: Vec<Key>,
}

/// The scan's progress in one key set.
#[derive(Debug)]
struct KeySetScanCursor {
    records: VecDeque<ScannedKey>,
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
    /// Indexed by key set. Empty until the number of key sets is known.
    cursors: Vec<KeySetScanCursor>,
    /// A min-heap of the next key of each key set for which that key is known.
    firsts: BinaryHeap<Reverse<(Key, KeySet)>>,
    /// The key sets whose next page must be read before any record is returned.
    unknown: VecDeque<KeySet>,
    /// The total size of the buffered records.
    held: usize,
    /// The collection at which `next` has stopped.
    refused: Option<ScannedKey>,
    /// Set if the scan continues after damaged keys.
    skipped: Option<SkippedDamage>,
}

impl Scan {
    pub(crate) fn new(
        session: Session,
        prefix: Bytes,
        options: ScanOptions,
        keys_only: bool,
    ) -> Scan {
        let (cursors, firsts, unknown) = Default::default();
        Scan {
            session,
            prefix,
            options,
            keys_only,
            cursors,
            firsts,
            unknown,
            held: 0,
            refused: None,
            skipped: None,
        }
    }

    /// Makes the scan continue after damaged keys. The caller must report `take_skipped`.
    #[doc(hidden)]
    #[must_use]
    pub fn skipping_damage(self) -> Scan {
        Scan { skipped: Some(SkippedDamage::default()), ..self }
    }

    #[doc(hidden)]
    pub fn take_skipped(&mut self) -> SkippedDamage {
        self.skipped.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the next record in key order, or `None` when the scan is complete.
    ///
    /// # Errors
    /// A page could not be read. Calling `next` again retries that page.
    ///
    /// [`ErrorKind::WrongType`](crate::ErrorKind::WrongType): the scan returns values, and the next
    /// key is a collection. Use [`Scan::next_key`] to read past that key.
    pub async fn next(&mut self) -> Result<Option<Record>> {
        match self.next_with_value().await? {
            Some(found) if found.kind.is_collection() && !self.keys_only => {
                let error = Error::wrong_kind(describe("scan", &found.key), found.kind);
                self.refused = Some(found);
                Err(error)
            }
            found => Ok(found.map(ScannedKey::into_record)),
        }
    }

    /// Like [`Scan::next`], for keys of every type.
    ///
    /// # Errors
    /// A page could not be read. Calling `next_key` again retries that page.
    pub async fn next_key(&mut self) -> Result<Option<crate::ScannedKey>> {
        Ok(self.next_with_value().await?.map(Into::into))
    }

    /// Like `next_row`, and reads the value of a paged string.
    async fn next_with_value(&mut self) -> Result<Option<ScannedKey>> {
        loop {
            let found = self.next_row().await?;
            let Some(paged) = found.as_ref().filter(|it| it.kind == ValueKind::PagedString) else {
                return Ok(found);
            };
            // A failed or cancelled call skips nothing.
            self.refused = Some(paged.clone());
            let current = match Box::pin(self.session.get(paged.key.clone())).await {
                Ok(read) => read.item.map(|item| (item.value, item.revision, ValueKind::String)),
                Err(error)
                    if error.kind() == ErrorKind::DataLost
                        && let Some(skipped) = &mut self.skipped =>
                {
                    skipped.keys.push(paged.key.clone());
                    None
                }
                Err(error) => {
                    Some((Bytes::new(), paged.revision, error.found_type().ok_or(error)?.into()))
                }
            };
            self.refused = None;
            if let Some((value, revision, kind)) = current {
                return Ok(Some(ScannedKey { key: paged.key.clone(), value, revision, kind }));
            }
        }
    }

    pub(super) async fn next_row(&mut self) -> Result<Option<ScannedKey>> {
        if let Some(refused) = self.refused.take() {
            return Ok(Some(refused));
        }
        if self.cursors.is_empty() {
            let count = self.session.key_sets().await?;
            let after = self.options.after.clone();
            let more = true;
            let cursor = || KeySetScanCursor {
                records: VecDeque::new(),
                next: None,
                after: after.clone(),
                more,
            };
            self.cursors = (0..count).map(|_| cursor()).collect();
            self.unknown = match Keyspace::of(&self.prefix).key_set() {
                // The other key sets may be unavailable.
                Some(set) => set.0.checked_rem(count).map(KeySet).into_iter().collect(),
                None => (0..count).map(KeySet).collect(),
            };
        }
        loop {
            while !self.unknown.is_empty() {
                self.read(HELD_BYTES_MAX).await?;
            }
            let Some(Reverse((_, set))) = self.firsts.pop() else { return Ok(None) };
            if let Some(record) = self.cursors[usize::from(set.0)].records.pop_front() {
                self.held -= bytes(&record);
                self.queue(set);
                return Ok(Some(record));
            }
            // The page was dropped. When it is read again, another key may be the first.
            self.unknown.push_back(set);
            self.read(usize::MAX).await?;
        }
    }

    /// Adds a key set to `firsts` or `unknown`, unless it is exhausted.
    fn queue(&mut self, set: KeySet) {
        let cursor = &self.cursors[usize::from(set.0)];
        match cursor.first() {
            Some(key) => self.firsts.push(Reverse((key, set))),
            None if cursor.more => self.unknown.push_back(set),
            None => {}
        }
    }

    fn next_page(&self, set: KeySet) -> Command {
        Command::Scan {
            set,
            prefix: self.prefix.clone(),
            after: self.cursors[usize::from(set.0)].after.clone(),
            items_max: self.options.page_items_max,
            bytes_max: PAGE_BYTES_MAX,
            keys_only: self.keys_only,
            may_skip: true,
        }
    }

    /// Reads the next pages of the first key sets in `unknown`. If the buffered records would
    /// exceed `held_max` bytes, large pages are dropped except for their first key.
    fn read(&mut self, held_max: usize) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let page_bytes = self.session.engine().inline_bytes_max() + PAGE_BYTES_MAX as usize;
            let at_a_time = (HELD_BYTES_MAX / page_bytes).max(1);
            let sets: Vec<KeySet> = self.unknown.iter().copied().take(at_a_time).collect();
            let commands = sets.iter().map(|&set| self.next_page(set)).collect();
            let pages = self.session.engine().execute_all(commands).await;
            for (set, page) in sets.into_iter().zip(pages) {
                let page = match page {
                    Err(error) if error.kind() == ErrorKind::DataLost && self.skipped.is_some() => {
                        self.session.engine().read_page(self.next_page(set)).await?
                    }
                    page => PageOrDamage::Page(page?),
                };
                let cursor = &mut self.cursors[usize::from(set.0)];
                let before = cursor.after.clone();
                match page {
                    PageOrDamage::Page(page) => cursor.take(page, &self.prefix)?,
                    PageOrDamage::Damaged { resume_after } => {
                        let ranges = self.skipped.get_or_insert_default().ranges.entry(set);
                        cursor.skip_through(resume_after).append_to(ranges.or_default());
                    }
                }
                let taken: usize = cursor.records.iter().map(bytes).sum();
                if self.held + taken > held_max && taken > PAGE_BYTES_MAX as usize {
                    cursor.remove_surplus(before);
                } else {
                    self.held += taken;
                }
                // The key set stays in `unknown` until here, so a failed or cancelled call skips
                // nothing.
                self.unknown.pop_front();
                self.queue(set);
            }
            Ok(())
        })
    }
}

fn bytes(record: &ScannedKey) -> usize {
    record.key.len() + record.value.len()
}

impl KeySetScanCursor {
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

    /// Moves past a damaged or empty range, and returns it.
    fn skip_through(&mut self, through: Option<Key>) -> KeyRange {
        (self.more, self.next) = (through.is_some(), None);
        KeyRange { after: std::mem::replace(&mut self.after, through.clone()), through }
    }

    fn take(&mut self, page: Reply, prefix: &[u8]) -> Result<()> {
        if let Reply::Skipped { through, .. } = page {
            self.skip_through(Some(through));
            return Ok(());
        }
        let Reply::Page { records, more, .. } = page else {
            let what = describe("scan", prefix);
            return Err(Error::NotDone { what, why: NotDone::Misfit });
        };
        // An empty page that announces more would be requested again indefinitely.
        self.more = more && !records.is_empty();
        self.after = records.last().map(|record| record.key.clone()).or(self.after.take());
        self.next = None;
        self.records = records.into();
        Ok(())
    }
}
