//! The records of the write-ahead log: one per effect, in execution order.
//!
//! Records are encoded with postcard and concatenated. The enum is append-only, and a variant never
//! gains a field, because a decoder could not distinguish that field from the next record. An
//! unknown variant comes from a later version: replay stops there and changes nothing.

use std::rc::Rc;

use serde::{Deserialize, Serialize};
use tandem_protocol::collections::hash::FieldTtlSummary;
use tandem_protocol::damage::{DamagedRange, KeyRange};
use tandem_protocol::encoding::describe;
use tandem_protocol::message::{DedupSnapshot, RecordedOutcome};
use tandem_protocol::row::Row;
use tandem_protocol::types::{
    EntryChange, Epoch, Expiry, Incarnation, Key, KeySet, Op, Record, ReplicationLogEntry,
    Revision, Value,
};
use tandem_protocol::wire::{VectoredBuffer, find};
use tandem_replication::effect::StoreEffect;
use tandem_replication::recovered_replica::PersistentState;

use crate::features::StorageFeature;

/// One effect on a durable engine.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum LogRecord {
    /// All later state belongs to this incarnation.
    Identity(Incarnation),
    Append {
        set: KeySet,
        entries: Vec<Rc<ReplicationLogEntry>>,
    },
    Cut {
        set: KeySet,
        through: Op,
    },
    /// Commits the log entry at `revision`, which was last prepared in `epoch`.
    Commit {
        set: KeySet,
        revision: Revision,
        epoch: Epoch,
        keep_tombstone: bool,
    },
    Chunk {
        set: KeySet,
        after: Option<Key>,
        through: Option<Key>,
        read_at: Revision,
        records: Vec<Record>,
    },
    DropTombstones {
        set: KeySet,
    },
    Clear {
        set: KeySet,
        at: Op,
        dedup: DedupSnapshot,
    },
    Remember {
        set: KeySet,
        persistent_state: PersistentState,
    },
    /// As `Clear`, but keeps the records.
    Rebase {
        set: KeySet,
        at: Op,
        dedup: DedupSnapshot,
    },
    /// Sets these keys to their state as of `read_at`, except where the local state is newer.
    Changes {
        set: KeySet,
        read_at: Revision,
        records: Vec<Record>,
        deleted: Vec<Key>,
    },
    /// Key expiry times, as received during a copy.
    Expire {
        set: KeySet,
        keys: Vec<(Key, Expiry)>,
    },
    /// A `Chunk` in which a row has an expiration or is a collection. Format 2.
    RowChunk {
        set: KeySet,
        after: Option<Key>,
        through: Option<Key>,
        read_at: Revision,
        rows: Vec<Row>,
    },
    /// A `Changes` in which a row has an expiration or is a collection. Format 2.
    RowChanges {
        set: KeySet,
        read_at: Revision,
        rows: Vec<Row>,
        deleted: Vec<Key>,
    },
    /// Recorded outcomes, as received during a copy. Format 2.
    Outcomes {
        set: KeySet,
        outcomes: Vec<RecordedOutcome>,
    },
    /// A range that a resync could not deliver.
    Damaged {
        set: KeySet,
        range: DamagedRange,
    },
    /// The rows of a range, from another member.
    Repair {
        set: KeySet,
        keys: KeyRange,
        as_of: Revision,
        rows: Vec<Row>,
    },
}

impl LogRecord {
    /// Notes a record that an earlier version cannot read.
    #[inline]
    pub(super) fn note_feature(&self) {
        if let LogRecord::Damaged { .. } | LogRecord::Repair { .. } = self {
            StorageFeature::DamagedRanges.note();
        }
        let has_ttls = |kind, value: &Value| FieldTtlSummary::of(kind, value).is_some();
        let has_field_ttls = match self {
            LogRecord::Append { entries, .. } => entries.iter().any(|entry| {
                let EntryChange::Rows(change) = &entry.change else { return false };
                change.rows.iter().any(|row| row.value.iter().any(|it| has_ttls(row.kind, it)))
            }),
            LogRecord::RowChunk { rows, .. }
            | LogRecord::RowChanges { rows, .. }
            | LogRecord::Repair { rows, .. } => {
                rows.iter().any(|row| has_ttls(row.kind, &row.value))
            }
            _ => false,
        };
        if has_field_ttls {
            StorageFeature::FieldTtls.note();
        }
    }

