//! The byte stream under all parsers. It counts lines and limits the length of a record.
//!
//! The parsers never see a buffer boundary. Errors are phrases that follow "line N".

use std::io::{self, BufRead, BufReader, Read};

use super::decoding::BUFFER_BYTES;

pub const TOO_LONG: &str = "exceeds the maximum size of a key and a value";

/// The byte order mark in UTF-8.
const MARK: &[u8] = "\u{feff}".as_bytes();

/// The start of a row of a table.
pub struct RowStart {
    pub line: u64,
    /// Whether a byte order mark preceded the row: another file begins here.
    pub is_marked: bool,
    /// The first bytes of the row, if they were consumed because a mark begins with them too.
    pub taken: Vec<u8>,
}

/// Which bytes end a line.
#[derive(Clone, Copy, Eq, PartialEq)]
pub enum LineEnds {
    /// LF, CR LF or CR.
    Any,
    Feed,
}

pub struct ImportTextScanner<'a> {
    from: BufReader<Box<dyn Read + 'a>>,
    ends: LineEnds,
    line: u64,
    is_after_return: bool,
    length_max: usize,
    /// The bytes that the current record may still have.
    budget: usize,
}

impl<'a> ImportTextScanner<'a> {
    pub fn new(
        from: Box<dyn Read + 'a>,
        ends: LineEnds,
        length_max: usize,
    ) -> ImportTextScanner<'a> {
        let from = BufReader::with_capacity(BUFFER_BYTES, from);
        ImportTextScanner {
            from,
            ends,
            line: 1,
            is_after_return: false,
            length_max,
            budget: length_max,
        }
    }

    /// The line of the next byte, from 1.
    pub fn line(&self) -> u64 {
        self.line
    }

    /// Resets the length limit, and returns the line on which the record starts.
    pub fn start_record(&mut self) -> u64 {
        self.budget = self.length_max;
        self.line
    }

    /// The next byte, or none at the end of the input.
    pub fn peek(&mut self) -> Result<Option<u8>, String> {
        loop {
            match self.from.fill_buf() {
                Ok(buffer) => return Ok(buffer.first().copied()),
                Err(error) => match error.kind() {
                    io::ErrorKind::Interrupted => {}
                    io::ErrorKind::InvalidData => return Err(error.to_string()),
                    _ => return Err(format!("cannot be read: {error}")),
                },
            }
        }
    }

    /// Consumes the next byte.
    pub fn take(&mut self) -> Result<Option<u8>, String> {
        let Some(byte) = self.peek()? else { return Ok(None) };
        self.budget = self.budget.checked_sub(1).ok_or(TOO_LONG)?;
        self.advance(byte);
        Ok(Some(byte))
    }

    /// Consumes the bytes that `is_skipped` accepts, without a limit, and peeks at the next byte.
    pub fn skip(&mut self, is_skipped: impl Fn(u8) -> bool) -> Result<Option<u8>, String> {
        loop {
            match self.peek()? {
                Some(byte) if is_skipped(byte) => self.advance(byte),
                next => return Ok(next),
            }
        }
    }

    /// Consumes line ends, and returns whether another line follows.
    pub fn skip_empty_lines(&mut self) -> Result<bool, String> {
        let ends = self.ends;
        Ok(self.skip(|byte| ends.contains(byte))?.is_some())
    }

    /// Consumes line ends and byte order marks, which concatenated files have between their rows.
    /// Starts a record unless the input has ended. An error includes its line number.
    pub fn start_row(&mut self) -> Result<Option<RowStart>, String> {
        let mut is_marked = false;
        while self.skip_empty_lines().map_err(|message| at(self.line, &message))? {
            let (line, mut taken) = (self.start_record(), Vec::new());
            for &byte in MARK {
                if self.peek().map_err(|message| at(line, &message))? != Some(byte) {
                    return Ok(Some(RowStart { line, is_marked, taken }));
                }
                taken.extend(self.take().map_err(|message| at(line, &message))?);
            }
            is_marked = true;
        }
        Ok(None)
    }

    /// Appends to `out` up to the next line end or byte that `is_stop` accepts, and peeks at it.
    pub fn copy_until(
        &mut self,
        out: &mut Vec<u8>,
        is_stop: impl Fn(u8) -> bool,
    ) -> Result<Option<u8>, String> {
        while self.peek()?.is_some() {
            let buffer = self.from.buffer();
            let end = buffer.iter().position(|&byte| self.ends.contains(byte) || is_stop(byte));
            let (length, stop) = (end.unwrap_or(buffer.len()), end.map(|end| buffer[end]));
            self.budget = self.budget.checked_sub(length).ok_or(TOO_LONG)?;
            out.extend_from_slice(&buffer[..length]);
            self.from.consume(length);
            self.is_after_return &= length == 0;
            if stop.is_some() {
                return Ok(stop);
            }
        }
        Ok(None)
    }

    /// The next line that is not empty, with its number. An error includes its line number.
    pub fn next_line(&mut self) -> Result<Option<(u64, Vec<u8>)>, String> {
        if !self.skip_empty_lines().map_err(|message| at(self.line, &message))? {
            return Ok(None);
        }
        let (number, mut line) = (self.start_record(), Vec::new());
        self.copy_until(&mut line, |_| false).map_err(|message| at(number, &message))?;
        Ok(Some((number, line)))
    }

    fn advance(&mut self, byte: u8) {
        self.from.consume(1);
        let is_second_half = byte == b'\n' && self.is_after_return;
        let is_end = self.ends.contains(byte);
        self.line += u64::from(is_end && !is_second_half);
        self.is_after_return = is_end && byte == b'\r';
    }
}

impl LineEnds {
    fn contains(self, byte: u8) -> bool {
        byte == b'\n' || (byte == b'\r' && self == LineEnds::Any)
    }
}

/// Completes a phrase with its line number.
pub fn at(line: u64, message: &str) -> String {
    format!("line {line} {message}")
}
