//! Enforces the size limit: measures the archive, and deletes its oldest segments.
//!
//! It has its own thread, because the archive also grows during a base backup and without
//! checkpoints. A segment is deleted only if its cluster has a later one that is intact. So the
//! base backup of a re-created, empty cluster displaces no data within `--keep`.
//! Likewise, a base backup that omits damaged keys never replaces a complete one.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use walkdir::WalkDir;

use super::budget::{ArchiveSizes, DiskSpace, SpaceBudget};
use super::directory::ArchiveDirectory;
use super::segment::ArchiveSegment;
use super::status::{ArchiveStatus, LimitStatus};
use super::timeline::ClockReadings;
use super::{RetentionPolicy, retention};
use crate::{BackupError, Frontend};

/// The interval between passes. It grows with the number of files, so that measuring them takes a
/// hundredth of the time.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(10);
const INTERVAL_PER_MEASUREMENT: u32 = 100;

/// The delay after a failure. Each attempt to delete a segment reads another one completely.
const RETRY_DELAY: Span = Span::from_millis(60_000);

pub struct SizeLimiter<'a> {
    directory: &'a ArchiveDirectory,
    policy: RetentionPolicy,
    started: ClockReadings,
    frontend: &'a dyn Frontend,
    status: &'a Mutex<ArchiveStatus>,
    state: Mutex<LimiterState>,
    wakeup: Condvar,
    is_stopped: AtomicBool,
}

#[derive(Clone, Copy, Default)]
struct LimiterState {
    /// The finished segment that the archiver is writing.
    current: Option<u32>,
    is_disk_full: bool,
    /// The next pass deletes a segment even if the disk seems to have room, as with a quota.
    must_free_space: bool,
    has_deleted: bool,
    /// The budget of the last pass, and the newest finished segment at that time.
    budget: SpaceBudget,
    newest: Option<u32>,
    retry_at: Option<Time>,
    /// The content of the status file; none until this process has written the file.
    stored: Option<LimitStatus>,
}

/// A finished segment, and the size of its files.
struct MeasuredSegment {
    segment: ArchiveSegment,
    bytes: u64,
}

/// Stops the limiter's thread when it is dropped.
pub struct StopGuard<'a>(&'a SizeLimiter<'a>);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        let _state = self.0.state();
        self.0.is_stopped.store(true, Ordering::Relaxed);
        self.0.wakeup.notify_one();
    }
}

