//! What workers report about scrubs and disk damage, and an administrator's requests (rule 77).

use serde::{Deserialize, Serialize};

use crate::damage::KeyRange;
use crate::time::Span;
use crate::types::KeySet;

/// A scrub is overdue after this many intervals.
const OVERDUE_INTERVALS: u64 = 3;

/// A request that the metaserver forwards to every worker. A repetition has no further effect.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub enum ScrubRequest {
    Start(ScrubId),
    /// The primary gives up the rows that no member has (rule 76).
    DiscardDamaged(KeySet),
}

/// Identifies a scrub that an administrator has requested.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct ScrubId(pub u64);

/// The state of one worker, or of all workers of a server. Times are in seconds since 1970.
#[derive(Clone, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct IntegrityReport {
    /// The number of the server's workers.
    pub workers: u16,
    pub interval: Span,
    /// When the worker first ran with its state directory.
    pub first_start: i64,
    /// The end of the last complete scrub.
    pub last_scrub: Option<i64>,
    pub is_scrubbing: bool,
    /// The latest requested scrubs that have ended.
    pub finished: Vec<FinishedScrub>,
    pub repairs: RepairTotals,
    pub last_repair: Option<i64>,
    pub damage: Vec<DamagedReplica>,
}

/// The result of a requested scrub.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct FinishedScrub {
    pub id: ScrubId,
    /// False if a file could not be read, or a replica could not be compared.
    pub is_complete: bool,
    pub file_bytes: u64,
    pub compared_bytes: u64,
    /// The repairs between its start and its end.
    pub repairs: RepairTotals,
}

/// Counts repairs, whichever reader has found the damage.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct RepairTotals {
    /// Damaged files that were salvaged or replaced.
    pub files: u64,
    /// Ranges of keys that were fetched from another member.
    pub ranges: u64,
    /// Those of them that were readable, but differed from the primary's.
    pub diverged: u64,
}

/// A member that has damaged ranges.
#[derive(Clone, Debug, Eq, PartialEq, Hash, Serialize, Deserialize)]
pub struct DamagedReplica {
    pub set: KeySet,
    pub is_primary: bool,
    /// False once every member that this one can ask has lacked the ranges.
    pub is_repairing: bool,
    pub range_count: u32,
    /// The first ranges, with long keys truncated. Only administrators get any.
    pub ranges: Vec<KeyRange>,
}

impl IntegrityReport {
    /// The most ranges that the report of a worker or of a server lists.
    pub const RANGES_MAX: usize = 16;

    #[must_use]
    pub fn is_overdue(&self, now: i64) -> bool {
        let age = now.saturating_sub(self.last_scrub.unwrap_or(self.first_start));
        let age_max = (self.interval.as_millis() / 1_000).saturating_mul(OVERDUE_INTERVALS);
        u64::try_from(age).is_ok_and(|age| age > age_max)
    }

    /// Adds the report of another worker of the same server.
    pub fn merge(&mut self, other: &IntegrityReport) {
        self.first_start = self.first_start.min(other.first_start);
        self.last_scrub = self.last_scrub.min(other.last_scrub);
        self.is_scrubbing |= other.is_scrubbing;
        self.finished.retain_mut(|ours| {
            let theirs = other.finished.iter().find(|it| it.id == ours.id);
            theirs.inspect(|theirs| ours.merge(theirs)).is_some()
        });
        self.repairs = self.repairs.plus(other.repairs);
        self.last_repair = self.last_repair.max(other.last_repair);
        self.damage.extend_from_slice(&other.damage);
        self.damage.sort_by_key(|replica| replica.set);
        self.list_at_most(IntegrityReport::RANGES_MAX);
    }

    /// Keeps the keys of only this many ranges.
    pub fn list_at_most(&mut self, mut count: usize) {
        for replica in &mut self.damage {
            replica.ranges.truncate(count);
            count -= replica.ranges.len();
        }
    }
}

impl FinishedScrub {
    fn merge(&mut self, other: &FinishedScrub) {
        self.is_complete &= other.is_complete;
        self.file_bytes = self.file_bytes.saturating_add(other.file_bytes);
        self.compared_bytes = self.compared_bytes.saturating_add(other.compared_bytes);
        self.repairs = self.repairs.plus(other.repairs);
    }
}

impl RepairTotals {
    #[must_use]
    pub fn plus(self, other: RepairTotals) -> RepairTotals {
        self.combine(other, u64::saturating_add)
    }

    #[must_use]
    pub fn minus(self, other: RepairTotals) -> RepairTotals {
        self.combine(other, u64::saturating_sub)
    }

    fn combine(self, other: RepairTotals, operation: fn(u64, u64) -> u64) -> RepairTotals {
        RepairTotals {
            files: operation(self.files, other.files),
            ranges: operation(self.ranges, other.ranges),
            diverged: operation(self.diverged, other.diverged),
        }
    }
}

impl DamagedReplica {
    /// Whether requests for the damaged keys fail.
    #[must_use]
    pub fn fails_requests(&self) -> bool {
        self.is_primary && !self.is_repairing
    }
}
