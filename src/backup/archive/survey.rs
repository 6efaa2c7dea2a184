//! Reads the log of a segment to find its recovery points, and how the log ends.
//!
//! A log that is invalid or ends before its synced length is damaged. After that length, an
//! interrupted write leaves a torn tail, which loses nothing that was reported as archived.

use std::ops::Range;

use tandem_protocol::system::is_system;

use super::super::manifest::BackupManifest;
use super::log::{self, ArchiveLogError, ArchiveRecord};
use super::segment::{ArchiveSegment, SegmentState};
use super::unordered::UnorderedPeriods;
use crate::format_time;

/// How the log of a segment ends.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum SegmentEnd {
    /// The archiver closed the log.
    Closed,
    /// An archiver is writing the log, or was killed after a checkpoint.
    Open,
    /// Format 1 does not record it.
    Unknown,
    /// This many bytes follow the last checkpoint.
    Torn(u64),
    /// The segment has lost data, or its metadata is corrupt.
    Damaged(String),
}

/// The recovery points of a segment, as Unix times in milliseconds, both inclusive.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct SegmentRecoveryWindow {
    pub from: u64,
    pub to: u64,
    pub changes: u64,
}

/// A `Complete` record.
#[derive(Clone, Debug)]
pub struct ArchiveCheckpoint {
    pub position: String,
    pub offsets: Range<u64>,
    /// When it was written; none if its archiver logged no cuts.
    pub written_at: Option<u64>,
}

pub struct SegmentScan<'a> {
    pub segment: &'a ArchiveSegment,
    /// None if it cannot be read.
    pub manifest: Option<BackupManifest>,
    /// The recovery points before any damage.
    pub range: Option<SegmentRecoveryWindow>,
    /// The last checkpoint before any damage.
    pub checkpoint: Option<ArchiveCheckpoint>,
    pub end: SegmentEnd,
    /// The parts of `range` that can be restored only by timestamp.
    pub unordered: Vec<Range<u64>>,
}

/// The segments that have or had recovery points, oldest first. A log is read when the iterator
/// reaches its segment.
pub fn all(segments: &[ArchiveSegment]) -> impl DoubleEndedIterator<Item = SegmentScan<'_>> {
    let newest = segments.iter().rfind(|it| !it.is_unfinished()).map(|it| it.number);
    let finished = segments.iter().filter(|it| !it.is_unfinished());
    finished.map(move |segment| {
        let mut survey = SegmentScan::of(segment);
        let is_superseded =
            segment.metadata().is_some_and(|it| it.state == SegmentState::Superseded);
        if is_superseded && Some(segment.number) == newest {
            survey.damage(format!("the segment after {} is missing", segment.path.display()));
        }
        survey
    })
}

