//! Scans the keys of one database (rule 57).
//!
//! A numbered database is one range in one key set. Database 0 is in all key sets, and its scans
//! skip the ranges of the other databases.
//!
//! Every page that is read is returned, and the position records the progress in each key set. A
//! call reads further key sets concurrently only if the earlier ones had too few keys.

use std::ops::Range;

use tandem_client::{Error, Session};
use tandem_protocol::database::{Database, is_functions_key};
use tandem_protocol::keyspace::{Keyspace, NAMESPACES_END};
use tandem_protocol::message::{Command, Reply};
use tandem_protocol::row::ScannedKey;
use tandem_protocol::types::{Key, KeySet};

use crate::commands::user::Restriction;
use crate::execution::shared::cursors::{KeySetPosition, ScanPosition};

/// The number of key sets that are scanned concurrently.
const CONCURRENT_SETS: usize = 32;

/// The keys per request of a complete scan.
const LARGE_PAGE_KEYS: u32 = 1_024;

/// After empty key sets, the next round reads this many times as many.
const EMPTY_GROWTH: usize = 4;

/// Stored keys, and where the next page starts; none at the end.
pub type RangePage = (Vec<ScannedKey>, Option<ScanPosition>);

/// The size of a `RangePage`.
#[derive(Clone, Copy)]
pub struct RangePageSize {
    /// Further key sets are read until this many keys are found.
    pub keys_wanted: u32,
    pub keys_per_set_max: u32,
}

/// The keys of a database whose names have one of some prefixes.
#[derive(Clone)]
pub struct DatabaseRange {
    database: Database,
    /// Sorted, and none starts with another.
    prefixes: Vec<Key>,
    sets: Range<usize>,
}

/// A scan of a whole range, in no particular order.
pub struct DatabaseScan {
    range: DatabaseRange,
    position: ScanPosition,
}

/// One page of each of several key sets.
struct Round {
    keys: Vec<ScannedKey>,
    /// A primary has skipped as many deleted keys as it does for one request.
    has_skipped: bool,
}

impl DatabaseRange {
    /// # Errors
    /// The cluster did not respond.
    pub async fn new(
        session: &Session,
        database: Database,
        name_prefix: &[u8],
    ) -> Result<DatabaseRange, Error> {
        let partitioner = session.engine().spread().await?;
        let prefix = [database.prefix(), name_prefix].concat();
        let sets = match partitioner.sole_key_set(database.prefix()) {
            Some(KeySet(set)) => usize::from(set)..usize::from(set) + 1,
            None => 0..partitioner.count.into(),
        };
        Ok(DatabaseRange { database, prefixes: vec![prefix.into()], sets })
    }

    /// The part of the range that a user may read.
    #[must_use]
    pub fn restricted(mut self, restriction: Option<&Restriction>) -> DatabaseRange {
        if let Some(restriction) = restriction {
            let within = |prefix| restriction.prefixes_within(self.database, prefix);
            self.prefixes = self.prefixes.iter().flat_map(within).collect();
        }
        if self.prefixes.is_empty() {
            self.sets = 0..0;
        }
        self
    }

    #[must_use]
    pub fn scan(self) -> DatabaseScan {
        let position = ScanPosition { started: Vec::new(), next_set: self.sets.start };
        DatabaseScan { range: self, position }
    }

    /// The key sets from a random one on, and those before it.
    #[must_use]
    pub fn split_randomly(self, random: usize) -> [DatabaseRange; 2] {
        let Range { start, end } = self.sets;
        let middle = start + random % self.sets.len().max(1);
        [middle..end, start..middle].map(|sets| DatabaseRange { sets, ..self.clone() })
    }

    /// The position in the first key set that corresponds to `other` in any key set.
    pub fn position_like(&self, other: KeySetPosition) -> ScanPosition {
        let set = self.sets.start;
        ScanPosition { started: vec![KeySetPosition { set, ..other }], next_set: set + 1 }
    }

