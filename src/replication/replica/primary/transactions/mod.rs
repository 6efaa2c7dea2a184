//! The servers' side of two-phase commit (rules 36 to 40). A key set can have both roles:
//!
//! | module | state | job |
//! |---|---|---|
//! | `participant` | write intents and their locks | resolves intents, and queries their outcome |
//! | `records` | transaction records, the abort watermark | answers queries, and deletes records |
//!
//! Prepares and commits are batches: see `evaluate::batch`. `system_writes` has the other entries.

mod participant;
mod records;

use std::collections::BTreeMap;

use tandem_protocol::limits::ServerLimits;
use tandem_protocol::message::{SetRevision, TransactionNonce};
use tandem_protocol::mutants::{Mutant, planted};
use tandem_protocol::row::Expiration;
use tandem_protocol::row::LeaseId;
use tandem_protocol::row::RowChange;
use tandem_protocol::system::{IndexEntry, Intent};
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::{Key, KeySet, LossEpoch, Revision};

use super::task::KeyLocks;
use crate::stats::TransactionStats;

/// An intent is queried once it is this old, and then at this interval.
const QUERY_INTERVAL: Span = Span::from_millis(100);

/// A transaction counts as blocked once its intent has outlived its timeout by this much.
const BLOCKED_AFTER: Span = Span::from_millis(1_000);

/// The intents and records of one key set, in the newest state.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash)]
pub struct TransactionTable {
    intents: BTreeMap<TransactionNonce, PreparedIntent>,
    intents_bytes: usize,
    locks: KeyLocks,
    records: BTreeMap<TransactionNonce, TransactionRecord>,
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
    intent: Intent,
    bytes: usize,
    /// From this time on, a query may abort the transaction.
    times_out: Time,
    next_query: Time,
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
        self.intents.values().map(|it| &it.intent.rows[..])
    }

    pub fn is_empty(&self) -> bool {
        self.intents.is_empty() && self.records.is_empty()
    }

    #[inline]
    pub fn locks(&self) -> &KeyLocks {
        &self.locks
    }

    pub fn can_add_intent(&self, nonce: TransactionNonce, limits: &ServerLimits) -> bool {
        self.intents.len() < limits.intents_max
            && self.intents_bytes < limits.intents_bytes_max
            && !self.intents.contains_key(&nonce)
    }

    /// `bytes` is the size of the intent's row.
    pub fn add_intent(&mut self, intent: Intent, bytes: usize, now: Time) {
        intent.shared.iter().for_each(|key| self.locks.acquire(key, false));
        intent
            .exclusive()
            .chain(locked_channels(&intent))
            .for_each(|key| self.locks.acquire(key, true));
        self.intents_bytes += bytes;
        let times_out = now + Span::from_millis(intent.timeout_ms.into());
        let prepared =
            PreparedIntent { intent, bytes, times_out, next_query: now + QUERY_INTERVAL };
        self.intents.insert(prepared.intent.id.nonce, prepared);
    }

    pub fn remove_intent(&mut self, nonce: TransactionNonce, mut on_unlocked: impl FnMut(&Key)) {
        let Some(PreparedIntent { intent, bytes, .. }) = self.intents.remove(&nonce) else {
            return;
        };
        self.intents_bytes -= bytes;
        for key in intent.shared.iter().chain(intent.exclusive()).chain(locked_channels(&intent)) {
            self.locks.release(key);
            on_unlocked(key);
        }
    }

    /// Only for `Mutant::SharedLockInMemory`.
    pub fn forget_shared_locks(&mut self) {
        let shared = self.intents.values_mut().flat_map(|it| it.intent.shared.drain(..));
        shared.for_each(|key| self.locks.release(&key));
    }

    /// Whether an intent attaches a key to `lease`.
    pub fn attaches_to(&self, lease: LeaseId) -> bool {
        let prefix = IndexEntry::prefix(Expiration::WithLease(lease));
        let mut rows = self.intents.values().flat_map(|it| &it.intent.rows);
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
            *stats.blocked.entry(blocked.intent.id.record_set).or_default() += 1;
        }
    }
}

fn locked_channels(intent: &Intent) -> impl Iterator<Item = &Key> {
    intent.channels().filter(|_| !planted(Mutant::MessageOvertakes))
}
