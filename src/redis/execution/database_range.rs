//! Scans the keys of one database (rule 57).
//!
//! A numbered database is one range in one key set. Database 0 is in all key sets, and its scans
//! skip the ranges of the other databases.

use std::collections::VecDeque;
use std::ops::Range;

use tandem_client::{Error, Session};
use tandem_protocol::database::Database;
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::row::ScannedKey;
use tandem_protocol::types::{Key, KeySet};

use super::cursors::ScanPosition;

/// The number of key sets that are scanned concurrently.
const CONCURRENT_SETS: usize = 32;

/// The keys per request of a complete scan.
const LARGE_PAGE_KEYS: u32 = 1_024;

/// Stored keys, and where the next page starts; none at the end.
pub type RangePage = (Vec<ScannedKey>, Option<ScanPosition>);

/// The keys of a database whose names have a prefix.
pub struct DatabaseRange {
    database: Database,
    prefix: Key,
    sets: Range<usize>,
}

/// A scan of a whole range, in no particular order.
pub struct DatabaseScan {
    range: DatabaseRange,
    unread: VecDeque<ScanPosition>,
}

impl DatabaseRange {
    /// # Errors
    /// The cluster did not respond.
    pub async fn new(
        session: &Session,
        database: Database,
        name_prefix: &[u8],
    ) -> Result<DatabaseRange, Error> {
        let (partitioner, prefix) =
            (session.spread().await?, [database.prefix(), name_prefix].concat());
        let sets = if database == Database::DEFAULT {
            0..partitioner.count.into()
        } else {
            let set = usize::from(partitioner.key_set(&prefix).0);
            set..set + 1
        };
        Ok(DatabaseRange { database, prefix: prefix.into(), sets })
    }

    #[must_use]
    pub fn scan(self) -> DatabaseScan {
        let unread = self.sets.clone().map(|set| ScanPosition { set, after: None }).collect();
        DatabaseScan { range: self, unread }
    }

    /// Reads about `count` keys, in the order of their key sets.
    ///
    /// # Errors
    /// A read failed.
    pub async fn page(
        &self,
        session: &Session,
        ScanPosition { set, mut after }: ScanPosition,
        count: u32,
    ) -> Result<RangePage, Error> {
        let mut found = Vec::new();
        let sets = Vec::from_iter(set.max(self.sets.start)..self.sets.end);
        for sets in sets.chunks(CONCURRENT_SETS) {
            let starts = sets
                .iter()
                .map(|&it| ScanPosition { set: it, after: after.take_if(|_| it == set) });
            for (&set, page) in sets.iter().zip(self.read(session, starts.collect(), count).await) {
                let (keys, rest) = page?;
                found.extend(keys);
                if rest.is_some() || found.len() >= count as usize {
                    let next_set = Some(set + 1).filter(|it| self.sets.contains(it));
                    return Ok((
                        found,
                        rest.or(next_set.map(|set| ScanPosition { set, after: None })),
                    ));
                }
            }
        }
        Ok((found, None))
    }

    /// Reads one page of each key set. Its position is that of the rest of the same key set.
    async fn read(
        &self,
        session: &Session,
        starts: Vec<ScanPosition>,
        items_max: u32,
    ) -> Vec<Result<RangePage, Error>> {
        let scans = starts.iter().map(|start| Command::Scan {
            set: KeySet(start.set as u16),
            prefix: self.prefix.clone(),
            after: start.after.clone(),
            items_max,
            bytes_max: u32::MAX,
            keys_only: true,
        });
        let replies = session.execute_all(scans.collect()).await;
        let page = |(start, reply): (ScanPosition, Result<Reply, Error>)| {
            let Reply::Page { mut records, more, .. } = reply? else {
                return Ok((Vec::new(), None));
            };
            let after = records.last().filter(|_| more).map(|it| self.resume_after(&it.key));
            records.retain(|it| Database::split(&it.key).0 == self.database);
            Ok((records, after.map(|key| ScanPosition { set: start.set, after: Some(key) })))
        };
        starts.into_iter().zip(replies).map(page).collect()
    }

    fn resume_after(&self, last: &Key) -> Key {
        match Database::split(last).0 {
            database if database == self.database => last.clone(),
            // The prefix ends with a slash, so this reserved key is above the whole database.
            other => [other.prefix().strip_suffix(b"/").unwrap_or_default(), b"0"].concat().into(),
        }
    }
}

impl DatabaseScan {
    /// Returns further stored keys, possibly none, or `None` at the end.
    ///
    /// # Errors
    /// A read failed.
    pub async fn next(&mut self, session: &Session) -> Result<Option<Vec<Key>>, Error> {
        if self.unread.is_empty() {
            return Ok(None);
        }
        let starts = self.unread.drain(..self.unread.len().min(CONCURRENT_SETS)).collect();
        let mut keys = Vec::new();
        for page in self.range.read(session, starts, LARGE_PAGE_KEYS).await {
            let (records, rest) = page?;
            keys.extend(records.into_iter().map(|it| it.key));
            self.unread.extend(rest);
        }
        Ok(Some(keys))
    }
}