    /// The log record for `effect`, or `None` if the effect changes no durable state.
    #[must_use]
    pub fn of(effect: &StoreEffect) -> Option<LogRecord> {
        Some(match effect {
            StoreEffect::Append { set, entries } => {
                LogRecord::Append { set: *set, entries: entries.clone() }
            }
            StoreEffect::Cut { set, through } => LogRecord::Cut { set: *set, through: *through },
            StoreEffect::Apply { set, revision, entry, keep_tombstone } => LogRecord::Commit {
                set: *set,
                revision: *revision,
                epoch: entry.epoch,
                keep_tombstone: *keep_tombstone,
            },
            StoreEffect::StoreChunk { set, after, through, read_at, records, run: _ } => {
                let (set, read_at) = (*set, *read_at);
                let (after, through) = (after.clone(), through.clone());
                match Row::to_records(records) {
                    Some(records) => LogRecord::Chunk { set, after, through, read_at, records },
                    None => {
                        LogRecord::RowChunk { set, after, through, read_at, rows: records.clone() }
                    }
                }
            }
            StoreEffect::DropTombstones { set } => LogRecord::DropTombstones { set: *set },
            StoreEffect::Clear { set, at, dedup } => {
                LogRecord::Clear { set: *set, at: *at, dedup: dedup.clone() }
            }
            StoreEffect::Rebase { set, at, dedup } => {
                LogRecord::Rebase { set: *set, at: *at, dedup: dedup.clone() }
            }
            StoreEffect::StoreChanges { set, read_at, records, deleted, .. } => {
                let (set, read_at, deleted) = (*set, *read_at, deleted.clone());
                match Row::to_records(records) {
                    Some(records) => LogRecord::Changes { set, read_at, records, deleted },
                    None => LogRecord::RowChanges { set, read_at, rows: records.clone(), deleted },
                }
            }
            StoreEffect::Expire { set, keys } => {
                LogRecord::Expire { set: *set, keys: keys.clone() }
            }
            StoreEffect::StoreOutcomes { set, outcomes } => {
                LogRecord::Outcomes { set: *set, outcomes: outcomes.clone() }
            }
            StoreEffect::Persist { set, persistent_state, number: _ } => {
                LogRecord::Remember { set: *set, persistent_state: persistent_state.clone() }
            }
            StoreEffect::MarkDamaged { set, range } => {
                LogRecord::Damaged { set: *set, range: range.clone() }
            }
            StoreEffect::Repair { set, keys, as_of, rows } => LogRecord::Repair {
                set: *set,
                keys: keys.clone(),
                as_of: *as_of,
                rows: rows.clone(),
            },
            StoreEffect::TakeSnapshot { .. }
            | StoreEffect::ReadSnapshot { .. }
            | StoreEffect::ReleaseSnapshot { .. }
            | StoreEffect::Settle => return None,
        })
    }

    /// The key set that the record changes.
    #[must_use]
    pub fn set(&self) -> Option<KeySet> {
        match *self {
            LogRecord::Identity(_) => None,
            LogRecord::Append { set, .. }
            | LogRecord::Cut { set, .. }
            | LogRecord::Commit { set, .. }
            | LogRecord::Chunk { set, .. }
            | LogRecord::DropTombstones { set }
            | LogRecord::Clear { set, .. }
            | LogRecord::Remember { set, .. }
            | LogRecord::Rebase { set, .. }
            | LogRecord::Expire { set, .. }
            | LogRecord::Outcomes { set, .. }
            | LogRecord::Damaged { set, .. }
            | LogRecord::Repair { set, .. }
            | LogRecord::RowChunk { set, .. }
            | LogRecord::RowChanges { set, .. }
            | LogRecord::Changes { set, .. } => Some(set),
        }
    }

    /// Appends the encoded record to `batch`. Large values are shared, not copied.
    pub fn encode(&self, batch: &mut VectoredBuffer) {
        self.note_feature();
        let value = |part: &[u8]| match self {
            LogRecord::Append { entries, .. } => {
                find(entries.iter().flat_map(|it| it.values()), part)
            }
            LogRecord::Chunk { records, .. } | LogRecord::Changes { records, .. } => {
                find(records.iter().map(|it| &it.value), part)
            }
            LogRecord::RowChunk { rows, .. }
            | LogRecord::RowChanges { rows, .. }
            | LogRecord::Repair { rows, .. } => find(rows.iter().map(|it| &it.value), part),
            _ => None,
        };
        batch.append(self, value).expect("encoding a record into memory cannot fail");
    }

    /// Decodes the records of a batch.
    ///
    /// # Errors
    /// The batch does not decode. Its checksum was valid, so another version of Tandem wrote it.
    pub fn decode(mut batch: &[u8]) -> Result<Vec<LogRecord>, String> {
        let mut records = Vec::new();
        while !batch.is_empty() {
            let (record, rest) = postcard::take_from_bytes(batch)
                .map_err(|error| format!("cannot decode a record: {}", describe(&error)))?;
            records.push(record);
            batch = rest;
        }
        Ok(records)
    }
}
