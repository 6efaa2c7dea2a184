//! A FIFO queue in temporary files, for the stream that was received and is not applied yet.
//!
//! A source disconnects a replica that reads slowly, so the stream is received at its own pace.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use tandem_rdb::spool::temporary_file_error;

/// A file is deleted once it has been read, so this bounds the unused space.
const FILE_BYTES: u64 = if cfg!(test) { 100 } else { 64 << 20 };

/// The length of a frame, and its time.
const HEADER_BYTES: usize = 16;

#[derive(Default)]
pub struct StreamSpool {
    /// Each file with its length.
    files: VecDeque<(File, u64)>,
    /// The offset of the next frame in the first file.
    read_at: u64,
}

/// The bytes of one read from the source.
#[derive(Debug, Eq, PartialEq)]
pub struct SpooledFrame {
    pub bytes: Vec<u8>,
    pub received_ms: i64,
}

impl StreamSpool {
    pub fn push(&mut self, bytes: &[u8], received_ms: i64) -> io::Result<()> {
        let failed = |error| temporary_file_error(&error);
        if self.files.back().is_none_or(|(_, length)| *length >= FILE_BYTES) {
            self.files.push_back((tempfile::tempfile().map_err(failed)?, 0));
        }
        let (file, length) = self.files.back_mut().expect("there is a file");
        let frame =
            [&(bytes.len() as u64).to_le_bytes(), &received_ms.to_le_bytes(), bytes].concat();
        file.write_all_at(&frame, *length).map_err(failed)?;
        *length += frame.len() as u64;
        Ok(())
    }

    /// When the next frame has arrived. `pop` reports a failure to read it.
    pub fn oldest_received_ms(&self) -> Option<i64> {
        Some(self.next_header().ok()??.1)
    }

    /// The length and the time of the next frame.
    fn next_header(&self) -> io::Result<Option<(usize, i64)>> {
        let Some((file, _)) = self.files.front().filter(|(_, length)| self.read_at < *length)
        else {
            return Ok(None);
        };
        let mut header = [[0; 8]; 2];
        file.read_exact_at(header.as_flattened_mut(), self.read_at)?;
        Ok(Some((u64::from_le_bytes(header[0]) as usize, i64::from_le_bytes(header[1]))))
    }

    pub fn pop(&mut self) -> io::Result<Option<SpooledFrame>> {
        let failed = |error| temporary_file_error(&error);
        let Some((size, received_ms)) = self.next_header().map_err(failed)? else {
            return Ok(None);
        };
        let (file, length) = &self.files[0];
        let mut bytes = vec![0; size];
        file.read_exact_at(&mut bytes, self.read_at + HEADER_BYTES as u64).map_err(failed)?;
        self.read_at += (HEADER_BYTES + bytes.len()) as u64;
        if self.read_at == *length && *length >= FILE_BYTES {
            self.files.pop_front();
            self.read_at = 0;
        }
        Ok(Some(SpooledFrame { bytes, received_ms }))
    }
}

#[cfg(test)]
mod tests {
    //! Goal: frames return in order, and the files that were read are deleted.
    //! Method: bursts of growing size, with files of 100 bytes.

    use super::*;

    #[test]
    fn frames_return_in_order() {
        let mut spool = StreamSpool::default();
        for burst in 0..20 {
            let frame =
                |n: u8| SpooledFrame { bytes: vec![n; 9 * usize::from(n)], received_ms: n.into() };
            for frame in (0..burst).map(frame) {
                spool.push(&frame.bytes, frame.received_ms).expect("there is space");
            }
            let popped = std::iter::from_fn(|| spool.pop().expect("it is readable"));
            assert_eq!(Vec::from_iter(popped), Vec::from_iter((0..burst).map(frame)));
            assert!(spool.files.len() <= 1);
        }
    }
}