impl<'a> SizeLimiter<'a> {
    pub fn new(
        directory: &'a ArchiveDirectory,
        policy: RetentionPolicy,
        started: ClockReadings,
        frontend: &'a dyn Frontend,
        status: &'a Mutex<ArchiveStatus>,
    ) -> SizeLimiter<'a> {
        let stored = LimitStatus::load(&directory.path);
        lock(status).limit.shortened_to_ms = stored.and_then(|it| it.shortened_to_ms);
        lock(status).limit.cluster_change = stored.and_then(|it| it.cluster_change);
        SizeLimiter {
            directory,
            policy,
            started,
            frontend,
            status,
            state: Mutex::default(),
            wakeup: Condvar::new(),
            is_stopped: AtomicBool::new(false),
        }
    }

    pub fn stop_guard(&'a self) -> StopGuard<'a> {
        StopGuard(self)
    }

    /// Runs passes until a `StopGuard` is dropped.
    pub fn run(&self) {
        let path = &self.directory.path;
        while !self.is_stopped() {
            let is_urgent = self.state().must_free_space;
            let passed = disk_space(path).and_then(|it| self.pass(it, ClockReadings::read()));
            let pause = match passed {
                Ok(measuring) => {
                    (measuring * INTERVAL_PER_MEASUREMENT).clamp(INTERVAL_MIN, INTERVAL_MAX)
                }
                Err(failure) => {
                    self.frontend.warn(&format!("cannot measure the archive: {failure}"));
                    self.state().must_free_space &= !is_urgent;
                    RETRY_DELAY.into()
                }
            };
            let is_idle = |state: &mut LimiterState| !state.must_free_space && !self.is_stopped();
            drop(self.wakeup.wait_timeout_while(self.state(), pause, is_idle));
        }
    }

    /// Protects a segment that the archiver is writing, until the next call.
    pub fn set_current(&self, number: Option<u32>) {
        self.state().current = number;
    }

    pub fn on_disk_full(&self) {
        let mut state = self.state();
        (state.is_disk_full, state.must_free_space) = (true, true);
        self.wakeup.notify_one();
    }

    pub fn on_writable(&self) {
        self.state().is_disk_full = false;
    }

    /// Whether the pass that `on_disk_full` has asked for is incomplete.
    pub fn is_freeing_space(&self) -> bool {
        self.state().must_free_space
    }

    /// Whether a segment was deleted since the last call.
    pub fn take_has_deleted(&self) -> bool {
        std::mem::take(&mut self.state().has_deleted)
    }

    /// Whether the current segment must end before its periodic base backup.
    pub fn is_log_full(&self) -> bool {
        let state = self.state();
        state.budget.is_log_full && state.newest == state.current
    }

    /// Whether only a new base backup can bring the archive back within its limit.
    pub fn is_overrun(&self) -> bool {
        self.is_log_full() && self.state().budget.excess > 0
    }

    pub fn lacks_room_for_base(&self) -> bool {
        self.state().budget.lacks_room_for_base
    }

    /// Deletes what exceeds the limit, and reports the result. Returns the time that the
    /// measurement has taken.
    pub fn pass(&self, mut disk: DiskSpace, now: ClockReadings) -> Result<Duration, BackupError> {
        let began = clock::now();
        let LimiterState { must_free_space, retry_at, .. } = *self.state();
        let (mut segments, mut sizes) = self.measure()?;
        let measuring = clock::now().since(began).into();
        let mut budget = SpaceBudget::new(sizes, disk, self.policy.bytes_max);
        let LimitStatus { mut shortened_to_ms, cluster_change, .. } = lock(self.status).limit;
        let cluster_change = last_cluster_change(&segments)
            .map(|found| cluster_change.filter(|known| known.0 == found.0).unwrap_or(found));
        let since_ms = self.policy.since_ms(self.started, now);
        let may_retry = retry_at.is_none_or(|at| at <= now.monotonic);
        if must_free_space || budget.excess > 0 && may_retry {
            let wanted = budget.excess.max(1);
            let expired = cluster_change.filter(|it| it.1 <= since_ms).map(|it| it.0);
            let (freed, until_ms) =
                self.delete_oldest(&mut segments, wanted, expired, must_free_space);
            shortened_to_ms = until_ms.or(shortened_to_ms);
            sizes.finished -= freed;
            disk.available = disk.available.saturating_add(freed);
            budget = SpaceBudget::new(sizes, disk, self.policy.bytes_max);
        }

        let newest = segments.last().map(|it| &it.segment);
        let mut state = self.state();
        (state.budget, state.newest) = (budget, newest.map(|it| it.number));
        // The archiver is about to close its previous segment, which can then be deleted.
        let is_switching = state.current.is_some() && state.current != state.newest;
        let limit = LimitStatus {
            bytes: budget.limit,
            is_set_by_disk: budget.is_limited_by_disk,
            shortened_to_ms: shortened_to_ms.filter(|&at| at > since_ms),
            is_exceeded: budget.excess > 0 && !is_switching,
            is_disk_full: state.is_disk_full,
            cluster_change,
        };
        state.must_free_space &= !must_free_space;
        drop(state);
        self.publish(ArchiveStatus {
            bytes: sizes.total(),
            oldest_ms: segments.iter().filter_map(|it| it.segment.taken_ms).min(),
            latest_ms: newest.and_then(|it| Some(it.metadata()?.synced?.complete_ms)),
            limit,
        });
        Ok(measuring)
    }

    fn measure(&self) -> Result<(Vec<MeasuredSegment>, ArchiveSizes), BackupError> {
        let (mut segments, mut sizes) = (Vec::new(), ArchiveSizes::default());
        for segment in self.directory.segments()? {
            let bytes = size_of_files(&segment.path);
            if segment.is_unfinished() {
                sizes.unfinished += bytes;
            } else {
                sizes.finished += bytes;
                segments.push(MeasuredSegment { segment, bytes });
            }
        }
        if let Some(newest) = segments.last() {
            sizes.log = size_of_files(&newest.segment.log());
            sizes.base = size_of_files(&newest.segment.backup());
            let mut last = BTreeMap::from_iter(
                segments.iter().filter_map(|it| Some((it.segment.cluster()?, it.bytes))),
            );
            let own = newest.segment.cluster();
            last.retain(|cluster, _| Some(cluster) != own.as_ref());
            sizes.of_previous_clusters = last.values().sum();
        }
        Ok((segments, sizes))
    }

    /// Deletes segments until `wanted` bytes are free, and removes them from `segments`. Returns
    /// their size, and the first recovery point after them. The segments up to `expired` are of
    /// previous clusters, and older than `--keep`.
    fn delete_oldest(
        &self,
        segments: &mut Vec<MeasuredSegment>,
        wanted: u64,
        expired: Option<u32>,
        is_urgent: bool,
    ) -> (u64, Option<u64>) {
        let current = self.state().current;
        let may_delete = |MeasuredSegment { segment, .. }: &MeasuredSegment| {
            self.directory.owns(segment) && Some(segment.number) != current
        };
        let clusters = Vec::from_iter(segments.iter().map(|it| it.segment.cluster()));
        let is_complete = Vec::from_iter(segments.iter().map(|it| it.segment.has_complete_base()));
        let mut intact = BTreeMap::new();
        let mut has_failed = false;
        let (mut freed, mut deleted) = (0, Vec::new());
        for index in (0..segments.len()).filter(|&it| may_delete(&segments[it])) {
            // A segment that a restore is reading costs newer history only if the disk is full.
            if freed >= wanted || has_failed && !is_urgent {
                break;
            }
            // A segment that names no cluster is too damaged to restore.
            let is_expired = Some(segments[index].segment.number) <= expired;
            let may_replace = |&it: &usize| {
                (is_expired || clusters[index].is_none() || clusters[it] == clusters[index])
                    && (is_complete[it] || !is_complete[index])
            };
            let is_superseded =
                (index + 1..segments.len()).rev().filter(may_replace).any(|later| {
                    let read = || retention::is_intact(&segments[later].segment, &self.is_stopped);
                    *intact.entry(later).or_insert_with(read)
                });
            if !is_superseded || self.is_stopped() {
                continue;
            }
            let MeasuredSegment { segment, bytes } = &segments[index];
            if self.directory.delete(segment, self.frontend) {
                freed += bytes;
                deleted.push(index);
            } else {
                has_failed = true;
            }
        }
        has_failed |= freed < wanted && intact.values().any(|is_intact| !is_intact);
        self.state().retry_at = has_failed.then(|| clock::now() + RETRY_DELAY);
        self.state().has_deleted |= !deleted.is_empty();
        let later = deleted.last().map_or(&[][..], |last| &segments[last + 1..]);
        let until_ms = later.iter().find_map(|it| it.segment.taken_ms);
        deleted.into_iter().rev().for_each(|index| drop(segments.remove(index)));
        (freed, until_ms)
    }

    /// Logs and stores a status if it differs by more than the limit, which varies with the disk.
    fn publish(&self, status: ArchiveStatus) {
        let limit = status.limit;
        let previous = std::mem::replace(&mut *lock(self.status), status).limit;
        let warnings_of = |other| LimitStatus { bytes: limit.bytes, ..other }.warnings();
        let (warnings, logged) = (limit.warnings(), warnings_of(previous));
        warnings.iter().filter(|it| !logged.contains(it)).for_each(|it| self.frontend.warn(it));
        // The first status is stored in any case, which allocates the space for all later ones.
        let is_same = |stored: LimitStatus| {
            warnings_of(stored) == warnings && stored.cluster_change == limit.cluster_change
        };
        if self.state().stored.is_some_and(is_same) {
            return;
        }
        match limit.store(&self.directory.path) {
            Ok(()) => self.state().stored = Some(limit),
            Err(error) => tracing::debug!("cannot store the status of the size limit: {error}"),
        }
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }

    fn state(&self) -> MutexGuard<'_, LimiterState> {
        lock(&self.state)
    }
}

