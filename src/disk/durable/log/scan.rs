//! Finds the intact frames of one log file, and classifies its end as torn or damaged (rule 75).
//!
//! Parity is used only if the frames' own checksums show damage, so it never changes an intact
//! file. The rebuilt bytes must then pass the same checksums.

use std::ops::Range;

use super::frames::{HEADER_BYTES, LogFrame, PreviousLogFileInfo, frame, frame_bytes, read_header};
use super::pages::{self, PAGE_BYTES};
use super::parity::FileParity;
use super::{LogError, io_error, name_of};
use crate::durable::files::LogDirectory;

/// A log file in memory.
pub struct LoadedLogFile {
    pub name: String,
    pub number: u64,
    pub bytes: Vec<u8>,
    /// `None` if the header is damaged.
    pub predecessor: Option<PreviousLogFileInfo>,
    /// The offsets of the pages that were rebuilt from parity.
    pub healed: Vec<usize>,
    pub has_unreadable_page: bool,
    parity: FileParity,
}

/// Where a file's frames have to end.
#[derive(Clone, Copy)]
pub enum ExpectedEnd {
    /// The next file's header has the end.
    Exactly(usize),
    /// The newest file was synced up to this offset, and may end in a torn write after it.
    AtLeast(usize),
}

/// The intact frames at the start of a file.
pub struct FrameScan {
    /// The masked payloads.
    pub payloads: Vec<Range<usize>>,
    pub end: usize,
    /// The frame at `end` reached the disk completely, but is invalid.
    pub ends_in_corruption: bool,
    /// Frames that were or may have been synced are missing.
    pub is_damaged: bool,
}

impl LoadedLogFile {
    /// # Errors
    /// Another version wrote the file, or an I/O error that is not a sign of damage.
    pub fn read(directory: &dyn LogDirectory, number: u64) -> Result<LoadedLogFile, LogError> {
        let name = name_of(number);
        let read = pages::read(directory, &name).map_err(|error| io_error(&name, error))?;
        let mut file = LoadedLogFile {
            name,
            number,
            bytes: read.bytes,
            predecessor: None,
            healed: Vec::new(),
            has_unreadable_page: read.has_unreadable_page,
            parity: FileParity::read(directory, number),
        };
        if file.header()?.is_none() {
            file.heal();
        }
        file.predecessor = file.header()?;
        Ok(file)
    }

    fn header(&self) -> Result<Option<PreviousLogFileInfo>, LogError> {
        match read_header(&self.name, self.number, &self.bytes) {
            Ok(predecessor) => Ok(Some(predecessor)),
            Err(LogError::Corrupt { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn heal(&mut self) {
        self.healed.extend(self.parity.heal(&mut self.bytes));
    }

    /// The offset up to which the parity proves that the file was synced.
    pub fn covered_by_parity(&self) -> usize {
        self.parity.covered()
    }

    /// Finds the intact frames, after rebuilding bad pages if that is necessary.
    pub fn scan(&mut self, expected: ExpectedEnd) -> FrameScan {
        let scan = self.scan_once(expected);
        if !scan.is_damaged {
            return scan;
        }
        self.heal();
        self.scan_once(expected)
    }

    fn scan_once(&self, expected: ExpectedEnd) -> FrameScan {
        let bytes = match expected {
            ExpectedEnd::Exactly(end) => &self.bytes[..end.min(self.bytes.len())],
            ExpectedEnd::AtLeast(_) => &self.bytes[..],
        };
        let (mut payloads, mut end) = (Vec::new(), HEADER_BYTES.min(bytes.len()));
        let ends_in_corruption = loop {
            match frame(self.number, bytes, end) {
                LogFrame::Intact(payload) => {
                    end += usize::try_from(frame_bytes(payload.len())).unwrap_or(usize::MAX);
                    // A frame ends with a marker of one byte.
                    payloads.push(end - 1 - payload.len()..end - 1);
                }
                LogFrame::End | LogFrame::Torn => break false,
                LogFrame::Corrupt => break true,
            }
        };
        let is_damaged = match expected {
            ExpectedEnd::Exactly(expected) => end != expected,
            // Parity does not restore the part of a bad page that follows the synced bytes.
            ExpectedEnd::AtLeast(synced) if self.healed.contains(&(end - end % PAGE_BYTES)) => {
                end < synced
            }
            ExpectedEnd::AtLeast(synced) => end < synced || ends_in_corruption,
        };
        FrameScan { payloads, end, ends_in_corruption, is_damaged }
    }

    /// Whether nothing depends on earlier files: this one has no frame, and its header does not
    /// claim that they were synced.
    pub fn is_discardable(&self) -> bool {
        self.predecessor.is_some_and(|it| !it.synced)
            && matches!(
                frame(self.number, &self.bytes, HEADER_BYTES),
                LogFrame::End | LogFrame::Torn
            )
    }
}
