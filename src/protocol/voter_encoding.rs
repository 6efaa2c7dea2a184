//! The bytes of a metaserver's file in the majority store, and the state that a process recovers
//! from them (rule 66). The simulator damages the same bytes that production writes.
//!
//! The file has a header line, the postcard encoding of a `VoterDisk`, and a checksum of both. Its
//! *mirror* is a second file with the same bytes. The mirror is not synced, so it can prove that
//! the file is outdated, but cannot replace a damaged file.

use xxhash_rust::xxh3::xxh3_128;

use crate::encoding::encode_after;
use crate::majority::VoterDisk;
use crate::mutants::{Mutant, planted};

const HEADER: &[u8] = b"tandem majority 1\n";

/// Why the bytes of a file have no state.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum VoterDecodeError {
    WrongChecksum,
    /// The file is intact, and a later version has written it.
    UnknownFormat,
}

#[must_use]
pub fn encode(disk: &VoterDisk) -> Vec<u8> {
    let mut content = encode_after(HEADER.to_vec(), disk);
    content.extend(xxh3_128(&content).to_le_bytes());
    content
}

/// # Errors
/// The file is damaged, or has another format.
pub fn decode(file: &[u8]) -> Result<VoterDisk, VoterDecodeError> {
    let (content, checksum) = file.split_last_chunk().ok_or(VoterDecodeError::WrongChecksum)?;
    if xxh3_128(content).to_le_bytes() != *checksum && !planted(Mutant::VoterChecksumIgnored) {
        return Err(VoterDecodeError::WrongChecksum);
    }
    match content.strip_prefix(HEADER).map(postcard::take_from_bytes) {
        Some(Ok((disk, []))) => Ok(disk),
        _ => Err(VoterDecodeError::UnknownFormat),
    }
}

/// The state in `mirror`, if that is later than `disk`, the state in the file. After a lost or
/// misdirected write, the file has an earlier state with a valid checksum.
#[must_use]
pub fn later_state_in_mirror(disk: &VoterDisk, mirror: &[u8]) -> Option<VoterDisk> {
    decode(mirror).ok().filter(|mirrored| {
        mirrored != disk
            && mirrored.id == disk.id
            && mirrored.promise >= disk.promise
            && mirrored.stamp() >= disk.stamp()
            && disk.origin().is_none_or(|origin| mirrored.origin() == Some(origin))
            && !planted(Mutant::VoterMirrorIgnored)
    })
}