/// As `LimitStatus::cluster_change`, by the segments that are left.
fn last_cluster_change(segments: &[MeasuredSegment]) -> Option<(u32, u64)> {
    let own = segments.last()?.segment.cluster()?;
    let previous =
        segments.iter().rposition(|it| it.segment.cluster().is_some_and(|it| it != own))?;
    Some((segments[previous].segment.number, segments[previous + 1].segment.taken_ms?))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn disk_space(path: &Path) -> Result<DiskSpace, BackupError> {
    let found = rustix::fs::statvfs(path);
    let found = found.map_err(|error| BackupError::unreadable(path, &error.into()))?;
    let [total, available] =
        [found.f_blocks, found.f_bavail].map(|blocks| blocks.saturating_mul(found.f_frsize));
    // File systems without a fixed size, such as mounts of object stores, may report zero.
    Ok(DiskSpace { total, available: if total == 0 { u64::MAX } else { available } })
}

/// Does not follow symbolic links, and skips the files that are deleted meanwhile.
fn size_of_files(path: &Path) -> u64 {
    let entries = WalkDir::new(path).follow_root_links(false).into_iter().flatten();
    let files = entries.filter(|it| it.file_type().is_file());
    files.filter_map(|it| Some(it.metadata().ok()?.len())).sum()
}
