//! The servers' side of two-phase commit (rules 36 to 40). A key set can have both roles:
//!
//! | module | state | job |
//! |---|---|---|
//! | `participant` | write intents and their locks | resolves intents, and queries their outcome |
//! | `records` | transaction records, the abort watermark | answers queries, and deletes records |
//! | `staging` | the uploads of large transactions | admits their requests in order (rule 61) |
//!
//! Prepares and commits are batches: see `evaluate::batch`. `system_writes` has the other entries.

mod participant;
mod records;
mod staging;

pub use staging::{StagingQueue, Upload, segment_of};

use std::collections::{BTreeMap, VecDeque};

use tandem_protocol::limits::{INTENT_TIMEOUT_MAX, ServerLimits};
use tandem_protocol::message::{SetRevision, TransactionId, TransactionNonce};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Expiration;
use tandem_protocol::row::LeaseId;
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{IndexEntry, Intent, ResidentKey};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, KeySet, LossEpoch, Op, Revision};

use self::staging::Staging;
use super::task::KeyLocks;
use crate::stats::TransactionStats;

/// An intent is queried at this interval once it has timed out, or while a request waits for it.
const QUERY_INTERVAL: Span = Span::from_millis(100);

/// A transaction counts as blocked once its intent has outlived its timeout by this much.
const BLOCKED_AFTER: Span = Span::from_millis(1_000);

