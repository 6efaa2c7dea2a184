//! Loads, validates and saves a history.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::Path;

use crate::line::{self, Line, LineError};
use crate::operation::{Completion, Operation};

/// All operations of all clients, sorted by invocation time.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct History {
    pub operations: Vec<Operation>,
}

/// Why a file is not a valid history.
#[derive(Debug)]
pub enum ReadError {
    Io(io::Error),
    /// The invalid line, counted from 1.
    Line {
        line: usize,
        error: LineError,
    },
}

impl fmt::Display for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadError::Io(error) => error.fmt(f),
            ReadError::Line { line, error } => write!(f, "line {line}: {error}"),
        }
    }
}

impl std::error::Error for ReadError {}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> ReadError {
        ReadError::Io(error)
    }
}

impl History {
    /// Reads a history, or the journal that a crashed tester left.
    ///
    /// # Errors
    /// The file cannot be read, or a line is invalid; the error names the first one.
    pub fn load(path: &Path) -> Result<History, ReadError> {
        History::read(BufReader::new(File::open(path)?), |_| ())
    }

    /// Like `load`, and reports the bytes read so far to `progress`.
    ///
    /// # Errors
    /// As for `load`.
    pub fn read(mut from: impl BufRead, progress: impl Fn(u64)) -> Result<History, ReadError> {
        const PROGRESS_INTERVAL_LINES: usize = 4096;
        let mut operations = Vec::new();
        // Invoked operations, by their ID in the journal.
        let mut open: BTreeMap<u64, usize> = BTreeMap::new();
        let (mut text, mut bytes, mut number) = (String::new(), 0, 0);
        loop {
            text.clear();
            let read = from.read_line(&mut text).map_err(|error| not_text(error, number + 1))?;
            if read == 0 {
                break;
            }
            number += 1;
            bytes += read as u64;
            if number.is_multiple_of(PROGRESS_INTERVAL_LINES) {
                progress(bytes);
            }
            if text.trim().is_empty() {
                continue;
            }
            let at = |error| ReadError::Line { line: number, error };
            // A crashed tester may leave a truncated last line. A truncated invocation was never
            // sent; a truncated completion leaves the outcome unknown.
            let line = match line::read(&text) {
                Err(_) if !text.ends_with('\n') && !open.is_empty() => break,
                line => line.map_err(at)?,
            };
            match line {
                Line::Complete(operation) => {
                    operations.push(Operation { line: number, ..operation })
                }
                Line::Begin { id, operation } => {
                    if open.insert(id, operations.len()).is_some() {
                        return Err(at(LineError(format!("a second operation with id {id}"))));
                    }
                    operations.push(Operation { line: number, ..operation });
                }
                Line::End { id, outcome } => {
                    let invocation = open.get(&id).and_then(|&index| operations.get_mut(index));
                    let Some(invocation) =
                        invocation.filter(|it| it.completion == Completion::Unknown)
                    else {
                        let message = format!("the end of operation {id}, which is not in flight");
                        return Err(at(LineError(message)));
                    };
                    *invocation = line::end(invocation.clone(), outcome).map_err(at)?;
                }
            }
        }
        progress(bytes);
        operations.sort_by_key(|it| (it.invoke_ns, it.line));
        let history = History { operations };
        history.check_sequential_clients()?;
        Ok(history)
    }

    /// Writes one JSON object for each operation.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        for operation in &self.operations {
            writeln!(file, "{}", line::write_complete(operation))?;
        }
        file.flush()
    }

    /// The operations of each key, in invocation order.
    #[must_use]
    pub fn by_key(&self) -> BTreeMap<&str, Vec<&Operation>> {
        let mut keys: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
        for operation in &self.operations {
            keys.entry(&operation.key).or_default().push(operation);
        }
        keys
    }

    /// Checks that a client has at most one operation in flight, and none after an unknown outcome.
    fn check_sequential_clients(&self) -> Result<(), ReadError> {
        let mut last: BTreeMap<u64, &Operation> = BTreeMap::new();
        for operation in &self.operations {
            let process = operation.process;
            let Some(earlier) = last.insert(process, operation) else { continue };
            let problem = match earlier.return_ns() {
                Some(ended) if ended <= operation.invoke_ns => continue,
                Some(_) => "had not returned; give every client in flight a process of its own",
                None => "is unknown; use a new process number after an unknown outcome",
            };
            let message = format!(
                "process {process} begins an operation while that of line {} {problem}",
                earlier.line
            );
            return Err(ReadError::Line { line: operation.line, error: LineError(message) });
        }
        Ok(())
    }
}

fn not_text(error: io::Error, line: usize) -> ReadError {
    if error.kind() == io::ErrorKind::InvalidData {
        let message = "is not UTF-8; keys and values of a history are JSON strings";
        return ReadError::Line { line, error: LineError(message.to_owned()) };
    }
    ReadError::Io(error)
}
