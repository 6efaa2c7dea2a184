//! The source of a restore: a backup, or an archive at a point in time.
//!
//! At a point in time, a key set is its base backup plus a prefix of the later changes. The prefix
//! ends before the first transaction that has a later change, so it has no gap and no partial
//! transaction, even if commit times are not monotonic.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use tandem_client::WatchPosition;
use tandem_protocol::types::{Key, KeySet, Record, ReplicationLogEntry, Revision};
use tandem_server::print_stderr;

use super::archive::directory;
use super::archive::log::{self, ArchiveRecord, ArchivedChange};
use super::archive::segment::ArchiveSegment;
use super::archive::survey::{self, SegmentScan};
use super::file::{BackupBlock, BackupFileReader};
use super::manifest::{BackupManifest, ManifestKeySet};
use super::{damaged, format_time};
use crate::failure::CommandError;

/// The state to restore.
pub struct RecoveryPoint {
    /// The directory of the backup, or of the base backup.
    pub directory: PathBuf,
    pub manifest: BackupManifest,
    /// The newest known revision of each key set in the manifest's cluster.
    pub newest: Vec<Revision>,
    /// The highest loss epoch in the backup, or in any segment of the archive.
    pub loss_epoch_max: u32,
    replay: Option<ArchiveReplayPlan>,
}

/// The changes to replay on top of a base backup, up to the time `at`.
struct ArchiveReplayPlan {
    at: u64,
    /// When the base backup ended.
    taken_ms: u64,
    log: PathBuf,
    sets: BTreeMap<KeySet, KeySetReplayRange>,
    /// Keeps a running archiver from deleting the segment.
    _pin: Option<std::fs::File>,
}

/// The changes of one key set that are restored.
#[derive(Default)]
struct KeySetReplayRange {
    /// The offsets of their records in the log.
    offsets: Vec<u64>,
    /// The first revision that is not restored.
    end: Option<Revision>,
}

impl KeySetReplayRange {
    fn end_before(&mut self, revision: Revision) {
        self.end = Some(self.end.map_or(revision, |end| end.min(revision)));
    }
}

impl RecoveryPoint {
    /// Opens a backup, or an archive at the time `at`, by default the latest. Prints warnings.
    pub fn new(directory: &Path, at: Option<u64>) -> Result<RecoveryPoint, CommandError> {
        RecoveryPoint::with_warnings(directory, at, &mut |warning| {
            print_stderr(format_args!("tandem: {warning}"))
        })
    }

    pub fn with_warnings(
        directory: &Path,
        at: Option<u64>,
        warn: &mut dyn FnMut(String),
    ) -> Result<RecoveryPoint, CommandError> {
        let Some(segments) = directory::segments(directory)? else {
            let manifest = BackupManifest::load(directory)?;
            if at.is_some() {
                let directory = directory.display();
                let message = format!(
                    "{directory} is a backup, not an archive; --at (point-in-time recovery) needs \
                     an archive"
                );
                return Err(CommandError::usage(message));
            }
            return Ok(RecoveryPoint::of(directory.to_owned(), manifest, None));
        };
        let survey = match at {
            Some(at) => containing(&segments, at)?,
            None => newest(&segments)?,
        };
        survey.problem().into_iter().for_each(&mut *warn);
        let (Some(manifest), Some(range), Some(checkpoint)) =
            (survey.manifest, survey.range, survey.checkpoint)
        else {
            return Err(no_recovery_point());
        };
        if at.is_none()
            && let Some(other) = segments
                .iter()
                .filter_map(ArchiveSegment::cluster)
                .rfind(|it| *it != manifest.cluster)
        {
            warn(format!(
                "restoring the latest recovery point, which belongs to cluster {}; the archive \
                 also contains cluster {other}. List the recovery points with `tandem admin \
                 verify-backup`, and choose one with --at",
                manifest.cluster
            ));
        }
        let mut replay = ArchiveReplayPlan {
            at: at.unwrap_or(range.to),
            taken_ms: range.from,
            log: survey.segment.log(),
            sets: BTreeMap::new(),
            _pin: survey.segment.pin(),
        };
        let is_last = |complete_ms: u64, offset: u64| match at {
            Some(at) => complete_ms >= at,
            None => offset >= checkpoint.offsets.end,
        };
        replay.find_prefixes(&manifest, is_last).map_err(damaged)?;
        let mut point = RecoveryPoint::of(survey.segment.backup(), manifest, Some(replay));
        let position: WatchPosition = checkpoint.position.parse().unwrap_or_default();
        for (newest, logged) in point.newest.iter_mut().zip(position.key_sets().values()) {
            *newest = logged.revision().max(*newest);
        }
        // Later segments can be of a cluster that was itself restored from this archive.
        let manifests = segments.iter().filter_map(|it| BackupManifest::load(&it.backup()).ok());
        let loss_epochs = manifests.flat_map(|it| it.sets).map(|it| it.loss_epoch);
        point.loss_epoch_max = loss_epochs.fold(point.loss_epoch_max, u32::max);
        Ok(point)
    }

