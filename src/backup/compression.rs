//! Compresses the records of an archive's log, and the blocks of its base backups.
//!
//! ```text
//!   stored payload:  an enum in postcard  |  COMPRESSED_TAG, and that enum in a Zstandard frame
//! ```
//!
//! Each payload is compressed on its own, so a reader can start at any record, and damage affects
//! only one. The checksum covers the stored bytes, and is verified before they are decompressed.

use std::io;

/// No enum that is stored has a variant with this index.
const COMPRESSED_TAG: u8 = 127;

/// On the log of a job queue, in records of 100 jobs, level 3 leaves 16% of the bytes. Level 1
/// leaves 17%, level 6 leaves 14%, and LZ4 leaves 24%.
const LEVEL: i32 = 3;

/// A larger payload, which has a single large value, is stored as it is. This bounds the memory
/// that a small file can make a reader allocate.
const UNCOMPRESSED_BYTES_MAX: usize = 4 << 20;

/// Returns `payload` itself unless compression makes it shorter.
pub fn compress(payload: Vec<u8>) -> io::Result<Vec<u8>> {
    assert_ne!(payload.first(), Some(&COMPRESSED_TAG));
    if payload.len() > UNCOMPRESSED_BYTES_MAX {
        return Ok(payload);
    }
    let frame = zstd::bulk::compress(&payload, LEVEL)?;
    let is_shorter = 1 + frame.len() < payload.len();
    Ok(if is_shorter { [&[COMPRESSED_TAG], &frame[..]].concat() } else { payload })
}

/// The inverse of `compress`.
pub fn decompress(stored: Vec<u8>) -> io::Result<Vec<u8>> {
    match stored.split_first() {
        Some((&COMPRESSED_TAG, frame)) => zstd::bulk::decompress(frame, UNCOMPRESSED_BYTES_MAX),
        _ => Ok(stored),
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a payload reads back unchanged, never grows, and cannot exceed the memory bound.
    //! Method: payloads around the bound, and frames that no writer produces.

    use super::*;

    #[test]
    fn a_payload_is_compressed_only_within_the_bound_and_if_it_shrinks() {
        let bound = UNCOMPRESSED_BYTES_MAX;
        for (length, shrinks) in [(0, false), (5, false), (bound, true), (bound + 1, false)] {
            let stored = compress(vec![0; length]).expect("there is memory");
            assert!(stored.len() <= length && (stored.len() < length) == shrinks, "{length}");
            assert!(decompress(stored).expect("intact") == vec![0; length]);
        }
    }

    #[test]
    fn oversized_and_truncated_frames_are_rejected() {
        let zeros = vec![0; UNCOMPRESSED_BYTES_MAX + 1];
        let sized = zstd::bulk::compress(&zeros, LEVEL).expect("there is memory");
        // The header of a streamed frame does not have its size.
        let streamed = zstd::stream::encode_all(&zeros[..], LEVEL).expect("there is memory");
        let valid = zstd::bulk::compress(&zeros[1..], LEVEL).expect("there is memory");
        for frames in [sized, streamed, valid.repeat(2), valid[..valid.len() - 1].to_vec()] {
            assert!(decompress([&[COMPRESSED_TAG], &frames[..]].concat()).is_err());
        }
    }
}
