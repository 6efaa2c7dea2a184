//! The next keys to evict from one cache in one key set.
//!
//! ```text
//!   TTL index   |--- read ---|--- unread ------>   first, nearest deadline first
//!                        cursor
//!   the cache's keys   |--------|-------------->   then these, in a rotating scan
//! ```
//!
//! Invariant: `expiring` has every key of the cache whose index row is before the cursor, except
//! keys that were in use when their turn came. The scan of the keys finds those.
//!
//! The LRU policies read no index. Their scan selects only the keys that were used longest ago.

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::database::Database;
use tandem_protocol::row::{Expiration, Row};
use tandem_protocol::settings::EvictionPolicy;
use tandem_protocol::system::{IndexEntry, RESERVED_PREFIX, TTL_INDEX_PREFIX};
use tandem_protocol::types::{Key, Op};

use super::ages::AgeHistogram;

/// Beyond this, the cursor moves back instead, so that a second read of the index is amortized.
const EXPIRING_MAX: usize = 1_024;

/// A key above all system rows, namespaces and numbered databases.
const RESERVED_END: &[u8] = b"\0tandem|";

/// A key to evict, provided that it still has this expiration, and has not been used since.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Victim {
    pub key: Key,
    pub expiration: Expiration,
    /// `None` if the cache evicts by expiry.
    pub used_at: Option<Op>,
}

/// The rows that a cache needs next.
#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub enum CandidateRead {
    Index { after: Key },
    Keys { after: Option<Key> },
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
pub struct Candidates {
    /// By the key of the index row.
    expiring: BTreeMap<Key, Victim>,
    /// `None` at the end of the index.
    index_cursor: Option<Key>,
    scanned: VecDeque<Victim>,
    key_cursor: Option<Key>,
    /// The cache may have a key that the current scan does not find.
    needs_scan: bool,
    /// `None` if the cache evicts by expiry.
    ages: Option<AgeHistogram>,
}

impl Victim {
    /// A slice would keep its whole page or request in memory.
    fn new(key: &[u8], expiration: Expiration) -> Victim {
        Victim { key: Key::copy_from_slice(key), expiration, used_at: None }
    }
}

impl Candidates {
    pub fn new(policy: EvictionPolicy) -> Candidates {
        let is_by_expiry = policy == EvictionPolicy::Expiry;
        Candidates {
            expiring: BTreeMap::new(),
            index_cursor: is_by_expiry.then(|| Key::from_static(TTL_INDEX_PREFIX)),
            scanned: VecDeque::new(),
            key_cursor: None,
            needs_scan: true,
            ages: (!is_by_expiry).then(AgeHistogram::default),
        }
    }

    /// The next victim, if it is known.
    pub fn first(&self) -> Option<&Victim> {
        let first = self.expiring.first_key_value();
        match &self.index_cursor {
            Some(cursor) => first.filter(|(row, _)| *row <= cursor).map(|(_, victim)| victim),
            None => first.map(|(_, victim)| victim).or(self.scanned.front()),
        }
    }

    pub fn pop(&mut self) -> Option<Victim> {
        self.expiring.pop_first().map(|(_, victim)| victim).or_else(|| self.scanned.pop_front())
    }

    /// Returns a victim that was not needed. Several are returned in reverse order.
    pub fn put_back(&mut self, victim: Victim) {
        match victim.expiration {
            Expiration::At(_) if self.ages.is_none() => self.add_expiring(victim),
            _ => self.scanned.push_front(victim),
        }
    }

    /// A victim was skipped, and may still exist.
    pub fn on_skipped(&mut self) {
        self.needs_scan = true;
    }

    /// `is_reading` means that a read in flight may miss the key, and then moves the cursor.
    pub fn on_stored(&mut self, key: &Key, expiration: Expiration, is_reading: bool) {
        if self.ages.is_some() || expiration.deadline().is_none() {
            return self.needs_scan = true;
        }
        let entry = IndexEntry { key: key.clone(), expiration };
        if is_reading || self.index_cursor.as_ref().is_none_or(|cursor| entry.row_key() <= cursor) {
            self.add_expiring(Victim::new(key, expiration));
        }
    }

    fn add_expiring(&mut self, victim: Victim) {
        let entry = IndexEntry { key: victim.key.clone(), expiration: victim.expiration };
        self.expiring.insert(entry.row_key(), victim);
        if self.expiring.len() > EXPIRING_MAX {
            self.expiring.pop_last();
            let last = self.expiring.last_key_value().map(|(row, _)| row.clone());
            self.index_cursor = self.index_cursor.take().into_iter().chain(last).min();
        }
    }

    /// What to read before `first` is known. `None` if it is known, or the cache is empty.
    pub fn next_read(&self) -> Option<CandidateRead> {
        match &self.index_cursor {
            _ if self.first().is_some() => None,
            Some(cursor) => Some(CandidateRead::Index { after: cursor.clone() }),
            None => (self.needs_scan || self.key_cursor.is_some())
                .then(|| CandidateRead::Keys { after: self.key_cursor.clone() }),
        }
    }

    pub fn on_read_started(&mut self, read: &CandidateRead) {
        if *read == (CandidateRead::Keys { after: None }) {
            self.needs_scan = false;
            self.ages.iter_mut().for_each(AgeHistogram::decay);
        }
    }

    /// The store has read `rows`, and has more after `through`.
    pub fn on_read(
        &mut self,
        cache: &Key,
        read: CandidateRead,
        (rows, through): (&[Row], Option<Key>),
        is_evictable: impl Fn(&Key, Expiration) -> bool,
        (now, used_at): (Op, impl Fn(&Row) -> Op),
    ) {
        match read {
            // The cursor has moved back meanwhile.
            CandidateRead::Index { after } if self.index_cursor.as_ref() != Some(&after) => {}
            CandidateRead::Index { .. } => {
                self.index_cursor = through;
                let entries =
                    rows.iter().filter_map(|row| IndexEntry::decode(&row.key, &row.value));
                for entry in entries.filter(|entry| is_evictable(&entry.key, entry.expiration)) {
                    self.add_expiring(Victim::new(&entry.key, entry.expiration));
                }
            }
            CandidateRead::Keys { .. } => {
                let rows = rows.iter().filter(|row| is_evictable(&row.key, row.expiration));
                if let Some(ages) = &mut self.ages {
                    let mut rows = Vec::from_iter(rows.map(|row| (used_at(row), row)));
                    rows.sort_by_key(|(used_at, _)| *used_at);
                    let age = |used_at: Op| now.0.saturating_sub(used_at.0);
                    rows.iter().for_each(|(used_at, _)| ages.add(age(*used_at)));
                    let is_old = ages.oldest();
                    let old = rows.partition_point(|(used_at, _)| is_old(age(*used_at)));
                    self.needs_scan |= old < rows.len();
                    self.scanned.extend(rows[..old].iter().map(|&(used_at, row)| Victim {
                        used_at: Some(used_at),
                        ..Victim::new(&row.key, row.expiration)
                    }));
                } else {
                    self.scanned.extend(rows.map(|row| Victim::new(&row.key, row.expiration)));
                }
                let is_foreign = |key: &Key| {
                    key.starts_with(RESERVED_PREFIX)
                        && Database::split(cache).0 == Database::DEFAULT
                };
                self.key_cursor =
                    through.map(|key| if is_foreign(&key) { RESERVED_END.into() } else { key });
            }
        }
    }
}
