//! The content of one key set at a recovery point, as a sequence of blocks.
//!
//! ```text
//!   the blocks of the backup -> the changes in the log -> the committed intents -> End
//! ```
//!
//! A key that has expired, or whose lease is not restored, appears as a delete.

use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::{Key, Revision};

use super::plan::{KeySetReplay, ReplayPlan};
use crate::BackupError;
use crate::archive::log::{ArchiveLogReader, ArchivedChange, ArchivedRow};
use crate::file::{BackupBlock, BackupFileReader};
use crate::manifest::ManifestKeySet;
use crate::namespaces::KeyspaceMap;
use crate::row::{self, LiveLeases, SavedRow};

pub struct BlockStream<'a> {
    /// None after its last block.
    base: Option<BackupFileReader>,
    base_revision: Revision,
    cursor: Option<ReplayCursor<'a>>,
    leases: &'a LiveLeases,
    /// `None` keeps all keys as they are.
    keyspaces: Option<&'a KeyspaceMap>,
}

/// The changes of a key set after its base backup.
struct ReplayCursor<'a> {
    plan: &'a ReplayPlan,
    prefix: &'a KeySetReplay,
    log: ArchiveLogReader,
    offsets: std::slice::Iter<'a, u64>,
    intent_rows: Option<&'a [SavedRow]>,
    /// The remaining TTLs of a base backup of format 1. They form the next block.
    ttls: Vec<(Key, u64)>,
}

impl<'a> BlockStream<'a> {
    pub fn new(
        base: BackupFileReader,
        file: &ManifestKeySet,
        plan: Option<&'a ReplayPlan>,
        leases: &'a LiveLeases,
    ) -> Result<BlockStream<'a>, BackupError> {
        let mut cursor = None;
        if let Some(plan) = plan {
            let prefix = &plan.sets[usize::from(file.set)];
            let offsets = prefix.offsets.iter();
            let intent_rows = Some(&prefix.intent_rows[..]);
            let log = ArchiveLogReader::open(&plan.log).map_err(BackupError::damaged)?;
            cursor =
                Some(ReplayCursor { plan, prefix, log, offsets, intent_rows, ttls: Vec::new() });
        }
        Ok(BlockStream {
            base: Some(base),
            base_revision: file.revision(),
            cursor,
            leases,
            keyspaces: None,
        })
    }

    pub fn in_keyspaces(self, keyspaces: &'a KeyspaceMap) -> BlockStream<'a> {
        BlockStream { keyspaces: Some(keyspaces), ..self }
    }

    /// The next block, and its length in the backup's file.
    pub fn next(&mut self) -> Result<(BackupBlock, u64), BackupError> {
        let (block, bytes) = match self.next_unfiltered()? {
            (BackupBlock::Rows(rows), bytes) => {
                let rows = rows.into_iter().map(|it| it.restored(self.leases));
                (BackupBlock::Rows(rows.collect()), bytes)
            }
            other => other,
        };
        Ok(match self.keyspaces {
            Some(keyspaces) => (keyspaces.block(block, self.leases), bytes),
            None => (block, bytes),
        })
    }

    fn next_unfiltered(&mut self) -> Result<(BackupBlock, u64), BackupError> {
        if let Some(cursor) = self.cursor.as_mut().filter(|it| !it.ttls.is_empty()) {
            return Ok((BackupBlock::Ttls(std::mem::take(&mut cursor.ttls)), 0));
        }
        if let Some(base) = &mut self.base {
            match (base.next()?, &mut self.cursor) {
                ((BackupBlock::End { .. }, _), Some(_)) => self.base = None,
                ((block, bytes), Some(cursor)) => return Ok((cursor.age(block), bytes)),
                (block, None) => return Ok(block),
            }
        }
        let rows = self.cursor.as_mut().map_or(Ok(None), ReplayCursor::next);
        let rows = rows.map_err(BackupError::damaged)?;
        Ok((rows.map_or(BackupBlock::End { revision: self.base_revision }, BackupBlock::Rows), 0))
    }
}

impl ReplayCursor<'_> {
    /// Shortens the TTLs in a block of the base backup, and deletes the keys that have expired.
    fn age(&mut self, block: BackupBlock) -> BackupBlock {
        let age_ms = self.plan.base_age_ms();
        match block {
            BackupBlock::Rows(rows) => {
                BackupBlock::Rows(rows.into_iter().map(|it| it.aged(age_ms)).collect())
            }
            BackupBlock::Ttls(ttls) => {
                let (left, expired): (Vec<_>, _) = ttls.into_iter().partition(|it| it.1 > age_ms);
                self.ttls = left.into_iter().map(|(key, ttl_ms)| (key, ttl_ms - age_ms)).collect();
                BackupBlock::Rows(expired.into_iter().map(|it| SavedRow::delete(it.0)).collect())
            }
            other => other,
        }
    }

    fn next(&mut self) -> Result<Option<Vec<SavedRow>>, String> {
        let Some(&offset) = self.offsets.next() else {
            return Ok(self.intent_rows.take().map(|it| row::latest(it.to_vec())));
        };
        let (_, rows) = self.log.read_rows_at(offset)?;
        let has_system_rows = self.plan.format == FormatVersion::V2;
        let is_restored = |ArchivedRow { change, .. }: &ArchivedRow| {
            self.prefix.contains(change) && (!has_system_rows || row::is_saved(&change.key))
        };
        let saved = |ArchivedRow { change, lease, kind }| {
            let ArchivedChange { key, value, at, lifetime_ms, .. } = change;
            SavedRow::new(key, value, kind, lifetime_ms, lease)
                .aged(self.plan.at().saturating_sub(at))
        };
        Ok(Some(row::latest(rows.into_iter().filter(is_restored).map(saved).collect())))
    }
}
