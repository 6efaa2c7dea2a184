//! Deletes the segments that `--keep` does not need.
//!
//! The anchor is the newest intact segment whose first recovery point is older than `--keep`. It
//! and all later segments stay. It is read completely before anything is deleted, so retention
//! never leaves an archive with nothing but damaged data.

use std::sync::atomic::{AtomicBool, Ordering};

use tandem_protocol::types::KeySet;

use super::super::file::{BackupBlock, BackupFileReader};
use super::super::manifest::BackupManifest;
use super::super::system::SystemRows;
use super::directory::ArchiveDirectory;
use super::segment::ArchiveSegment;
use super::survey::SegmentScan;
use crate::{BackupError, Frontend};

/// Deletes unfinished segments, and segments without a recovery point after `since_ms`. No base
/// backup may be running.
pub fn apply(
    directory: &ArchiveDirectory,
    since_ms: u64,
    cancel: &AtomicBool,
    frontend: &dyn Frontend,
) -> Result<(), BackupError> {
    let (unfinished, segments): (Vec<_>, Vec<_>) =
        directory.segments()?.into_iter().partition(ArchiveSegment::is_unfinished);
    for segment in unfinished.iter().filter(|it| directory.owns(it)) {
        directory.delete(segment, frontend);
    }

    // After the wall clock stepped backwards, an older segment can have later recovery points.
    let is_expired = |segment: &ArchiveSegment| {
        let last_ms = segment.metadata().and_then(|it| it.synced).map(|it| it.complete_ms);
        directory.owns(segment) && last_ms.or(segment.taken_ms).is_none_or(|it| it <= since_ms)
    };
    let Some(first) = segments.iter().position(is_expired) else { return Ok(()) };
    let is_anchor = |segment: &ArchiveSegment| {
        segment.taken_ms.is_some_and(|it| it <= since_ms) && is_intact(segment, cancel)
    };
    let Some(anchor) = (first + 1..segments.len()).rfind(|&it| is_anchor(&segments[it])) else {
        return Ok(());
    };
    for (index, segment) in segments[..anchor].iter().enumerate() {
        if cancel.load(Ordering::Relaxed) || !is_expired(segment) {
            continue;
        }
        if let Some(cluster) = segment.cluster()
            && segments[index + 1].cluster().is_some_and(|next| next != cluster)
        {
            let path = segment.path.display();
            frontend.warn(&format!(
                "deleting {path}, the last segment of cluster {cluster}: it is older than --keep"
            ));
        }
        directory.delete(segment, frontend);
    }
    Ok(())
}

/// Reads a whole segment. The result is meaningless if it was cancelled.
pub fn is_intact(segment: &ArchiveSegment, cancel: &AtomicBool) -> bool {
    !SegmentScan::of(segment).is_damaged() && read_base(segment, cancel).is_ok()
}

/// Checks every checksum of a base backup in constant memory. Returns early if it is cancelled.
pub fn read_base(segment: &ArchiveSegment, cancel: &AtomicBool) -> Result<(), BackupError> {
    let backup = segment.backup();
    let manifest = BackupManifest::load(&backup)?;
    SystemRows::load(&backup, &manifest)?;
    for file in manifest.sets {
        let mut reader = BackupFileReader::open(file.path(&backup), KeySet(file.set))?;
        while !matches!(reader.next()?.0, BackupBlock::End { .. }) {
            if cancel.load(Ordering::Relaxed) {
                return Ok(());
            }
        }
        reader.end()?;
    }
    Ok(())
}