    fn of(
        directory: PathBuf,
        manifest: BackupManifest,
        replay: Option<ArchiveReplayPlan>,
    ) -> RecoveryPoint {
        let newest = manifest.sets.iter().map(ManifestKeySet::revision).collect();
        let loss_epoch_max = manifest.sets.iter().map(|it| it.loss_epoch).max().unwrap_or(0);
        RecoveryPoint { directory, manifest, newest, loss_epoch_max, replay }
    }

    /// The point in time as RFC 3339; none for a backup.
    pub fn at(&self) -> Option<String> {
        self.replay.as_ref().map(|it| format_time(it.at))
    }

    /// The content of a key set.
    pub fn source(&self, file: &ManifestKeySet) -> Result<BlockStream<'_>, CommandError> {
        let set = KeySet(file.set);
        let base = BackupFileReader::open(file.path(&self.directory), set)?;
        let cursor = match &self.replay {
            None => None,
            Some(replay) => {
                let prefix = replay.sets.get(&set);
                Some(ReplayCursor {
                    replay,
                    log: log::ArchiveLogReader::open(&replay.log).map_err(damaged)?,
                    offsets: prefix.map(|it| it.offsets.as_slice()).unwrap_or_default().iter(),
                    base: file.revision(),
                    end: prefix.and_then(|it| it.end),
                    last: file.revision(),
                    ttls: Vec::new(),
                })
            }
        };
        Ok(BlockStream { base: Some(base), cursor, end: file.revision() })
    }
}

impl ArchiveReplayPlan {
    /// Reads the log up to the checkpoint for whose time and end offset `is_last` holds. Every
    /// change after that checkpoint was committed after `self.at`.
    fn find_prefixes(
        &mut self,
        manifest: &BackupManifest,
        is_last: impl Fn(u64, u64) -> bool,
    ) -> Result<(), String> {
        let mut reader = log::ArchiveLogReader::open(&self.log)?;
        let mut latest: Option<(KeySet, ArchivedChange)> = None;
        loop {
            let offset = reader.offset();
            match reader.read_at(offset)? {
                ArchiveRecord::Changes { set, mut changes } => {
                    let Some(base) = manifest.sets.get(usize::from(set.0)) else {
                        let path = self.log.display();
                        return Err(format!(
                            "{path} contains changes from a cluster with more key sets"
                        ));
                    };
                    changes.retain(|it| is_after(it, base.revision()));
                    let prefix = self.sets.entry(set).or_default();
                    if prefix.end.is_none() && !changes.is_empty() {
                        prefix.offsets.push(offset);
                    }
                    if let Some(late) = changes.iter().find(|it| it.at > self.at) {
                        prefix.end_before(late.revision);
                    }
                    latest = changes.pop().map(|it| (set, it));
                }
                ArchiveRecord::Complete { at, .. } if is_last(at, reader.offset()) => {
                    // Format 1 has checkpoints inside transactions that are not before their time.
                    if let Some((set, change)) = latest.filter(|(_, it)| it.at >= at) {
                        self.sets.entry(set).or_default().end_before(change.revision);
                    }
                    return Ok(());
                }
                ArchiveRecord::Complete { .. } => {}
            }
        }
    }

    /// The remainder at `self.at` of a TTL that was `ttl_ms` at `since_ms`; none if it has expired.
    fn remaining(&self, ttl_ms: u64, since_ms: u64) -> Option<u64> {
        ttl_ms.checked_sub(self.at.saturating_sub(since_ms)).filter(|&left| left > 0)
    }
}

/// The blocks of a key set, up to `WatchHistoryBlock::End`. An expired key appears as a delete.
pub struct BlockStream<'a> {
    base: Option<BackupFileReader>,
    cursor: Option<ReplayCursor<'a>>,
    end: Revision,
}

impl BlockStream<'_> {
    /// The next block, and its length in the backup's file.
    pub fn next(&mut self) -> Result<(BackupBlock, u64), CommandError> {
        if let Some(cursor) = self.cursor.as_mut().filter(|it| !it.ttls.is_empty()) {
            return Ok((BackupBlock::Ttls(std::mem::take(&mut cursor.ttls)), 0));
        }
        if let Some(base) = &mut self.base {
            let (block, bytes) = base.next()?;
            match (block, &mut self.cursor) {
                (BackupBlock::End { .. }, Some(_)) => self.base = None,
                (BackupBlock::Ttls(ttls), Some(cursor)) => return Ok((cursor.age(ttls), bytes)),
                (block, _) => return Ok((block, bytes)),
            }
        }
        let Some(cursor) = &mut self.cursor else {
            return Ok((BackupBlock::End { revision: self.end }, 0));
        };
        Ok((cursor.next()?.unwrap_or(BackupBlock::End { revision: cursor.last }), 0))
    }
}

