//! Which changes of a log are restored.
//!
//! At a point in time, a key set is its base backup plus a prefix of the later changes. The prefix
//! ends before the first entry that has a later change, so it has no gap and no partial entry, even
//! if commit times are not monotonic. At format 2, the prefixes are then shortened until they form
//! a consistent cut, and the intents that have records at that cut are applied.
//!
//! Commit times are estimates, so they can reverse two writes in different key sets. If the log has
//! ordered cuts, the prefixes therefore end at the latest of those instead.

use std::path::PathBuf;

use tandem_protocol::message::SetRevision;
use tandem_protocol::row::FormatVersion;
use tandem_protocol::types::{Expiry, KeySet, Op, ReplicationLogEntry, Revision};
use tandem_session::cut::Cut;

use super::cut::CutSearch;
use super::ordered::OrderedSelection;
use crate::BackupError;
use crate::archive::log::{ArchiveLogReader, ArchiveRecord, ArchivedChange, ArchivedRow};
use crate::archive::survey::SegmentRecoveryWindow;
use crate::archive::unordered::EARLIER_MAX_MS;
use crate::format_time;
use crate::manifest::BackupManifest;
use crate::row::{LiveLeases, SavedRow};
use crate::system::SystemRows;

/// How much earlier than requested a restore may be without a warning.
const ACCURACY_MS: u64 = 50;

/// The point in time to restore from an archive.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoreTime {
    /// Unix milliseconds; none for the latest.
    pub at: Option<u64>,
    /// Select the changes by their commit times, even if that reverses two writes.
    pub by_timestamp: bool,
}

/// The changes to replay on top of a base backup. Times are Unix times in milliseconds.
pub struct ReplayPlan {
    /// The requested time; none for the last checkpoint.
    requested: Option<u64>,
    /// The time of an ordered cut that is before the start of `window`, and so cannot be requested.
    before_window: Option<u64>,
    /// The ordered cut to restore; none to select the changes by their commit times.
    ordered: Option<Cut>,
    window: SegmentRecoveryWindow,
    pub(super) log: PathBuf,
    pub(super) format: FormatVersion,
    pub(super) sets: Vec<KeySetReplay>,
}

/// The changes of one key set that are restored.
pub(super) struct KeySetReplay {
    /// The base backup has all changes up to this revision.
    base: Revision,
    /// The last revision that is restored; none if the log has no change that is too late.
    last: Option<Revision>,
    /// The offsets of the records in the log that may have restored changes.
    pub(super) offsets: Vec<u64>,
    /// The changes of the committed intents, which follow those in the log.
    pub(super) intent_rows: Vec<SavedRow>,
}

impl KeySetReplay {
    /// During a rolling upgrade, an earlier archiver may have logged the no-op entries of any key
    /// set.
    pub(super) fn contains(&self, change: &ArchivedChange) -> bool {
        change.revision > self.base
            && self.last.is_none_or(|last| change.revision <= last)
            && !ReplicationLogEntry::is_no_op_key(&change.key)
    }

    fn end_before(&mut self, revision: Revision) {
        self.last = Some(Revision { op: Op(revision.op.0.saturating_sub(1)), ..revision });
    }
}

impl ReplayPlan {
    pub fn new(log: PathBuf, window: SegmentRecoveryWindow, requested: Option<u64>) -> ReplayPlan {
        let (format, sets) = (FormatVersion::V1, Vec::new());
        ReplayPlan { requested, before_window: None, ordered: None, window, log, format, sets }
    }

    /// Selects the latest ordered cut at or before the requested time, if the log has such cuts.
    /// The time of the plan moves back to before the first change that this cut lacks.
    pub fn select_ordered_cut(
        &mut self,
        base: Cut,
        end: u64,
        warn: &mut dyn FnMut(String),
    ) -> Result<(), BackupError> {
        let requested = self.at();
        let mut reader = ArchiveLogReader::open(&self.log).map_err(BackupError::damaged)?;
        let selection = OrderedSelection::find(&mut reader, base, requested, end);
        let Some(selection) = selection.map_err(BackupError::damaged)? else { return Ok(()) };
        let before = |lacks_since: u64| lacks_since.saturating_sub(1).max(selection.at);
        let complete_until = selection.lacks_since.map_or(requested, before);
        // The window starts when the base backup has been written, which is after its cut.
        let earlier = complete_until.max(self.window.from);
        if complete_until + ACCURACY_MS < requested {
            let unknown = format!(
                "the archive does not know the order of the writes in different key sets at {}",
                format_time(requested)
            );
            if selection.lacks_holds {
                warn(format!(
                    "{unknown}, because the servers were too old; restoring by timestamp"
                ));
                return Ok(());
            }
            if self.requested.is_some() && earlier + EARLIER_MAX_MS < requested {
                let later = selection.next_at.map(|at| format!(" or --at {}", format_time(at)));
                return Err(BackupError::local(format!(
                    "{unknown}, because the archiver was stopped, slow or cut off; use --at {}{}, \
                     or --by-timestamp to accept that a write may lack one that preceded it",
                    format_time(earlier),
                    later.unwrap_or_default()
                )));
            }
            warn(format!("{unknown}; restoring {} instead", format_time(complete_until)));
        }
        self.before_window = (complete_until < earlier).then_some(complete_until);
        if earlier < requested {
            self.requested = Some(earlier);
        }
        self.ordered = Some(selection.cut);
        Ok(())
    }

    /// The time that selects the restored state.
    pub fn at(&self) -> u64 {
        self.requested.unwrap_or(self.window.to)
    }

