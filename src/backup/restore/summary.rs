//! Counts the outcomes of a restore.

use tandem_protocol::types::Key;

use super::key::{RestoreOutcome, SkipReason};
use crate::BackupError;

/// A restore that has stopped after its checks.
pub struct IncompleteRestore {
    pub cause: BackupError,
    pub written: KeyAndByteCount,
    /// Keys whose write has an unknown outcome.
    pub unknown: u64,
}

/// A number of keys, and the length of these keys and their values in the backup.
#[derive(Clone, Copy, Default)]
pub struct KeyAndByteCount {
    pub keys: u64,
    pub bytes: u64,
}

impl KeyAndByteCount {
    pub fn plus(self, other: KeyAndByteCount) -> KeyAndByteCount {
        KeyAndByteCount { keys: self.keys + other.keys, bytes: self.bytes + other.bytes }
    }
}

#[derive(Default)]
pub struct RestoreSummary {
    /// The keys that `--replace` has deleted first.
    pub deleted: u64,
    pub created: KeyAndByteCount,
    pub overwritten: KeyAndByteCount,
    pub unchanged: KeyAndByteCount,
    pub skipped: KeyAndByteCount,
    pub skipped_keys: Vec<(Key, SkipReason)>,
    /// Keys whose write has an unknown outcome.
    pub(super) unknown: u64,
}

impl RestoreSummary {
    pub(super) fn count(&mut self, key: &Key, bytes: usize, outcome: RestoreOutcome) {
        let count = match outcome {
            RestoreOutcome::Created => &mut self.created,
            RestoreOutcome::Overwritten => &mut self.overwritten,
            RestoreOutcome::Unchanged => &mut self.unchanged,
            RestoreOutcome::Skipped(reason) => {
                self.skipped_keys.push((key.clone(), reason));
                &mut self.skipped
            }
        };
        *count = count.plus(KeyAndByteCount { keys: 1, bytes: bytes as u64 });
    }

    pub(super) fn merge(&mut self, other: RestoreSummary) {
        self.created = self.created.plus(other.created);
        self.overwritten = self.overwritten.plus(other.overwritten);
        self.unchanged = self.unchanged.plus(other.unchanged);
        self.skipped = self.skipped.plus(other.skipped);
        self.skipped_keys.extend(other.skipped_keys);
        self.unknown += other.unknown;
    }

    pub fn written(&self) -> KeyAndByteCount {
        self.created.plus(self.overwritten)
    }

    pub(super) fn incomplete(&self, cause: BackupError) -> IncompleteRestore {
        IncompleteRestore { cause, written: self.written(), unknown: self.unknown }
    }
}
