//! The format of a log file: a header, and a frame for each batch.
//!
//! ```text
//!   header   magic, format, marks, number, where the file before it ended, checksum
//!   frame    mark, length and its own check, checksum, payload, end mark
//! ```
//!
//! A torn write looks different from later damage. A torn frame lacks whole sectors or its end,
//! which are still zeros. A frame that lacks nothing and has a wrong checksum was once on the disk
//! in full, and is damaged.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::durable::log::LogError;

const MAGIC: [u8; 8] = *b"TANDEMLG";
/// Version of files and frames; other versions are refused.
pub const FORMAT: u32 = 1;
/// A mark in a header: the process that wrote it had synced the content of all files before it.
/// Without the mark, that content may be in the page cache only.
const PREDECESSORS_SYNCED: u32 = 1;

/// Magic, format, marks, number, end of the file before, checksum.
pub const HEADER_BYTES: usize = 40;
/// Mark, length (4), check of the length (3), checksum (8).
const FRAME_HEAD_BYTES: usize = 16;
/// First and last byte of a frame, so that neither end of it is zero.
const HEAD_MARK: u8 = 0xA6;
const END_MARK: u8 = 0xA7;
/// XORed with every byte of a payload, so that its zeros do not look like sectors never written.
const MASK: u8 = 0x5C;
/// The unit that a disk writes in full or not at all.
const SECTOR_BYTES: usize = 512;

/// What a file's header says about the files before it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Predecessor {
    /// The end of the last one's frames.
    pub end: u64,
    /// They are synced.
    pub synced: bool,
}

/// The header of file `number`.
pub fn header(number: u64, predecessor: Predecessor) -> [u8; HEADER_BYTES] {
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

/// Checks a file's header.
pub fn read_header(name: &str, number: u64, bytes: &[u8]) -> Result<Predecessor, LogError> {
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
    Ok(Predecessor { end: read_u64(header, 24), synced: flags & PREDECESSORS_SYNCED != 0 })
}

/// Size of a frame whose payload has this length.
pub fn frame_bytes(payload: usize) -> u64 {
    (FRAME_HEAD_BYTES + payload + 1) as u64
}

/// The frame of `payload` at `offset` of file `number`.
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

/// Decodes the payload of a complete frame.
pub fn unmask(payload: &[u8]) -> Vec<u8> {
    payload.iter().map(|byte| byte ^ MASK).collect()
}

/// The checksum covers the place, so that a frame from another place is not accepted here.
fn checksum(number: u64, offset: u64, payload: &[u8]) -> u64 {
    xxh3_64_with_seed(payload, number.rotate_left(32) ^ offset)
}

/// The eight bytes at `at` as a number.
fn read_u64(bytes: &[u8], at: usize) -> u64 {
    let mut read_u64 = [0; 8];
    read_u64.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(read_u64)
}

/// The head of the frame at `offset`.
fn head(number: u64, offset: u64, length: u32, payload: &[u8]) -> [u8; FRAME_HEAD_BYTES] {
    let mut head = [0; FRAME_HEAD_BYTES];
    head[0] = HEAD_MARK;
    head[1..5].copy_from_slice(&length.to_le_bytes());
    let check = checksum(number, offset, &head[..5]);
    head[5..8].copy_from_slice(&check.to_le_bytes()[..3]);
    head[8..].copy_from_slice(&checksum(number, offset, payload).to_le_bytes());
    head
}

/// What is found where a frame may begin.
pub enum Frame<'a> {
    /// Its payload, as it is stored.
    Intact(&'a [u8]),
    /// Nothing was ever written here.
    End,
    /// A part of the frame never reached the disk.
    Torn,
    /// The whole frame reached the disk, but it is not what was written.
    Corrupt,
}

pub fn frame(number: u64, bytes: &[u8], at: usize) -> Frame<'_> {
    let rest = &bytes[at..];
    if rest.first().is_none_or(|&first| first == 0) {
        return if rest.iter().all(|&byte| byte == 0) { Frame::End } else { Frame::Torn };
    }
    let torn_or_corrupt = |part: &[u8]| {
        let torn = part.last() == Some(&0) || has_hole(part, at);
        if torn { Frame::Torn } else { Frame::Corrupt }
    };
    let Some(head) = rest.get(..FRAME_HEAD_BYTES) else { return Frame::Corrupt };
    let check = checksum(number, at as u64, &head[..5]);
    if head[0] != HEAD_MARK || head[5..8] != check.to_le_bytes()[..3] {
        return torn_or_corrupt(head);
    }
    let length = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
    let total = FRAME_HEAD_BYTES.saturating_add(length).saturating_add(1);
    let Some(frame) = rest.get(..total) else { return Frame::Corrupt };
    let payload = &frame[FRAME_HEAD_BYTES..total - 1];
    if checksum(number, at as u64, payload) == read_u64(head, 8) && frame[total - 1] == END_MARK {
        Frame::Intact(payload)
    } else {
        torn_or_corrupt(frame)
    }
}

/// Whether a sector has only zeros. `bytes` are at offset `at`, so the first and the last sector
/// may be cut.
fn has_hole(bytes: &[u8], at: usize) -> bool {
    let first = (SECTOR_BYTES - at % SECTOR_BYTES).min(bytes.len());
    let (head, rest) = bytes.split_at(first);
    let mut parts = std::iter::once(head).chain(rest.chunks(SECTOR_BYTES));
    parts.any(|part| part.iter().all(|&byte| byte == 0))
}