    /// The restored state has the writes up to this time.
    pub fn complete_until(&self) -> u64 {
        self.before_window.unwrap_or(self.at())
    }

    /// The time from the end of the base backup to the restored time.
    pub(crate) fn base_age_ms(&self) -> u64 {
        self.at().saturating_sub(self.window.from)
    }

    /// Makes the plan from the log, whose last checkpoint ends at the offset `end`. Returns the
    /// leases at the restored time.
    pub fn read_log(
        &mut self,
        manifest: &BackupManifest,
        mut system: SystemRows,
        end: u64,
    ) -> Result<LiveLeases, String> {
        let unread = |SetRevision { set, revision: base }| KeySetReplay {
            base,
            last: self.ordered.as_ref().map(|cut| cut[set]),
            offsets: Vec::new(),
            intent_rows: Vec::new(),
        };
        (self.format, self.sets) = (manifest.format(), manifest.cut().iter().map(unread).collect());
        let mut reader = ArchiveLogReader::open(&self.log)?;
        match self.format {
            FormatVersion::V1 => self.find_prefixes(&mut reader, end)?,
            FormatVersion::V2 | FormatVersion::V3 => {
                self.find_cut(&mut reader, CutSearch::new(manifest.cut()), end)?;
                self.apply_intents(&mut reader, &mut system)?;
            }
        }
        Ok(system.resident.live_leases())
    }

    /// Reads the log up to its next checkpoint, and returns the time and the position of that
    /// checkpoint. Calls `on_change` for each change that extends a prefix.
    fn next_checkpoint(
        &mut self,
        reader: &mut ArchiveLogReader,
        mut on_change: impl FnMut(KeySet, &ArchivedChange),
    ) -> Result<(u64, String), String> {
        let restored_ms = self.at();
        loop {
            let offset = reader.offset();
            let (set, rows) = match reader.read_at(offset)? {
                ArchiveRecord::Complete { at, position } => return Ok((at, position)),
                ArchiveRecord::Cuts { .. } => continue,
                record => record.into_rows().expect("the record has changes"),
            };
            let Some(prefix) = self.sets.get_mut(usize::from(set.0)) else {
                let path = self.log.display();
                return Err(format!("{path} contains changes from a cluster with more key sets"));
            };
            for ArchivedRow { change, .. } in &rows {
                if !prefix.contains(change) {
                    continue;
                }
                if change.at > restored_ms && self.ordered.is_none() {
                    prefix.end_before(change.revision);
                    continue;
                }
                if prefix.offsets.last() != Some(&offset) {
                    prefix.offsets.push(offset);
                }
                on_change(set, change);
            }
        }
    }

    /// Whether every change after the checkpoint that `reader` has just read is too late.
    fn is_last(&self, checkpoint_ms: u64, reader: &ArchiveLogReader, end: u64) -> bool {
        self.requested.map_or(reader.offset() >= end, |at| checkpoint_ms >= at)
    }

    /// At format 1, the key sets are independent.
    fn find_prefixes(&mut self, reader: &mut ArchiveLogReader, end: u64) -> Result<(), String> {
        let mut latest = None;
        loop {
            let (at, _) = self.next_checkpoint(reader, |set, change| {
                latest = Some((set, change.revision, change.at));
            })?;
            if self.is_last(at, reader, end) {
                // Archive format 1 has checkpoints inside entries that are not before their time.
                if let Some((set, revision, _)) = latest.filter(|it| it.2 >= at) {
                    self.sets[usize::from(set.0)].end_before(revision);
                }
                return Ok(());
            }
        }
    }

    fn find_cut(
        &mut self,
        reader: &mut ArchiveLogReader,
        mut search: CutSearch,
        end: u64,
    ) -> Result<(), String> {
        let mut is_past = false;
        loop {
            let (at, position) =
                self.next_checkpoint(reader, |set, change| search.on_change(set, change))?;
            let logged = search.on_checkpoint(&position).ok_or_else(|| {
                format!("{} has a checkpoint with an invalid position", self.log.display())
            })?;
            let prefixes = logged.iter().zip(&self.sets);
            let limit: Cut = prefixes
                .map(|(it, prefix)| prefix.last.unwrap_or(it.revision).min(it.revision))
                .collect();
            let cut = search.consistent(limit);
            // One more checkpoint exposes the invalid dependencies of the last changes.
            if is_past || reader.offset() >= end {
                cut.iter().zip(&mut self.sets).for_each(|(it, set)| set.last = Some(it.revision));
                return Ok(());
            }
            is_past = self.is_last(at, reader, end);
        }
    }

    /// Brings the resident rows from the base backup to the cut, and takes the committed intents.
    fn apply_intents(
        &mut self,
        reader: &mut ArchiveLogReader,
        system: &mut SystemRows,
    ) -> Result<(), String> {
        let mut offsets: Vec<u64> = self.sets.iter().flat_map(|it| &it.offsets).copied().collect();
        offsets.sort_unstable();
        for offset in offsets {
            let (set, rows) = reader.read_rows_at(offset)?;
            let prefix = self.sets.get(usize::from(set.0));
            for ArchivedRow { change, .. } in rows {
                if prefix.is_some_and(|it| it.contains(&change)) {
                    system.resident.on_change(set, &change.key, change.value.as_ref());
                }
            }
        }
        let ttl_clock = Expiry(system.ttl_clock.0.saturating_add(self.base_age_ms()));
        for (set, intent) in system.resident.committed_intents() {
            if let Some(prefix) = self.sets.get_mut(usize::from(set.0)) {
                prefix.intent_rows.extend(SavedRow::of_intent(intent, ttl_clock));
            }
        }
        Ok(())
    }
}