/// The intents and records of one key set, in the newest state.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct TransactionTable {
    intents: BTreeMap<TransactionNonce, PreparedIntent>,
    /// The size of the intents that are one row, and of those that have parts.
    intents_bytes: usize,
    parts_bytes: usize,
    pub staging: Staging,
    /// The intents with parts whose outcome is known: the revision of the record, or an abort.
    resolving: BTreeMap<TransactionNonce, Option<Revision>>,
    /// The last entry that added or resolved a part. The next one waits for its commit.
    pub last_part_op: Op,
    /// The latest large transactions, each with the last entry that applied some of its keys.
    applied_keys: VecDeque<(TransactionNonce, Op)>,
    locks: KeyLocks,
    records: BTreeMap<TransactionNonce, TransactionRecord>,
    /// The uncommitted records of transactions with reservations, oldest first.
    contended: VecDeque<TransactionNonce>,
    watermark: Revision,
    /// The records that the resolution in flight to each participant covers.
    confirming: BTreeMap<KeySet, Vec<TransactionNonce>>,
    /// The newest revision at which each participant has confirmed records that still exist.
    confirmed_at: BTreeMap<KeySet, Revision>,
    /// When the records are sent to their participants next. `None` while there are none.
    next_round: Option<Time>,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct PreparedIntent {
    id: TransactionId,
    /// One row, or the parts that are not resolved yet, in order. Never empty.
    rows: VecDeque<IntentRow>,
    /// The entry that added the newest row.
    last_op: Op,
    /// From this time on, a query may abort the transaction.
    times_out: Time,
    next_query: Time,
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct IntentRow {
    key: ResidentKey,
    intent: Intent,
    bytes: usize,
}

impl PreparedIntent {
    /// `None` unless the intent has parts.
    fn next_part(&self) -> Option<u32> {
        let ResidentKey::IntentPart(_, last) = self.rows.back()?.key else { return None };
        Some(last + 1)
    }

    fn is_staged(&self) -> bool {
        self.next_part().is_some()
    }

    /// A commit takes parts from the front, and an abort from the back. So the rows show a commit
    /// that has begun, even if its record is lost.
    fn is_partly_applied(&self) -> bool {
        matches!(self.rows[0].key, ResidentKey::IntentPart(_, 1..))
    }
}

#[derive(Clone, Debug, Eq, PartialEq, Hash)]
struct TransactionRecord {
    revision: Revision,
    /// The intents whose resolution is not confirmed yet.
    unconfirmed: Vec<SetRevision>,
}

impl TransactionTable {
    /// The changed rows of each intent.
    pub fn intent_rows(&self) -> impl Iterator<Item = &[RowChange]> {
        self.intents.values().flat_map(|it| &it.rows).map(|row| &row.intent.rows[..])
    }

    pub fn is_empty(&self) -> bool {
        self.intents.is_empty() && self.records.is_empty() && self.staging.is_empty()
    }

    /// The memory of the large transactions in this key set.
    #[inline]
    pub fn staged_bytes(&self) -> usize {
        self.parts_bytes + self.staging.bytes()
    }

    /// Restarts the timeouts of a large transaction.
    pub fn keep_alive(&mut self, now: Time, nonce: TransactionNonce) {
        self.staging.keep_alive(now, nonce);
        if let Some(prepared) = self.intents.get_mut(&nonce).filter(|it| it.is_staged()) {
            prepared.times_out = now + INTENT_TIMEOUT_MAX;
        }
    }

    #[inline]
    pub fn locks(&self) -> &KeyLocks {
        &self.locks
    }

    /// The attempts whose locks exclude an access of this kind to `key`.
    pub fn lock_holders(
        &self,
        key: &Key,
        is_exclusive: bool,
    ) -> impl Iterator<Item = TransactionNonce> {
        let excludes = move |IntentRow { intent, .. }: &IntentRow| {
            let shared = intent.shared.iter().filter(|_| is_exclusive);
            intent.exclusive().chain(locked_channels(intent)).chain(shared).any(|it| it == key)
        };
        self.intents.values().filter(move |it| it.rows.iter().any(excludes)).map(|it| it.id.nonce)
    }

    pub fn can_add_intent(&self, nonce: TransactionNonce, limits: &ServerLimits) -> bool {
        self.intents.len() < limits.intents_max
            && self.intents_bytes < limits.intents_bytes_max
            && !self.intents.contains_key(&nonce)
    }

    /// `bytes` is the size of the intent's row, and `op` its entry.
    pub fn add_intent(
        &mut self,
        key: ResidentKey,
        intent: Intent,
        bytes: usize,
        op: Op,
        now: Time,
    ) {
        intent.shared.iter().for_each(|key| self.locks.acquire(key, false));
        intent
            .exclusive()
            .chain(locked_channels(&intent))
            .for_each(|key| self.locks.acquire(key, true));
        *self.bytes_of_kind(key) += bytes;
        let times_out = now + Span::from_millis(intent.timeout_ms.into());
        let prepared = self.intents.entry(intent.id.nonce).or_insert_with(|| PreparedIntent {
            id: intent.id,
            rows: VecDeque::with_capacity(1),
            last_op: op,
            times_out,
            next_query: now + QUERY_INTERVAL,
        });
        (prepared.times_out, prepared.last_op) = (times_out, op);
        prepared.rows.push_back(IntentRow { key, intent, bytes });
    }

    fn bytes_of_kind(&mut self, key: ResidentKey) -> &mut usize {
        if matches!(key, ResidentKey::Intent(_)) {
            &mut self.intents_bytes
        } else {
            &mut self.parts_bytes
        }
    }

    /// Removes an intent, or its first or last part.
    pub fn remove_intent(&mut self, key: ResidentKey, mut on_unlocked: impl FnMut(&Key)) {
        let nonce = key.intent_nonce().expect("the row is an intent");
        let Some(prepared) = self.intents.get_mut(&nonce) else { return };
        let rows = &mut prepared.rows;
        let row = if rows[0].key == key { rows.pop_front() } else { rows.pop_back() };
        let IntentRow { intent, bytes, .. } = row.expect("it has a row");
        if prepared.rows.is_empty() {
            self.intents.remove(&nonce);
            self.resolving.remove(&nonce);
        }
        *self.bytes_of_kind(key) -= bytes;
        for key in intent.shared.iter().chain(intent.exclusive()).chain(locked_channels(&intent)) {
            self.locks.release(key);
            on_unlocked(key);
        }
    }

    /// Only for `Mutant::SharedLockInMemory`.
    pub fn forget_shared_locks(&mut self) {
        let shared = self.intents.values_mut().flat_map(|it| &mut it.rows);
        shared.flat_map(|row| row.intent.shared.drain(..)).for_each(|key| self.locks.release(&key));
    }

    /// Whether an intent attaches a key to `lease`.
    pub fn attaches_to(&self, lease: LeaseId) -> bool {
        let prefix = IndexEntry::prefix(Expiration::WithLease(lease));
        let mut rows = self.intent_rows().flatten();
        rows.any(|row| row.value.is_some() && row.key.starts_with(&prefix))
    }

    /// The revision of a transaction's record.
    pub fn record(&self, nonce: TransactionNonce) -> Option<Revision> {
        self.records.get(&nonce).map(|record| record.revision)
    }

    pub fn add_record(
        &mut self,
        nonce: TransactionNonce,
        revision: Revision,
        intents: Vec<SetRevision>,
    ) {
        self.records.insert(nonce, TransactionRecord { revision, unconfirmed: intents });
    }

    pub fn remove_record(&mut self, nonce: TransactionNonce) {
        self.records.remove(&nonce);
    }

    /// Whether no query can have reported a transaction with this start as aborted (rule 38).
    pub fn may_commit(&self, start: Revision, loss_epoch: LossEpoch) -> bool {
        start.loss_epoch == loss_epoch && start >= self.watermark
    }

    pub fn raise_watermark(&mut self, watermark: Revision) {
        self.watermark = self.watermark.max(watermark);
    }

    pub fn add_stats(&self, now: Time, stats: &mut TransactionStats) {
        stats.intents += self.intents.len() as u64;
        stats.records += self.records.len() as u64;
        for blocked in self.intents.values().filter(|it| now.since(it.times_out) >= BLOCKED_AFTER) {
            *stats.blocked.entry(blocked.id.record_set).or_default() += 1;
        }
    }
}

fn locked_channels(intent: &Intent) -> impl Iterator<Item = &Key> {
    intent.channels().filter(|_| !planted(Mutant::MessageOvertakes))
}
