//! `admin verify-backup` of an archive: its restorable ranges, its gaps and its damage.

use serde_json::json;
use tandem_server::Format;
use tandem_server::{Exit, say};

use super::super::super::{Failure, report};
use super::super::damaged;
use super::super::moment::{no_moment, shown};
use super::super::verify::check;
use super::segment::{Marker, Segment, State};
use super::survey::{self, End, Moments, Survey};
use crate::run::report::counted;

/// The restorable moments of one segment.
#[derive(Debug)]
pub struct Range {
    pub segment: String,
    pub cluster: String,
    pub moments: Moments,
    pub end: End,
    /// The last moment of the previous range, if the moments between the two are not restorable.
    pub gap_from: Option<u64>,
}

#[derive(Debug, Default)]
pub struct Report {
    pub ranges: Vec<Range>,
    pub warnings: Vec<String>,
    pub damage: Vec<String>,
}

impl Report {
    /// Reads every file of the segments.
    pub fn of(segments: &[Segment]) -> Report {
        let mut report = Report::default();
        for mut survey in survey::all(segments) {
            let segment = survey.segment;
            let checked = survey.manifest.as_ref().map(|it| check(&segment.backup(), it));
            if let Some(Err(failure)) = checked {
                (survey.moments, survey.end) = (None, End::Damaged(failure.words));
            }
            if survey.is_damaged() && was_deleted(segment) {
                continue;
            }
            // An archiver that was killed leaves this in format 1. Only a gap remains of it.
            let is_harmless = segment.metadata().is_some_and(|it| it.state == State::Unconfirmed)
                && segments.iter().any(|it| it.number > segment.number && it.taken_ms.is_some());
            let is_damage = survey.is_damaged() && !is_harmless;
            let problems = if is_damage { &mut report.damage } else { &mut report.warnings };
            problems.extend(survey.problem());
            report.add_range(survey);
        }
        report
    }

    fn add_range(&mut self, survey: Survey<'_>) {
        let Survey { segment, manifest: Some(manifest), moments: Some(moments), end, .. } = survey
        else {
            return;
        };
        let gap_from = self.ranges.last().map(|it| it.moments.to).filter(|&to| to < moments.from);
        let (segment, cluster) = (segment.name(), manifest.cluster);
        self.ranges.push(Range { segment, cluster, moments, end, gap_from });
    }

    /// Prints the ranges. Fails if the archive is damaged or has no restorable moment.
    pub fn print(self, format: Format) -> Result<Exit, Failure> {
        self.ranges.iter().try_for_each(|range| range.print(format))?;
        self.warnings.iter().for_each(|warning| say(format_args!("tandem: {warning}")));
        if !self.damage.is_empty() {
            let damage = self.damage.join("\ntandem: ");
            return Err(damaged(format!("the archive is damaged: {damage}")));
        }
        if self.ranges.is_empty() { Err(no_moment()) } else { Ok(Exit::Done) }
    }
}

/// Whether a running archiver has deleted the segment since it was listed.
fn was_deleted(segment: &Segment) -> bool {
    let reloaded = Segment::load(segment.path.clone(), segment.number);
    reloaded.is_ok_and(|it| it.is_none_or(|it| it.marker == Marker::Tombstone))
}

impl Range {
    fn print(&self, format: Format) -> Result<(), Failure> {
        let Range { segment, cluster, moments, .. } = self;
        let (from, to, changes) = (shown(moments.from), shown(moments.to), moments.changes);
        let gap_from = self.gap_from.map(shown);
        let (end, ending) = match self.end {
            End::Closed => ("closed", "closed"),
            End::Open => ("open", "open"),
            End::Unknown => ("unknown", "format 1"),
            End::Torn(_) => ("torn", "torn tail"),
            End::Damaged(_) => ("damaged", "damaged"),
        };
        match format {
            Format::Json => report::print(&json!({
                "from": from,
                "to": to,
                "changes": changes,
                "segment": segment,
                "cluster": cluster,
                "end": end,
                "gap_from": gap_from,
            }))?,
            Format::People => {
                if let Some(gap_from) = gap_from {
                    report::line(format_args!("gap from {gap_from} to {from}: not restorable"))?;
                }
                report::line(format_args!(
                    "any moment from {from} to {to} can be restored: {changes} (segment {segment}, \
                     cluster {cluster}, {ending})",
                    changes = counted(changes, "change")
                ))?;
            }
        }
        Ok(())
    }
}
