//! Divides an archive's space between its history, its newest segment and the next base backup.
//!
//! Space is freed a segment at a time, and the newest segment only after the next base backup. So
//! the budget always leaves room for that backup, and ends a segment before its log is too large.

/// The archive leaves a twentieth of its file system free, but no more than this.
const RESERVE_BYTES_MAX: u64 = 1 << 30;

/// The space for logs is divided among this many segments, so that a deletion keeps most history.
const SEGMENTS_MIN: u64 = 3;

/// However low the limit is, a log may grow to this size and to a quarter of its base backup.
/// Otherwise the archiver would take base backups continuously.
const LOG_BYTES_MIN: u64 = 256 << 10;

/// The size of the archive's file system.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    pub total: u64,
    pub available: u64,
}

/// The sizes of an archive's files, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct ArchiveSizes {
    /// All segments that have or had recovery points.
    pub finished: u64,
    pub unfinished: u64,
    /// The part of `finished` that is the last segment of a previous cluster, and has to stay.
    pub of_previous_clusters: u64,
    /// The two parts of the newest finished segment. The next base backup should be as large.
    pub base: u64,
    pub log: u64,
}

impl ArchiveSizes {
    pub fn total(&self) -> u64 {
        self.finished + self.unfinished
    }
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct SpaceBudget {
    pub limit: u64,
    pub is_limited_by_disk: bool,
    /// The bytes to delete, so that the archive stays within the limit during a base backup.
    pub excess: u64,
    pub is_log_full: bool,
    /// The next base backup is expected to fill the disk.
    pub lacks_room_for_base: bool,
}

impl SpaceBudget {
    pub fn new(sizes: ArchiveSizes, disk: DiskSpace, bytes_max: Option<u64>) -> SpaceBudget {
        let reserve = (disk.total / 20).min(RESERVE_BYTES_MAX);
        let disk_limit = sizes.total().saturating_add(disk.available).saturating_sub(reserve);
        let limit = bytes_max.map_or(disk_limit, |bytes_max| bytes_max.min(disk_limit));
        let after_bases =
            |count: u64| limit.saturating_sub(sizes.of_previous_clusters + count * sizes.base);
        // Two whole segments fit next to the room for a base backup, so some history always stays.
        let log_share = (after_bases(2) / SEGMENTS_MIN).min(after_bases(3) / 2);
        SpaceBudget {
            limit,
            is_limited_by_disk: limit == disk_limit,
            excess: (sizes.finished + sizes.unfinished.max(sizes.base)).saturating_sub(limit),
            is_log_full: sizes.log > log_share.max(sizes.base / 4).max(LOG_BYTES_MIN),
            lacks_room_for_base: disk.available.saturating_add(sizes.unfinished) < sizes.base,
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: an archiver that follows the budget stays within the limit, and never fills the disk.
    //! Method: a model of an archive whose log grows steadily, and which has no periodic backups.

    use std::collections::VecDeque;

    use super::*;

    const GIB: u64 = 1 << 30;
    const STEP: u64 = 16 << 20;

    /// The largest size of the archive, and the least history after the first deletion.
    fn simulate(base: u64, total: u64, bytes_max: Option<u64>) -> (u64, u64) {
        let mut logs = VecDeque::from([0]);
        let (mut peak, mut history) = (0, u64::MAX);
        for _ in 0..20_000 {
            let log = logs.pop_back().expect("the newest segment stays") + STEP;
            logs.push_back(log);
            let finished = logs.iter().map(|log| base + log).sum();
            let sizes = ArchiveSizes { finished, base, log, ..ArchiveSizes::default() };
            let disk = DiskSpace { total, available: total - finished };
            let budget = SpaceBudget::new(sizes, disk, bytes_max);
            peak = peak.max(finished);
            if budget.excess > 0 && logs.len() > 1 {
                logs.pop_front();
                history = history.min(logs.iter().sum());
            } else if budget.is_log_full && !budget.lacks_room_for_base {
                logs.push_back(0);
            }
        }
        (peak, history)
    }

    #[test]
    fn a_growing_archive_stays_within_the_limit() {
        for base in [STEP, GIB, 4 * GIB, 8 * GIB] {
            for (total, bytes_max) in [(21 * GIB, None), (1_000 * GIB, Some(20 * GIB))] {
                let (peak, history) = simulate(base, total, bytes_max);
                assert!((19 * GIB - base..=20 * GIB + 2 * STEP).contains(&peak), "{base}: {peak}");
                assert!(base > GIB || history >= 10 * GIB, "{base}: {history}");
            }
        }
    }

    #[test]
    fn with_room_for_four_base_backups_a_whole_log_of_history_stays() {
        let (_, history) = simulate(4 * GIB, 1_000 * GIB, Some(16 * GIB));
        assert!(history >= 2 * GIB - 2 * STEP, "{history}");
    }

    #[test]
    fn the_segment_of_a_previous_cluster_shortens_the_log() {
        let is_log_full = |of_previous_clusters| {
            let (finished, base, log) = (of_previous_clusters + 2 * GIB, GIB, GIB);
            let sizes = ArchiveSizes { finished, unfinished: 0, of_previous_clusters, base, log };
            let disk = DiskSpace { total: 1_000 * GIB, available: 900 * GIB };
            SpaceBudget::new(sizes, disk, Some(8 * GIB)).is_log_full
        };
        assert_eq!([0, 4 * GIB].map(is_log_full), [false, true]);
    }

    #[test]
    fn a_limit_below_two_base_backups_is_exceeded_by_little() {
        let (peak, _) = simulate(4 * GIB, 1_000 * GIB, Some(GIB));
        assert!((9 * GIB..10 * GIB).contains(&peak), "{peak}");
    }
}
