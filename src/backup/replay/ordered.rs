//! Selects the latest cut of a log that respects the real-time order of writes (rule 42).
//!
//! The archiver logs the cuts that it has proven. The union of such cuts is ordered too, so a time
//! stands for the base backup and all cuts up to that time.

use tandem_protocol::message::SetRevision;
use tandem_protocol::types::Revision;
use tandem_session::cut::Cut;

use crate::archive::log::{ArchiveLogReader, ArchiveRecord, ArchivedCut};

/// The ordered cut of a requested time. Times are Unix times in milliseconds.
pub struct OrderedSelection {
    pub cut: Cut,
    /// The time of the earliest change that `cut` lacks, if that is before the requested time.
    pub lacks_since: Option<u64>,
    /// The times of `cut` and of the next cut.
    pub at: u64,
    pub next_at: Option<u64>,
    /// A server was too old to hold its commits, so there may be no cuts under load.
    pub lacks_holds: bool,
}

impl OrderedSelection {
    /// Reads the log up to the offset `end`. Returns none if the archiver that covered the time
    /// `requested` was too old to log cuts.
    pub fn find(
        reader: &mut ArchiveLogReader,
        base: Cut,
        requested: u64,
        end: u64,
    ) -> Result<Option<OrderedSelection>, String> {
        let mut selection = OrderedSelection {
            cut: base,
            lacks_since: None,
            at: 0,
            next_at: None,
            lacks_holds: false,
        };
        // The records of changes that the cuts so far do not cover, with the last change of each.
        let mut uncovered: Vec<(u64, SetRevision)> = Vec::new();
        let mut has_cuts = false;
        let mut is_past = false;
        while reader.offset() < end && !(is_past && selection.next_at.is_some()) {
            let offset = reader.offset();
            match reader.read_at(offset)? {
                ArchiveRecord::Cuts { cuts, lacks_holds, .. } => {
                    has_cuts = true;
                    selection.lacks_holds =
                        if is_past { selection.lacks_holds } else { lacks_holds };
                    cuts.into_iter().try_for_each(|it| selection.on_cut(it, requested))?;
                    uncovered.retain(|(_, last)| !selection.cut.contains(*last));
                }
                ArchiveRecord::Complete { at, .. } if !is_past => {
                    is_past = at >= requested;
                    if !std::mem::take(&mut has_cuts) && is_past {
                        return Ok(None);
                    }
                }
                record => {
                    let Some((set, rows)) = record.into_rows().filter(|_| !is_past) else {
                        continue;
                    };
                    let last =
                        rows.last().map(|it| SetRevision { set, revision: it.change.revision });
                    uncovered.extend(last.map(|last| (offset, last)));
                }
            }
        }
        for (offset, _) in uncovered {
            let (set, rows) = reader.read_rows_at(offset)?;
            let lacking = rows.iter().map(|it| &it.change).filter(|it| {
                it.at <= requested
                    && !selection.cut.contains(SetRevision { set, revision: it.revision })
            });
            selection.lacks_since = lacking.map(|it| it.at).chain(selection.lacks_since).min();
        }
        Ok(Some(selection))
    }

    fn on_cut(&mut self, cut: ArchivedCut, requested: u64) -> Result<(), String> {
        let ArchivedCut { at, advanced } = cut;
        if at > requested {
            self.next_at.get_or_insert(at);
            return Ok(());
        }
        self.at = at;
        for SetRevision { set, revision } in advanced {
            if !self.cut.contains(SetRevision { set, revision: Revision::default() }) {
                return Err(format!("the log has a cut of key set {set}, which does not exist"));
            }
            self.cut[set] = revision.max(self.cut[set]);
        }
        Ok(())
    }
}
