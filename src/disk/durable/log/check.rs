//! Verifies a log while it is being written, for the scrub.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use tandem_os::persist::{self, is_unreadable};

use super::frames::{HEADER_BYTES, LogFrame, frame, frame_bytes, read_header};
use super::markers::{SYNCED_NAME, SyncedPosition};
use super::parity::{RECORD_BYTES, StripeParity, parity_name};
use super::{name_of, numbers, numbers_of};
use crate::durable::files::{FsLogDirectory, LogDirectory};

/// The size of a read between two calls of `pace`.
const STEP_BYTES: usize = 256 << 10;

/// The result of `verify`.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct LogCheck {
    /// The number of bytes read.
    pub bytes: u64,
    /// The names of the damaged files. A checkpoint retires them.
    pub damaged: Vec<String>,
}

/// Reads the synced part of the log files in `directory`, and their parity, from the disk. `pace`
/// gets the size of each read. Files that a checkpoint removes meanwhile are skipped.
///
/// # Errors
/// An I/O error that is not a sign of damage.
pub fn verify(directory: &Path, pace: &mut dyn FnMut(u64)) -> io::Result<LogCheck> {
    let files = FsLogDirectory::existing(directory);
    // A read can overlap the writer's update of the marker.
    let synced = (0..3).find_map(|_| SyncedPosition::read(&files));
    let names = files.names()?;
    let numbers = numbers(&names);
    let mut reader = PacedReader { directory, files, pace, check: LogCheck::default() };
    // Newest first, because each header has the end of the previous file.
    let mut next: Option<(u64, u64)> = None;
    for &number in numbers.iter().rev() {
        let recorded = synced.map(|it| (it.number, it.end));
        let end = next.into_iter().chain(recorded).find(|it| it.0 == number).map_or(0, |it| it.1);
        let end = usize::try_from(end).unwrap_or(usize::MAX).max(HEADER_BYTES);
        next = reader.check_log(number, end)?.map(|end| (number.saturating_sub(1), end));
        reader.check_parity(number)?;
    }
    // A checkpoint removes the parity of a file first.
    let exists = |name: String| reader.files.length(&name).is_ok();
    let is_lost =
        |&it: &u64| !numbers.contains(&it) && !exists(name_of(it)) && exists(parity_name(it));
    let mut missing: BTreeSet<u64> = numbers_of(&names, ".parity").filter(is_lost).collect();
    missing.extend(synced.map(|it| it.number).filter(|it| numbers.last() < Some(it)));
    reader.check.damaged.extend(missing.into_iter().map(name_of));
    // The writer overwrites the whole marker after each sync.
    if synced.is_none() && reader.files.length(SYNCED_NAME).is_ok() {
        reader.check.damaged.push(SYNCED_NAME.to_owned());
    }
    Ok(reader.check)
}

struct PacedReader<'a> {
    directory: &'a Path,
    files: FsLogDirectory,
    pace: &'a mut dyn FnMut(u64),
    check: LogCheck,
}

impl PacedReader<'_> {
    /// Checks the frames before `end`. Returns the end of the previous file, if the header is
    /// intact.
    fn check_log(&mut self, number: u64, end: usize) -> io::Result<Option<u64>> {
        let name = name_of(number);
        let Some(bytes) = self.read(&name, end)? else { return Ok(None) };
        let header = read_header(&name, number, &bytes).ok();
        let mut at = HEADER_BYTES;
        while at < bytes.len()
            && let LogFrame::Intact(payload) = frame(number, &bytes, at)
        {
            at += usize::try_from(frame_bytes(payload.len())).unwrap_or(usize::MAX);
        }
        if header.is_none() || at != end {
            self.check.damaged.push(name);
        }
        Ok(header.map(|it| it.end))
    }

    fn check_parity(&mut self, number: u64) -> io::Result<()> {
        let name = parity_name(number);
        let Some(bytes) = self.read(&name, usize::MAX)? else { return Ok(()) };
        for (index, record) in bytes.chunks(RECORD_BYTES).enumerate() {
            let is_intact = |record: &[u8]| StripeParity::decode(number, index, record).is_some();
            // The first read may have overlapped a write of this record.
            let is_intact_now =
                || match self.files.read_at(&name, index * RECORD_BYTES, RECORD_BYTES) {
                    Ok(record) => is_intact(&record),
                    Err(error) => error.kind() == io::ErrorKind::NotFound,
                };
            if !is_intact(record) && !is_intact_now() {
                self.check.damaged.push(name);
                break;
            }
        }
        Ok(())
    }

    /// Reads a file up to `end`. Returns `None` if it is gone, or is recorded as unreadable.
    fn read(&mut self, name: &str, end: usize) -> io::Result<Option<Vec<u8>>> {
        persist::evict(&self.directory.join(name));
        let mut bytes = Vec::new();
        while bytes.len() < end {
            let step =
                match self.files.read_at(name, bytes.len(), STEP_BYTES.min(end - bytes.len())) {
                    Ok(step) if step.is_empty() => break,
                    Ok(step) => step,
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                    Err(error) if is_unreadable(&error) => {
                        self.check.damaged.push(name.to_owned());
                        return Ok(None);
                    }
                    Err(error) => return Err(error),
                };
            self.check.bytes += step.len() as u64;
            (self.pace)(step.len() as u64);
            bytes.extend(step);
        }
        Ok(Some(bytes))
    }
}
