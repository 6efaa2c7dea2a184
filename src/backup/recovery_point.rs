//! The source of a restore: a backup, or an archive at a point in time.

use std::path::{Path, PathBuf};

use tandem_client::WatchPosition;
use tandem_protocol::keyspace::Keyspace;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::{Expiry, KeySet, Revision};

use super::archive::directory;
use super::archive::segment::ArchiveSegment;
use super::archive::survey::{self, SegmentScan};
use super::file::BackupFileReader;
use super::format_time;
use super::manifest::{BackupManifest, ManifestKeySet};
use super::namespaces::{KeyspaceMap, SavedNamespace};
use super::replay::{BlockStream, ReplayPlan, RestoreTime};
use super::row::LiveLeases;
use super::system::SystemRows;
use crate::BackupError;

/// The state to restore.
pub struct RecoveryPoint {
    /// The directory of the backup, or of the base backup.
    pub directory: PathBuf,
    pub manifest: BackupManifest,
    /// The newest known revision of each key set in the manifest's cluster.
    pub newest: Vec<Revision>,
    /// The highest loss epoch in the backup, or in any segment of the archive.
    pub loss_epoch_max: u32,
    pub leases: LiveLeases,
    /// The TTL clock in this state, to which the deadlines of hash fields refer.
    pub(crate) ttl_clock: Expiry,
    pub namespaces: Vec<SavedNamespace>,
    /// Applies to `source`. At first, it selects the shared keyspace.
    pub keyspaces: KeyspaceMap,
    replay: Option<ReplayPlan>,
    /// Keeps a running archiver from deleting the segment.
    _pin: Option<std::fs::File>,
}

impl RecoveryPoint {
    /// Opens a backup, or an archive at a point in time.
    pub fn open(
        directory: &Path,
        RestoreTime { at, by_timestamp }: RestoreTime,
        warn: &mut dyn FnMut(String),
    ) -> Result<RecoveryPoint, BackupError> {
        let Some(segments) = directory::segments(directory)? else {
            let manifest = BackupManifest::load(directory)?;
            if at.is_some() || by_timestamp {
                let option = if at.is_some() { "--at" } else { "--by-timestamp" };
                let directory = directory.display();
                let message = format!(
                    "{directory} is a backup, not an archive; {option} (point-in-time recovery) \
                     needs an archive"
                );
                return Err(BackupError::local(message));
            }
            let SystemRows { resident, ttl_clock } = SystemRows::load(directory, &manifest)?;
            let leases = resident.live_leases();
            return Ok(RecoveryPoint::of(directory.to_owned(), manifest, leases, ttl_clock));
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
        let (pin, backup) = (survey.segment.pin(), survey.segment.backup());
        let mut replay = ReplayPlan::new(survey.segment.log(), range, at);
        if !by_timestamp && manifest.format() == FormatVersion::V2 {
            replay.select_ordered_cut(manifest.cut(), checkpoint.offsets.end, warn)?;
        }
        let system = SystemRows::load(&backup, &manifest)?;
        let ttl_clock = Expiry(system.ttl_clock.0.saturating_add(replay.base_age_ms()));
        let leases = replay
            .read_log(&manifest, system, checkpoint.offsets.end)
            .map_err(BackupError::damaged)?;
        let mut point = RecoveryPoint::of(backup, manifest, leases, ttl_clock);
        (point.replay, point._pin) = (Some(replay), pin);
        let archive = survey.segment.path.parent().unwrap_or(directory);
        point.namespaces = super::archive::namespaces::at(archive, &point.namespaces, at)?;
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
        leases: LiveLeases,
        ttl_clock: Expiry,
    ) -> RecoveryPoint {
        let newest = manifest.sets.iter().map(ManifestKeySet::revision).collect();
        let loss_epoch_max = manifest.sets.iter().map(|it| it.loss_epoch).max().unwrap_or(0);
        RecoveryPoint {
            directory,
            namespaces: manifest.namespaces.clone(),
            keyspaces: KeyspaceMap::only(Keyspace::Shared, Keyspace::Shared),
            manifest,
            newest,
            loss_epoch_max,
            leases,
            ttl_clock,
            replay: None,
            _pin: None,
        }
    }

    /// The point in time as RFC 3339; none for a backup.
    pub fn at(&self) -> Option<String> {
        self.replay.as_ref().map(|it| format_time(it.complete_until()))
    }

    /// The time that selects this state again. It is later than `at` at the start of a segment.
    pub fn selected_by(&self) -> Option<String> {
        self.replay.as_ref().map(|it| format_time(it.at()))
    }

    /// The content of a key set.
    pub fn source(&self, file: &ManifestKeySet) -> Result<BlockStream<'_>, BackupError> {
        let base = BackupFileReader::open(file.path(&self.directory), KeySet(file.set))?;
        Ok(BlockStream::new(base, file, self.replay.as_ref(), &self.leases)?
            .in_keyspaces(&self.keyspaces))
    }
}

/// The newest segment. If it is damaged, the user has to choose an earlier recovery point.
fn newest(segments: &[ArchiveSegment]) -> Result<SegmentScan<'_>, BackupError> {
    let mut surveys = survey::all(segments).rev();
    let newest = surveys.next().ok_or_else(no_recovery_point)?;
    let Some(problem) = newest.problem().filter(|_| newest.is_damaged()) else { return Ok(newest) };
    let remedy = match newest.range.or_else(|| surveys.find_map(|it| it.range)) {
        Some(range) => format!("; restore to an earlier time with --at {}", format_time(range.to)),
        None => String::new(),
    };
    Err(BackupError::damaged(format!("the archive is damaged: {problem}{remedy}")))
}

/// The newest segment that can restore `at`.
fn containing(segments: &[ArchiveSegment], at: u64) -> Result<SegmentScan<'_>, BackupError> {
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
    Err(if damage.is_empty() { BackupError::local(message) } else { BackupError::damaged(message) })
}

pub fn no_recovery_point() -> BackupError {
    BackupError::damaged("the archive has no recovery point: its first base backup is incomplete")
}