/// The changes of a key set after its base backup.
struct ReplayCursor<'a> {
    replay: &'a ArchiveReplayPlan,
    log: log::ArchiveLogReader,
    offsets: std::slice::Iter<'a, u64>,
    /// The base backup has all changes up to this revision.
    base: Revision,
    /// The first revision that is not restored.
    end: Option<Revision>,
    /// The highest revision so far.
    last: Revision,
    /// The remaining TTLs of the keys in the previous block. They form the next block.
    ttls: Vec<(Key, u64)>,
}

impl ReplayCursor<'_> {
    /// Takes the TTLs of the base backup, and returns the deletes of the keys that have expired.
    fn age(&mut self, ttls: Vec<(Key, u64)>) -> BackupBlock {
        let mut deleted = Vec::new();
        for (key, ttl_ms) in ttls {
            match self.replay.remaining(ttl_ms, self.replay.taken_ms) {
                Some(left) => self.ttls.push((key, left)),
                None => deleted.push(key),
            }
        }
        BackupBlock::Changes { records: Vec::new(), deleted }
    }

    fn next(&mut self) -> Result<Option<BackupBlock>, CommandError> {
        let Some(&offset) = self.offsets.next() else { return Ok(None) };
        let ArchiveRecord::Changes { changes, .. } = self.log.read_at(offset).map_err(damaged)?
        else {
            return Err(damaged(format!(
                "{} changed while it was read",
                self.replay.log.display()
            )));
        };
        // A block contains each key at most once.
        let newest: BTreeMap<Key, ArchivedChange> = changes
            .into_iter()
            .filter(|it| is_after(it, self.base) && self.end.is_none_or(|end| it.revision < end))
            .map(|it| (it.key.clone(), it))
            .collect();
        let (mut records, mut deleted) = (Vec::new(), Vec::new());
        for ArchivedChange { key, value, revision, at, lifetime_ms } in newest.into_values() {
            self.last = self.last.max(revision);
            match (value, lifetime_ms.map(|ttl_ms| self.replay.remaining(ttl_ms, at))) {
                (None, _) | (_, Some(None)) => deleted.push(key),
                (Some(value), left) => {
                    self.ttls.extend(left.flatten().map(|left| (key.clone(), left)));
                    records.push(Record { key, value, revision });
                }
            }
        }
        Ok(Some(BackupBlock::Changes { records, deleted }))
    }
}

/// Whether a logged change is a write after the revision `base`. During a rolling upgrade, an
/// earlier archiver may have logged the no-op entries of any key set.
fn is_after(change: &ArchivedChange, base: Revision) -> bool {
    change.revision > base && !ReplicationLogEntry::is_no_op_key(&change.key)
}

/// The newest segment. If it is damaged, the user has to choose an earlier recovery point.
fn newest(segments: &[ArchiveSegment]) -> Result<SegmentScan<'_>, CommandError> {
    let mut surveys = survey::all(segments).rev();
    let newest = surveys.next().ok_or_else(no_recovery_point)?;
    let Some(problem) = newest.problem().filter(|_| newest.is_damaged()) else { return Ok(newest) };
    let remedy = match newest.range.or_else(|| surveys.find_map(|it| it.range)) {
        Some(range) => format!("; restore to an earlier time with --at {}", format_time(range.to)),
        None => String::new(),
    };
    Err(damaged(format!("the archive is damaged: {problem}{remedy}")))
}

/// The newest segment that can restore `at`.
fn containing(segments: &[ArchiveSegment], at: u64) -> Result<SegmentScan<'_>, CommandError> {
    let candidates = segments.iter().rev().filter(|it| it.taken_ms.is_some_and(|from| from <= at));
    let contains = |it: &SegmentScan<'_>| it.range.is_some_and(|it| at <= it.to);
    if let Some(found) = candidates.map(SegmentScan::of).find(contains) {
        return Ok(found);
    }
    let (mut ranges, mut damage) = (Vec::new(), String::new());
    for survey in survey::all(segments) {
        ranges.extend(
            survey.range.map(|it| format!("{} to {}", format_time(it.from), format_time(it.to))),
        );
        if let Some(problem) = survey.problem().filter(|_| survey.is_damaged()) {
            damage.push_str(&format!("; the archive is damaged: {problem}"));
        }
    }
    let ranges =
        if ranges.is_empty() { "no recovery points".to_owned() } else { ranges.join(", ") };
    let message =
        format!("the archive does not cover {}; it has {ranges}{damage}", format_time(at));
    Err(if damage.is_empty() { CommandError::usage(message) } else { damaged(message) })
}

pub fn no_recovery_point() -> CommandError {
    damaged("the archive has no recovery point: its first base backup is incomplete".to_owned())
}
