//! The format of a log file: a header, followed by one frame per batch.
//!
//! ```text
//!   header   magic, format, flags, file number, end offset of the previous file, checksum
//!   frame    start marker, length, length checksum, payload checksum, payload, end marker
//! ```
//!
//! A torn frame lacks entire sectors or its tail, which still read as zeros. A frame with no such
//! gap and a wrong checksum once reached the disk completely, so it is corrupt. A synced frame that
//! has lost a sector looks torn too: see `scan`.

use tandem_os::persist::written;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::durable::log::LogError;

const MAGIC: [u8; 8] = *b"TANDEMLG";
/// The format version of files and frames. Other versions are rejected.
pub const FORMAT: u32 = 1;
/// Header flag: the writing process had synced all earlier files. Without this flag, their content
/// may exist only in the page cache.
const PREDECESSORS_SYNCED: u32 = 1;

/// Magic, format, flags, file number, end offset of the previous file, checksum.
pub const HEADER_BYTES: usize = 40;
/// Start marker (1), length (4), length checksum (3), payload checksum (8).
const FRAME_HEAD_BYTES: usize = 16;
/// The first and last byte of a frame, so that a frame never starts or ends with zero.
const HEAD_MARK: u8 = 0xA6;
const END_MARK: u8 = 0xA7;
/// XORed with every payload byte, so that zeros in a payload do not look like unwritten sectors.
const MASK: u8 = 0x5C;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// The information in a header about the preceding files.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct PreviousLogFileInfo {
    /// The end offset of the previous file's last frame.
    pub end: u64,
    /// Whether all preceding files are synced.
    pub synced: bool,
}

/// Encodes the header of file `number`.
pub fn header(number: u64, predecessor: PreviousLogFileInfo) -> [u8; HEADER_BYTES] {
    header_with_flags(
        number,
        predecessor.end,
        if predecessor.synced { PREDECESSORS_SYNCED } else { 0 },
    )
}

pub(crate) fn header_with_flags(number: u64, end_before: u64, flags: u32) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&MAGIC);
    header[8..12].copy_from_slice(&FORMAT.to_le_bytes());
    header[12..16].copy_from_slice(&flags.to_le_bytes());
    header[16..24].copy_from_slice(&number.to_le_bytes());
    header[24..32].copy_from_slice(&end_before.to_le_bytes());
    let sum = checksum(number, 0, &header[..32]);
    header[32..].copy_from_slice(&sum.to_le_bytes());
    header
}

/// Validates and decodes a file's header.
pub fn read_header(name: &str, number: u64, bytes: &[u8]) -> Result<PreviousLogFileInfo, LogError> {
    let Some(header) = bytes.get(..HEADER_BYTES) else {
        return Err(LogError::corrupt(name, "the header is truncated"));
    };
    if checksum(number, 0, &header[..32]) != read_u64(header, 32) || header[..8] != MAGIC {
        return Err(LogError::corrupt(name, "header checksum mismatch"));
    }
    let small = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|byte| header[at + byte]));
    let (format, flags) = (small(8), small(12));
    if format != FORMAT {
        return Err(LogError::UnsupportedFormat { file: name.to_owned(), found: format });
    }
    if flags & !PREDECESSORS_SYNCED != 0 {
        return Err(LogError::Unknown {
            file: name.to_owned(),
            detail: format!("unknown header flags {flags:#x}"),
        });
    }
    Ok(PreviousLogFileInfo { end: read_u64(header, 24), synced: flags & PREDECESSORS_SYNCED != 0 })
}

/// The size of a frame with a payload of this length.
pub fn frame_bytes(payload: usize) -> u64 {
    (FRAME_HEAD_BYTES + payload + 1) as u64
}

/// Encodes `payload` as the frame at `offset` of file `number`.
pub fn encode(number: u64, offset: u64, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a batch is bounded by the windows");
    let mut frame = Vec::with_capacity(FRAME_HEAD_BYTES + payload.len() + 1);
    frame.extend_from_slice(&[0; FRAME_HEAD_BYTES]);
    frame.extend(payload.iter().map(|byte| byte ^ MASK));
    let head = head(number, offset, length, &frame[FRAME_HEAD_BYTES..]);
    frame[..FRAME_HEAD_BYTES].copy_from_slice(&head);
    frame.push(END_MARK);
    frame
}

/// Removes the mask from the payload of an intact frame.
pub fn unmask(payload: &[u8]) -> Vec<u8> {
    payload.iter().map(|byte| byte ^ MASK).collect()
}

/// The file number and offset seed the checksum, so that a misplaced frame is rejected.
fn checksum(number: u64, offset: u64, payload: &[u8]) -> u64 {
    xxh3_64_with_seed(payload, number.rotate_left(32) ^ offset)
}

/// Reads a little-endian `u64` at `at`.
fn read_u64(bytes: &[u8], at: usize) -> u64 {
    let mut read_u64 = [0; 8];
    read_u64.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(read_u64)
}

/// Encodes the fixed-size head of the frame at `offset`.
fn head(number: u64, offset: u64, length: u32, payload: &[u8]) -> [u8; FRAME_HEAD_BYTES] {
    let mut head = [0; FRAME_HEAD_BYTES];
    head[0] = HEAD_MARK;
    head[1..5].copy_from_slice(&length.to_le_bytes());
    let check = checksum(number, offset, &head[..5]);
    head[5..8].copy_from_slice(&check.to_le_bytes()[..3]);
    head[8..].copy_from_slice(&checksum(number, offset, payload).to_le_bytes());
    head
}

/// The result of parsing the bytes at a frame boundary.
pub enum LogFrame<'a> {
    /// A valid frame, with its payload still masked.
    Intact(&'a [u8]),
    /// Nothing was written from here on.
    End,
    /// Part of the frame never reached the disk.
    Torn,
    /// The entire frame reached the disk, but fails validation.
    Corrupt,
}

pub fn frame(number: u64, bytes: &[u8], at: usize) -> LogFrame<'_> {
    let rest = &bytes[at..];
    if rest.first().is_none_or(|&first| first == 0) {
        return if written(rest) == 0 { LogFrame::End } else { LogFrame::Torn };
    }
    let torn_or_corrupt = |part: &[u8]| {
        let torn = part.last() == Some(&0) || has_hole(part, at);
        if torn { LogFrame::Torn } else { LogFrame::Corrupt }
    };
    let Some(head) = rest.get(..FRAME_HEAD_BYTES) else { return LogFrame::Corrupt };
    let check = checksum(number, at as u64, &head[..5]);
    if head[0] != HEAD_MARK || head[5..8] != check.to_le_bytes()[..3] {
        return torn_or_corrupt(head);
    }
    let length = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
    let total = FRAME_HEAD_BYTES.saturating_add(length).saturating_add(1);
    let Some(frame) = rest.get(..total) else { return LogFrame::Corrupt };
    let payload = &frame[FRAME_HEAD_BYTES..total - 1];
    if checksum(number, at as u64, payload) == read_u64(head, 8) && frame[total - 1] == END_MARK {
        LogFrame::Intact(payload)
    } else {
        torn_or_corrupt(frame)
    }
}

/// Whether any sector contains only zeros. `bytes` starts at file offset `at`, so the first and
/// last sector may be partial.
fn has_hole(bytes: &[u8], at: usize) -> bool {
    let first = (SECTOR_BYTES - at % SECTOR_BYTES).min(bytes.len());
    let (head, rest) = bytes.split_at(first);
    let mut parts = std::iter::once(head).chain(rest.chunks(SECTOR_BYTES));
    parts.any(|part| part.iter().all(|&byte| byte == 0))
}