    /// Reads the next keys. A page can be empty before the end of the range, after many deletes.
    ///
    /// # Errors
    /// A read failed.
    pub async fn page(
        &self,
        session: &Session,
        mut position: ScanPosition,
        RangePageSize { keys_wanted, keys_per_set_max }: RangePageSize,
    ) -> Result<RangePage, Error> {
        // A client may use a cursor in another database.
        position
            .started
            .retain(|it| self.sets.contains(&it.set) && it.prefix < self.prefixes.len());
        position.next_set = position.next_set.max(self.sets.start);
        let mut found = Vec::new();
        let mut sets_read = 0;
        let mut sets = 1;
        while !self.is_complete(&position) {
            let Round { keys, has_skipped } =
                self.read(session, &mut position, sets, keys_per_set_max).await?;
            found.extend(keys);
            sets_read += sets;
            let missing = (keys_wanted as usize).saturating_sub(found.len());
            // A key set that has more keys has reached a limit on its page.
            if has_skipped || !found.is_empty() && (missing == 0 || !position.started.is_empty()) {
                break;
            }
            // Extrapolate from the keys per key set so far.
            let expected = (missing * sets_read).checked_div(found.len());
            sets = expected.unwrap_or(EMPTY_GROWTH * sets_read).clamp(1, CONCURRENT_SETS);
        }
        Ok((found, Some(position).filter(|it| !self.is_complete(it))))
    }

    fn is_complete(&self, position: &ScanPosition) -> bool {
        position.started.is_empty() && position.next_set >= self.sets.end
    }

    /// Reads one page of each of the next `sets` key sets. Only success advances `position`.
    async fn read(
        &self,
        session: &Session,
        position: &mut ScanPosition,
        sets: usize,
        items_max: u32,
    ) -> Result<Round, Error> {
        let unread = position.next_set..self.sets.end;
        let unread = unread.map(|set| KeySetPosition { set, ..KeySetPosition::default() });
        let starts = Vec::from_iter(position.started.iter().cloned().chain(unread).take(sets));
        let scans = starts.iter().map(|start| Command::Scan {
            set: KeySet(start.set as u16),
            prefix: self.prefixes[start.prefix].clone(),
            after: start.after.clone(),
            items_max,
            bytes_max: u32::MAX,
            keys_only: true,
            may_skip: true,
        });
        let replies = session.engine().execute_all(scans.collect()).await;
        let mut found = Vec::new();
        let has_skipped = replies.iter().any(|reply| matches!(reply, Ok(Reply::Skipped { .. })));
        let mut incomplete = Vec::new();
        for (&KeySetPosition { set, prefix, .. }, reply) in starts.iter().zip(replies) {
            let (last_key, records) = match reply? {
                Reply::Page { records, more, .. } => {
                    (records.last().filter(|_| more).map(|last| last.key.clone()), records)
                }
                Reply::Skipped { through, .. } => (Some(through), Vec::new()),
                _ => continue,
            };
            let after = last_key.map(|key| self.resume_after(&key));
            // A key set that has no more keys with this prefix continues with the next prefix.
            let prefix = prefix + usize::from(after.is_none());
            incomplete.extend((prefix < self.prefixes.len()).then_some(KeySetPosition {
                set,
                prefix,
                after,
            }));
            let is_listed =
                |key: &Key| Database::split(key).0 == self.database && !is_functions_key(key);
            found.extend(records.into_iter().filter(|record| is_listed(&record.key)));
        }
        let resumed = starts.len().min(position.started.len());
        position.started.splice(..resumed, incomplete);
        position.next_set += starts.len() - resumed;
        Ok(Round { keys: found, has_skipped })
    }

    fn resume_after(&self, last: &Key) -> Key {
        match Database::split(last).0 {
            database if database == self.database => last.clone(),
            other if other.keyspace() != Keyspace::Shared => NAMESPACES_END.into(),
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
        if self.range.is_complete(&self.position) {
            return Ok(None);
        }
        let found = self.range.read(session, &mut self.position, CONCURRENT_SETS, LARGE_PAGE_KEYS);
        Ok(Some(found.await?.keys.into_iter().map(|it| it.key).collect()))
    }
}
