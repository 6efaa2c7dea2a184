//! Verifies an archive, and reports its restorable ranges, its gaps and its damage.

use std::ops::Range;

use super::segment::{ArchiveSegment, SegmentMarker, SegmentState};
use super::survey::{self, SegmentEnd, SegmentRecoveryWindow, SegmentScan};
use crate::backup::verify::verify_backup;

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
    pub damage: Vec<String>,
}

impl ArchiveReport {
    /// Reads every file of the segments.
    pub fn of(segments: &[ArchiveSegment]) -> ArchiveReport {
        let mut report = ArchiveReport::default();
        for mut survey in survey::all(segments) {
            let segment = survey.segment;
            let checked = survey.manifest.as_ref().map(|it| verify_backup(&segment.backup(), it));
            if let Some(Err(failure)) = checked {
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
            report.add_range(survey);
        }
        report
    }

    fn add_range(&mut self, survey: SegmentScan<'_>) {
        let SegmentScan {
            segment,
            manifest: Some(manifest),
            range: Some(range),
            end,
            unordered,
            ..
        } = survey
        else {
            return;
        };
        let gap_from = self.ranges.last().map(|it| it.times.to).filter(|&to| to < range.from);
        let (segment, cluster) = (segment.name(), manifest.cluster);
        self.ranges.push(SegmentRecoveryRange {
            segment,
            cluster,
            times: range,
            end,
            gap_from,
            unordered,
        });
    }
}

/// Whether a running archiver has deleted the segment since it was listed.
fn was_deleted(segment: &ArchiveSegment) -> bool {
    let reloaded = ArchiveSegment::load(segment.path.clone(), segment.number);
    reloaded.is_ok_and(|it| it.is_none_or(|it| it.marker == SegmentMarker::Tombstone))
}
