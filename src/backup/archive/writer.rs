//! Writes one segment: batches changes, writes checkpoints, and records the durable length.
//!
//! A checkpoint syncs the changes, then the `Complete` record, then the length in the metadata.
//! So after a crash the log is at least as long as the metadata says.
//!
//! A write to a collection logs whole pages, which differ little from their previous versions. So a
//! record, which is the unit of compression, has as many changes of its key set as possible.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use tandem_client::engine::RowEvent;
use tandem_protocol::time::Time;
use tandem_protocol::types::{KeySet, Value};
use tandem_session::cut::OrderedCut;

use super::log::{self, ArchiveRecord, ArchivedChange, ArchivedCut, ArchivedRow};
use super::segment::{ArchiveSegment, SegmentState, SyncedPosition};
use super::survey::ArchiveCheckpoint;
use super::timeline::{ArchiveClock, ClockReadings};

/// The memory for the changes of a record, and of all key sets. A larger change is alone in its
/// record.
const BATCH_BYTES_MAX: usize = 1 << 20;
const BUFFERED_BYTES_MAX: usize = 8 << 20;

/// Changes of one key set that are not in the log yet.
#[derive(Default)]
struct ChangeBatch {
    changes: Vec<ArchivedRow>,
    bytes: usize,
}

pub struct SegmentWriter {
    segment: ArchiveSegment,
    log: log::ArchiveLogWriter,
    timeline: ArchiveClock,
    batches: BTreeMap<u16, ChangeBatch>,
    buffered_bytes: usize,
    synced: SyncedPosition,
    /// When the base backup ended, until a checkpoint at or after that time finishes the segment.
    base_end_ms: Option<u64>,
}

impl SegmentWriter {
    pub fn create(archive: &Path, cluster: &str, now: ClockReadings) -> io::Result<SegmentWriter> {
        let segment = ArchiveSegment::create(archive, cluster)?;
        let log = log::ArchiveLogWriter::create(&segment.log())?;
        let synced = SyncedPosition { bytes: log::START, complete_ms: 0 };
        Ok(SegmentWriter::new(segment, log, synced, now))
    }

    /// Continues an undamaged segment after its last checkpoint.
    pub fn resume(
        mut segment: ArchiveSegment,
        checkpoint: &ArchiveCheckpoint,
        complete_ms: u64,
        now: ClockReadings,
    ) -> io::Result<SegmentWriter> {
        let log = log::ArchiveLogWriter::reopen(&segment.log(), checkpoint.offsets.clone())?;
        let synced = SyncedPosition { bytes: checkpoint.offsets.end, complete_ms };
        segment.reopen(synced)?;
        Ok(SegmentWriter::new(segment, log, synced, now))
    }

    fn new(
        segment: ArchiveSegment,
        log: log::ArchiveLogWriter,
        synced: SyncedPosition,
        now: ClockReadings,
    ) -> SegmentWriter {
        let timeline = ArchiveClock::new(now, synced.complete_ms);
        let batches = BTreeMap::new();
        SegmentWriter {
            segment,
            log,
            timeline,
            batches,
            buffered_bytes: 0,
            synced,
            base_end_ms: None,
        }
    }

    pub fn segment(&self) -> &ArchiveSegment {
        &self.segment
    }

    /// The last recovery point; none until the segment is finished.
    pub fn complete_ms(&self) -> Option<u64> {
        self.segment.taken_ms.map(|_| self.synced.complete_ms)
    }

    pub fn has_clock_stepped(&self) -> bool {
        self.timeline.has_stepped()
    }

    pub fn append(&mut self, change: RowEvent, now: ClockReadings) -> io::Result<()> {
        let RowEvent { set, key, value, revision, at, ttl, lease, kind, .. } = change;
        let bytes = size_of::<ArchivedRow>() + key.len() + value.as_ref().map_or(0, Value::len);
        if self.buffered_bytes + bytes > BUFFERED_BYTES_MAX {
            self.write_batches()?;
        } else if self.batches.get(&set.0).is_some_and(|it| it.bytes + bytes > BATCH_BYTES_MAX) {
            self.write_batch(set.0)?;
        }
        self.timeline.observe(now);
        // The last checkpoint has everything that was committed before its time.
        let at = self.timeline.convert(at, now).max(self.synced.complete_ms);
        let lifetime_ms = ttl.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX));
        let change = ArchivedChange { key, value, revision, at, lifetime_ms };
        let batch = self.batches.entry(set.0).or_default();
        batch.changes.push(ArchivedRow { change, lease, kind });
        batch.bytes += bytes;
        self.buffered_bytes += bytes;
        Ok(())
    }

    fn write_batch(&mut self, set: u16) -> io::Result<()> {
        let Some(ChangeBatch { changes, bytes }) = self.batches.remove(&set) else { return Ok(()) };
        self.buffered_bytes -= bytes;
        self.log.append(&ArchiveRecord::of_rows(KeySet(set), changes))
    }

    fn write_batches(&mut self) -> io::Result<()> {
        while let Some(&set) = self.batches.keys().next() {
            self.write_batch(set)?;
        }
        Ok(())
    }

    /// Appends the cuts of the checkpoint that follows.
    pub fn append_cuts(&mut self, cuts: &[OrderedCut], now: ClockReadings) -> io::Result<()> {
        self.append_cuts_as(cuts, false, now)
    }

    /// Only earlier versions have written `lacks_holds`, for servers that could not hold commits.
    pub(crate) fn append_cuts_as(
        &mut self,
        cuts: &[OrderedCut],
        lacks_holds: bool,
        now: ClockReadings,
    ) -> io::Result<()> {
        self.write_batches()?;
        self.timeline.observe(now);
        let archived = |cut: &OrderedCut| ArchivedCut {
            at: self.timeline.at(cut.at).max(self.synced.complete_ms),
            advanced: cut.advanced.clone(),
        };
        self.log.append(&ArchiveRecord::Cuts {
            cuts: cuts.iter().map(archived).collect(),
            lacks_holds,
            written_at: self.timeline.at(now.monotonic) + 1,
        })
    }

    /// Records that the base backup is complete. The backup has no write that is later than `now`.
    pub fn end_base(&mut self, now: ClockReadings) {
        self.timeline.observe(now);
        self.base_end_ms = Some(self.timeline.at(now.monotonic) + 1);
    }

    /// Records durably that every change committed before `complete` has been appended.
    pub fn checkpoint(
        &mut self,
        complete: Time,
        position: &str,
        now: ClockReadings,
    ) -> io::Result<()> {
        if !self.segment.log().try_exists()? {
            return Err(io::Error::other("the change log of the open segment was deleted"));
        }
        self.timeline.observe(now);
        let at = self.timeline.at(complete).max(self.synced.complete_ms);
        self.write_batches()?;
        self.log.sync()?;
        self.log.append(&ArchiveRecord::Complete { at, position: position.to_owned() })?;
        let synced = SyncedPosition { bytes: self.log.sync()?, complete_ms: at };
        self.synced = synced;
        self.segment.update(|it| it.synced = Some(synced))?;
        match self.base_end_ms.take_if(|end| *end <= at) {
            Some(end) => self.segment.finish(end),
            None => Ok(()),
        }
    }

    /// Closes the segment at its last checkpoint.
    pub fn close(mut self, state: SegmentState) -> io::Result<()> {
        self.log.close(self.synced.bytes)?;
        self.segment.update(|it| it.state = state)
    }
}
