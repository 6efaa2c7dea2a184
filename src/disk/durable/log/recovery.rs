//! Crash recovery of the log: replays its files, and makes them durable.
//!
//! A file is known to be synced only if the next file's header has the `PREDECESSORS_SYNCED` flag.
//! That excludes the newest file, and files followed by one from a version without the flag. Such
//! files may exist only in the page cache (see `persist`), so they are rewritten in place and
//! synced before anything depends on them. Nothing is written until the entire log has been read.

use std::collections::VecDeque;

use tandem_os::persist::written;
use xxhash_rust::xxh3::xxh3_64;

use super::frames::{
    HEADER_BYTES, LogFrame, PreviousLogFileInfo, frame, header, read_header, unmask,
};
use crate::durable::files::LogDirectory;
use crate::durable::log::{LogError, ReplayError, io_error, name_of};

/// A log file that has been replayed.
#[derive(Debug)]
pub struct LogSegment {
    pub number: u64,
    /// The end offset of the last frame.
    pub end: u64,
    /// The file's length.
    pub bytes: u64,
    predecessor: PreviousLogFileInfo,
    /// Checksum of the bytes before `end`.
    checksum: u64,
}

/// The replayed log files, oldest first.
#[derive(Debug, Default)]
pub struct RecoveredLog {
    pub segments: Vec<LogSegment>,
    /// Empty files after a file that lost its tail. They are removed.
    discarded: Vec<u64>,
}

struct LoadedLogFile {
    name: String,
    number: u64,
    bytes: Vec<u8>,
    predecessor: PreviousLogFileInfo,
}

fn read(directory: &dyn LogDirectory, number: u64) -> Result<LoadedLogFile, LogError> {
    let name = name_of(number);
    let bytes = directory.read(&name).map_err(|error| io_error(&name, error))?;
    let predecessor = read_header(&name, number, &bytes)?;
    Ok(LoadedLogFile { name, number, bytes, predecessor })
}

impl RecoveredLog {
    /// Reads the files `numbers`, and passes their payloads to `replay_payload`, oldest first.
    pub fn read(
        directory: &dyn LogDirectory,
        numbers: &[u64],
        mut replay_payload: impl FnMut(&[u8]) -> Result<(), ReplayError>,
    ) -> Result<RecoveredLog, LogError> {
        let mut opened = RecoveredLog::default();
        let mut later: VecDeque<u64> = numbers.iter().copied().collect();
        let mut next = later.pop_front().map(|it| read(directory, it)).transpose()?;
        while let Some(file) = next {
            next = later.pop_front().map(|it| read(directory, it)).transpose()?;
            let until = next.as_ref().map(|it| it.predecessor);
            let lost = |at| match &next {
                Some(next) => is_discardable(directory, next, &later).map(|it| it.then_some(at)),
                None => Ok(Some(at)),
            };
            let end = replay(&file, until, lost, &mut replay_payload)?;
            opened.segments.push(LogSegment {
                number: file.number,
                end: end as u64,
                bytes: file.bytes.len() as u64,
                predecessor: file.predecessor,
                checksum: xxh3_64(&file.bytes[..end]),
            });
            if until.is_some_and(|until| until.end != end as u64) {
                opened.discarded.extend(next.iter().map(|it| it.number).chain(later));
                break;
            }
        }
        Ok(opened)
    }

    /// Makes all files durable and removes torn frames.
    pub fn make_durable(&mut self, directory: &dyn LogDirectory) -> Result<(), LogError> {
        // Newest first, so that a crash never leaves a gap in the file numbers.
        for name in std::mem::take(&mut self.discarded).into_iter().rev().map(name_of) {
            let removed = directory.remove(&name).and_then(|()| directory.sync());
            removed.map_err(|error| io_error(&name, error))?;
        }
        let mut synced_before = true;
        for (index, segment) in self.segments.iter().enumerate() {
            let next = self.segments.get(index + 1);
            let synced = next.is_some_and(|next| next.predecessor.synced);
            if !synced || !synced_before {
                let name = name_of(segment.number);
                let predecessor = PreviousLogFileInfo {
                    synced: segment.predecessor.synced || index > 0,
                    ..segment.predecessor
                };
                let rewritten = segment.rewrite(directory, predecessor, next.is_none());
                rewritten.map_err(|error| io_error(&name, error))?;
            }
            synced_before = synced;
        }
        directory.sync().map_err(|error| io_error("(log directory)", error))
    }
}

impl LogSegment {
    /// Rewrites the file in place, with `predecessor` in its header, and syncs it.
    fn rewrite(
        &self,
        directory: &dyn LogDirectory,
        predecessor: PreviousLogFileInfo,
        is_newest: bool,
    ) -> std::io::Result<()> {
        let name = name_of(self.number);
        let mut bytes = directory.read(&name)?;
        let end = usize::try_from(self.end).unwrap_or(usize::MAX);
        // Pages that have left the cache are now read from the disk, and may differ.
        if bytes.get(..end).is_none_or(|it| xxh3_64(it) != self.checksum) {
            return Err(std::io::Error::other("the file changed while it was being read"));
        }
        bytes[..HEADER_BYTES].copy_from_slice(&header(self.number, predecessor));
        let until = if is_newest { written(&bytes).max(end) } else { end };
        bytes[end..until].fill(0);
        let mut file = directory.open(&name)?;
        file.write_at(0, &bytes[..until])?;
        file.sync()
    }
}

/// Whether the tail of the file before `next` may be discarded: neither `next` nor any later file
/// has a frame, and none of their headers claims that earlier files were synced.
fn is_discardable(
    directory: &dyn LogDirectory,
    next: &LoadedLogFile,
    later: &VecDeque<u64>,
) -> Result<bool, LogError> {
    let is_empty = |it: &LoadedLogFile| {
        let first = frame(it.number, &it.bytes, HEADER_BYTES);
        !it.predecessor.synced && !matches!(first, LogFrame::Intact(_) | LogFrame::Corrupt)
    };
    if !is_empty(next) {
        return Ok(false);
    }
    for &number in later {
        if !is_empty(&read(directory, number)?) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Passes a file's payloads to `replay_payload`, and returns their end offset. `until` is the end
/// according to the next file's header. It is `None` for the newest file, which may end in a torn
/// write. For a truncated file, `lost` returns the new end, or `None` if the truncation is
/// corruption.
fn replay(
    file: &LoadedLogFile,
    until: Option<PreviousLogFileInfo>,
    lost: impl FnOnce(usize) -> Result<Option<usize>, LogError>,
    replay_payload: &mut impl FnMut(&[u8]) -> Result<(), ReplayError>,
) -> Result<usize, LogError> {
    let LoadedLogFile { name, number, bytes, .. } = file;
    let limit = until.map_or(bytes.len() as u64, |it| it.end);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let Some(bytes) = bytes.get(..limit) else {
        let detail = format!("the file is truncated: {limit} bytes were written");
        return Err(LogError::corrupt(name, detail));
    };
    let mut at = HEADER_BYTES;
    loop {
        match frame(*number, bytes, at) {
            LogFrame::Intact(payload) => {
                replay_payload(&unmask(payload)).map_err(|refused| refused.at(name, at))?;
                at += usize::try_from(super::frames::frame_bytes(payload.len())).unwrap_or(0);
            }
            LogFrame::End if until.is_none() || at == limit => return Ok(at),
            torn => {
                let end = if matches!(torn, LogFrame::Corrupt) { None } else { lost(at)? };
                let detail = || format!("incomplete record at byte {at}");
                return end.ok_or_else(|| LogError::corrupt(name, detail()));
            }
        }
    }
}
