//! Verifies an archive, and reports its restorable ranges, its gaps and its damage.

use std::ops::Range;

use super::segment::{ArchiveSegment, SegmentMarker, SegmentState};
use super::survey::{self, SegmentEnd, SegmentRecoveryWindow, SegmentScan};
use crate::manifest::BackupManifest;
use crate::recovery_point::no_recovery_point;
use crate::verify::verify_backup;
use crate::{BackupError, Frontend, omissions};

/// The recovery points of one segment.
#[derive(Debug)]
pub struct SegmentRecoveryRange {
    pub segment: String,
    pub cluster: String,
    pub times: SegmentRecoveryWindow,
    pub end: SegmentEnd,
    /// The last recovery point of the previous range, if the recovery points between the two are
    /// not restorable.
    pub gap_from: Option<u64>,
    /// See `SegmentScan::unordered`.
    pub unordered: Vec<Range<u64>>,
}

#[derive(Debug, Default)]
pub struct ArchiveReport {
    pub ranges: Vec<SegmentRecoveryRange>,
    pub warnings: Vec<String>,
    pub(crate) damage: Vec<String>,
}

impl ArchiveReport {
    /// Reads every file of the segments.
    pub(crate) fn of(segments: &[ArchiveSegment], frontend: &dyn Frontend) -> ArchiveReport {
        let mut report = ArchiveReport::default();
        for mut survey in survey::all(segments) {
            let segment = survey.segment;
            if let Some(manifest) = &survey.manifest
                && let Err(failure) = verify_backup(&segment.backup(), manifest, frontend)
            {
                (survey.range, survey.end) = (None, SegmentEnd::Damaged(failure.message));
            }
            if survey.is_damaged() && was_deleted(segment) {
                continue;
            }
            // An archiver that was killed leaves this in format 1. Only a gap remains of it.
            let is_harmless = segment
                .metadata()
                .is_some_and(|it| it.state == SegmentState::Unconfirmed)
                && segments.iter().any(|it| it.number > segment.number && it.taken_ms.is_some());
            let is_damage = survey.is_damaged() && !is_harmless;
            let problems = if is_damage { &mut report.damage } else { &mut report.warnings };
            problems.extend(survey.problem());
            if let Some(BackupManifest { omitted, .. }) = &survey.manifest
                && !omitted.is_empty()
            {
                let base = format!("base backup of segment {}", segment.name());
                report.warnings.extend(omitted.iter().map(|it| format!("the {base} omits {it}")));
                report.damage.push(omissions::summary(&base, omitted));
            }
            report.add_range(survey);
        }
        report
    }

    /// Fails if the archive is damaged or has no recovery point.
    pub fn require_restorable(&self) -> Result<(), BackupError> {
        if !self.damage.is_empty() {
            let damage = self.damage.join("\ntandem: ");
            return Err(BackupError::damaged(format!("the archive is damaged: {damage}")));
        }
        if self.ranges.is_empty() { Err(no_recovery_point()) } else { Ok(()) }
    }

    fn add_range(&mut self, survey: SegmentScan<'_>) {
        let SegmentScan { segment, manifest, range, end, unordered, .. } = survey;
        let Some((BackupManifest { cluster, .. }, times)) = manifest.zip(range) else { return };
        let gap_from = self.ranges.last().map(|it| it.times.to).filter(|&to| to < times.from);
        let segment = segment.name();
        let range = SegmentRecoveryRange { segment, cluster, times, end, gap_from, unordered };
        self.ranges.push(range);
    }
}

/// Whether a running archiver has deleted the segment since it was listed.
fn was_deleted(segment: &ArchiveSegment) -> bool {
    let reloaded = ArchiveSegment::load(segment.path.clone(), segment.number);
    reloaded.is_ok_and(|it| it.is_none_or(|it| it.marker == SegmentMarker::Tombstone))
}