impl SegmentScan<'_> {
    pub fn of(segment: &ArchiveSegment) -> SegmentScan<'_> {
        let end = match segment.metadata().map(|it| it.state) {
            Some(SegmentState::Open) => SegmentEnd::Open,
            Some(SegmentState::Closed | SegmentState::Superseded) => SegmentEnd::Closed,
            Some(SegmentState::Adopted | SegmentState::Unconfirmed) | None => SegmentEnd::Unknown,
        };
        let mut survey = SegmentScan {
            segment,
            manifest: None,
            range: None,
            checkpoint: None,
            end,
            unordered: Vec::new(),
        };
        if let Some(damage) = &segment.damage {
            survey.damage(damage.clone());
        }
        if let Err(damage) = survey.read_manifest().and_then(|()| survey.read_log()) {
            survey.damage(damage);
        }
        survey
    }

    /// Records corruption. Only the first occurrence is reported.
    pub fn damage(&mut self, damage: String) {
        if !self.is_damaged() {
            self.end = SegmentEnd::Damaged(damage);
        }
    }

    pub fn is_damaged(&self) -> bool {
        matches!(self.end, SegmentEnd::Damaged(_))
    }

    /// Describes the corruption or the torn tail, and the range that is still restorable.
    pub fn problem(&self) -> Option<String> {
        let problem = match &self.end {
            SegmentEnd::Closed | SegmentEnd::Open | SegmentEnd::Unknown => return None,
            SegmentEnd::Damaged(damage) => damage.clone(),
            SegmentEnd::Torn(bytes) => format!(
                "{} has a torn tail of {bytes} bytes (the archiver is running or was interrupted)",
                self.segment.log().display()
            ),
        };
        let rest = match self.range {
            Some(range) => format!("its last recovery point is {}", format_time(range.to)),
            None => "it has no recovery point".to_owned(),
        };
        Some(format!("segment {}: {problem}; {rest}", self.segment.name()))
    }

    fn read_manifest(&mut self) -> Result<(), String> {
        let backup = self.segment.backup();
        let manifest = BackupManifest::load(&backup).map_err(|failure| failure.message)?;
        let recorded = self.segment.metadata().and_then(|it| it.cluster.as_ref());
        if let Some(recorded) = recorded.filter(|it| **it != manifest.cluster) {
            let (backup, found) = (backup.display(), &manifest.cluster);
            return Err(format!("{backup} is a backup of cluster {found}, not of {recorded}"));
        }
        self.manifest = Some(manifest);
        Ok(())
    }

    fn read_log(&mut self) -> Result<(), String> {
        let path = self.segment.log();
        let mut reader = log::ArchiveLogReader::open(&path)?;
        let fault = self.read_records(&mut reader).err();
        let synced = self.segment.metadata().and_then(|it| it.synced).map(|it| it.bytes);
        let (length, path) = (reader.length(), path.display());
        if let Some(synced) = synced.filter(|&synced| length < synced) {
            return Err(format!("{path} is truncated: it has {length} of {synced} bytes"));
        }
        if let Some(fault) = fault {
            match is_corruption(&reader, &fault, synced) {
                Ok(true) => return Err(reader.describe(&fault)),
                Err(fault @ ArchiveLogError::Io(_)) => return Err(reader.describe(&fault)),
                Ok(false) | Err(_) => {}
            }
        }
        let end = self.checkpoint.as_ref().map_or(log::START, |it| it.offsets.end);
        if synced.is_some_and(|synced| end < synced) {
            return Err(format!("{path} lacks the last checkpoint that was written to it"));
        }
        if self.range.is_none() {
            return Err(format!("{path} ends before the base backup was complete"));
        }
        if end < length && !self.is_damaged() {
            self.end = SegmentEnd::Torn(length - end);
        }
        Ok(())
    }

    fn read_records(&mut self, reader: &mut log::ArchiveLogReader) -> Result<(), ArchiveLogError> {
        let mut unordered = UnorderedPeriods::default();
        let result = self.follow_records(reader, &mut unordered);
        self.unordered = self.range.map_or_else(Vec::new, |it| unordered.finish(it.from..it.to));
        result
    }

    fn follow_records(
        &mut self,
        reader: &mut log::ArchiveLogReader,
        unordered: &mut UnorderedPeriods,
    ) -> Result<(), ArchiveLogError> {
        let (mut count, mut to, mut written_at, mut has_cuts) = (0, 0, None, false);
        loop {
            let start = reader.offset();
            match reader.next()? {
                Some(ArchiveRecord::Complete { at, position }) => {
                    // In format 1, times follow the wall clock when it steps backwards.
                    to = at.max(to);
                    if !std::mem::take(&mut has_cuts) {
                        unordered.on_checkpoint_without_cuts(to);
                    }
                    let from = self.segment.taken_ms.filter(|&from| from <= to);
                    self.range =
                        from.map(|from| SegmentRecoveryWindow { from, to, changes: count });
                    let (offsets, written_at) = (start..reader.offset(), written_at.take());
                    self.checkpoint = Some(ArchiveCheckpoint { position, offsets, written_at });
                }
                Some(ArchiveRecord::Cuts { cuts, lacks_holds, written_at: at }) => {
                    (written_at, has_cuts) = (Some(at), !lacks_holds);
                    cuts.iter().filter(|_| has_cuts).for_each(|cut| unordered.on_cut(cut));
                }
                Some(record) => {
                    let Some((set, rows)) = record.into_rows() else { continue };
                    rows.iter().for_each(|row| unordered.on_change(set, &row.change));
                    count += rows.iter().filter(|it| !is_system(&it.change.key)).count() as u64;
                }
                None => return Ok(()),
            }
        }
    }
}

/// Whether the record at which `reader` failed had been written completely.
fn is_corruption(
    reader: &log::ArchiveLogReader,
    fault: &ArchiveLogError,
    synced: Option<u64>,
) -> Result<bool, ArchiveLogError> {
    let was_written = match (fault, synced) {
        (ArchiveLogError::Io(_) | ArchiveLogError::Undecodable(_), _) => true,
        (_, Some(synced)) => reader.offset() < synced,
        (ArchiveLogError::Invalid, None) => !reader.ends_with_zero()?,
        (ArchiveLogError::Short, None) => false,
    };
    Ok(was_written || reader.has_checkpoint_ahead()?)
}
