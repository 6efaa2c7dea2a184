//! What the size limit is doing to an archive, for the log, the metrics and `verify-backup`.

use std::path::Path;
use std::{fs, io};

use serde::{Deserialize, Serialize};
use tandem_os::persist::{self, FileReadPermission, SyncPolicy};

use crate::format_time;

/// No recovery point depends on this file.
const NAME: &str = "limit.json";

/// The latest measurement of a running archiver. Times are Unix times in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct ArchiveStatus {
    pub bytes: u64,
    pub oldest_ms: Option<u64>,
    pub latest_ms: Option<u64>,
    pub limit: LimitStatus,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct LimitStatus {
    pub bytes: u64,
    pub is_set_by_disk: bool,
    /// The end of the deleted history, while `--keep` would have retained that history.
    pub shortened_to_ms: Option<u64>,
    /// The segments that cannot be deleted, and the next base backup, exceed the limit.
    pub is_exceeded: bool,
    /// A write has failed for lack of space, and has not been repeated with success.
    pub is_disk_full: bool,
    /// The last segment of the previous cluster, and the first recovery point after it. The limit
    /// may delete the segment that has that point.
    pub cluster_change: Option<(u32, u64)>,
}

impl LimitStatus {
    /// The status that the last archiver has stored. Archives of earlier versions have none.
    pub(crate) fn load(archive: &Path) -> Option<LimitStatus> {
        serde_json::from_slice(&fs::read(archive.join(NAME)).ok()?).ok()
    }

    pub(super) fn store(&self, archive: &Path) -> io::Result<()> {
        let text = serde_json::to_string_pretty(self)?;
        persist::replace(&archive.join(NAME), &text, FileReadPermission::Owner, SyncPolicy::Durable)
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        let mebibytes = self.bytes as f64 / f64::from(1 << 20);
        let (limit, remedy) = match self.is_set_by_disk {
            true => ("the space on its disk", "free some space or enlarge the disk"),
            false => ("--max-size", "raise --max-size"),
        };
        let limit = format!("{limit} ({mebibytes:.1} MiB)");
        let shortened = self.shortened_to_ms.map(|at| {
            format!(
                "the archive is limited by {limit}, so the history before {} was deleted earlier \
                 than --keep asks; {remedy}, or shorten --keep",
                format_time(at)
            )
        });
        let exceeded = self.is_exceeded.then(|| {
            format!(
                "the archive cannot stay within {limit} at present: it needs room for the next \
                 base backup, and for the newest intact segment of this and any previous cluster; \
                 if this persists after the next base backup, {remedy}"
            )
        });
        let full = self.is_disk_full.then(|| {
            "the archive's disk is full, so its log or its next base backup is delayed; free some \
             space, or set --max-size below the disk quota"
                .to_owned()
        });
        [shortened, exceeded, full].into_iter().flatten().collect()
    }
}
