//! Opening a log: reads its files, and makes them durable again.
//!
//! A file is *settled* if the header of the next file has the mark for it: the process that wrote
//! that header had synced the file. The newest file is never settled. Neither is a file that is
//! followed by one of a version that did not write the mark. Such files may be in the page cache
//! only (see `persist`), so their bytes are written over themselves and synced before anything
//! depends on them. Nothing is written before the whole log was read.

use std::collections::VecDeque;

use tandem_os::persist::written;
use xxhash_rust::xxh3::xxh3_64;

use super::files::Folder;
use super::frames::{Before, Frame, HEADER_BYTES, frame, header, plain, read_header};
use super::log::{LogError, Refused, io_error, name_of};

/// A file that was read.
#[derive(Debug)]
pub struct Part {
    pub number: u64,
    /// The end of its frames.
    pub end: u64,
    /// Its length.
    pub bytes: u64,
    before: Before,
    /// Checksum of the bytes before `end`.
    checksum: u64,
}

/// The log from one file on.
#[derive(Debug, Default)]
pub struct Opened {
    pub parts: Vec<Part>,
    /// Empty files that follow a file that lost its end.
    void: Vec<u64>,
}

struct Read {
    name: String,
    number: u64,
    bytes: Vec<u8>,
    before: Before,
}

fn read(folder: &dyn Folder, number: u64) -> Result<Read, LogError> {
    let name = name_of(number);
    let bytes = folder.read(&name).map_err(|error| io_error(&name, error))?;
    let before = read_header(&name, number, &bytes)?;
    Ok(Read { name, number, bytes, before })
}

impl Opened {
    /// Reads the files `numbers`, and passes their payloads to `found`, oldest first.
    pub fn read(
        folder: &dyn Folder,
        numbers: &[u64],
        mut found: impl FnMut(&[u8]) -> Result<(), Refused>,
    ) -> Result<Opened, LogError> {
        let mut opened = Opened::default();
        let mut later: VecDeque<u64> = numbers.iter().copied().collect();
        let mut next = later.pop_front().map(|it| read(folder, it)).transpose()?;
        while let Some(file) = next {
            next = later.pop_front().map(|it| read(folder, it)).transpose()?;
            let until = next.as_ref().map(|it| it.before);
            let lost = |at| match &next {
                Some(next) => is_void(folder, next, &later).map(|it| it.then_some(at)),
                None => Ok(Some(at)),
            };
            let end = replay(&file, until, lost, &mut found)?;
            opened.parts.push(Part {
                number: file.number,
                end: end as u64,
                bytes: file.bytes.len() as u64,
                before: file.before,
                checksum: xxh3_64(&file.bytes[..end]),
            });
            if until.is_some_and(|until| until.end != end as u64) {
                opened.void.extend(next.iter().map(|it| it.number).chain(later));
                break;
            }
        }
        Ok(opened)
    }

    /// Makes all files durable and removes torn frames.
    pub fn settle(&mut self, folder: &dyn Folder) -> Result<(), LogError> {
        // Newest first, so that there is never a gap between two files.
        for name in std::mem::take(&mut self.void).into_iter().rev().map(name_of) {
            let removed = folder.remove(&name).and_then(|()| folder.sync());
            removed.map_err(|error| io_error(&name, error))?;
        }
        let mut settled_before = true;
        for (index, part) in self.parts.iter().enumerate() {
            let next = self.parts.get(index + 1);
            let settled = next.is_some_and(|next| next.before.settled);
            if !settled || !settled_before {
                let name = name_of(part.number);
                let before = Before { settled: part.before.settled || index > 0, ..part.before };
                let renewed = part.renew(folder, before, next.is_none());
                renewed.map_err(|error| io_error(&name, error))?;
            }
            settled_before = settled;
        }
        folder.sync().map_err(|error| io_error("(log directory)", error))
    }
}

impl Part {
    /// Writes the file over itself. `before` is what its header says about the files before it.
    fn renew(&self, folder: &dyn Folder, before: Before, is_newest: bool) -> std::io::Result<()> {
        let name = name_of(self.number);
        let mut bytes = folder.read(&name)?;
        let end = usize::try_from(self.end).unwrap_or(usize::MAX);
        // Pages that are not in the cache are read from the disk, and may differ.
        if bytes.get(..end).is_none_or(|it| xxh3_64(it) != self.checksum) {
            return Err(std::io::Error::other("the file changed while it was being read"));
        }
        bytes[..HEADER_BYTES].copy_from_slice(&header(self.number, before));
        let until = if is_newest { written(&bytes).max(end) } else { end };
        bytes[end..until].fill(0);
        let mut file = folder.open(&name)?;
        file.write_at(0, &bytes[..until])?;
        file.sync()
    }
}

/// Whether nothing depends on the data before `next`: neither `next` nor a later file has a frame,
/// and the processes that created them had not synced that data.
fn is_void(folder: &dyn Folder, next: &Read, later: &VecDeque<u64>) -> Result<bool, LogError> {
    let is_empty = |it: &Read| {
        let first = frame(it.number, &it.bytes, HEADER_BYTES);
        !it.before.settled && !matches!(first, Frame::Whole(_) | Frame::Bad)
    };
    if !is_empty(next) {
        return Ok(false);
    }
    for &number in later {
        if !is_empty(&read(folder, number)?) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Passes a file's payloads to `found`, and returns where they end. `until` is what the next file
/// says about that end. It is none for the newest file, which may end in a torn write. `lost`
/// returns the end of a file that was cut short, if that is allowed.
fn replay(
    file: &Read,
    until: Option<Before>,
    lost: impl FnOnce(usize) -> Result<Option<usize>, LogError>,
    found: &mut impl FnMut(&[u8]) -> Result<(), Refused>,
) -> Result<usize, LogError> {
    let Read { name, number, bytes, .. } = file;
    let limit = until.map_or(bytes.len() as u64, |it| it.end);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let Some(bytes) = bytes.get(..limit) else {
        let detail = format!("the file is truncated: {limit} bytes were written");
        return Err(LogError::damaged(name, detail));
    };
    let mut at = HEADER_BYTES;
    loop {
        match frame(*number, bytes, at) {
            Frame::Whole(payload) => {
                found(&plain(payload)).map_err(|refused| refused.at(name, at))?;
                at += usize::try_from(super::frames::frame_bytes(payload.len())).unwrap_or(0);
            }
            Frame::End if until.is_none() || at == limit => return Ok(at),
            torn => {
                let end = if matches!(torn, Frame::Bad) { None } else { lost(at)? };
                let detail = || format!("incomplete record at byte {at}");
                return end.ok_or_else(|| LogError::damaged(name, detail()));
            }
        }
    }
}
