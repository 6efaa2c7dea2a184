//! A write-ahead journal of client operations.
//!
//! ```text
//!   begin: stamp, write {"id", "process", "op", "key", "arg", "invoke_ns"}, then send
//!   end:   receive, stamp, write {"id", "result", ..., "return_ns", "outcome"}
//!   close: FILE.journal -> FILE, one object an operation
//! ```
//!
//! Each line is written to the operating system immediately, so it survives a crash of the tester.
//! An operation without a completion has an unknown outcome, so a journal can be read as a history.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tandem_protocol::time::Time;

use crate::history::{History, ReadError};
use crate::line;
use crate::operation::{Outcome, Request};

/// Records a history. Shared by reference among all client threads.
#[derive(Debug)]
pub struct Recorder {
    path: PathBuf,
    journal: PathBuf,
    clock: fn() -> Time,
    id: AtomicU64,
    state: Mutex<Journal>,
}

#[derive(Debug)]
struct Journal {
    file: File,
    /// Clients with an operation in flight.
    busy: BTreeSet<u64>,
    /// Clients with an operation of unknown outcome.
    retired: BTreeSet<u64>,
}

/// A recorded invocation. If it is dropped without `end`, its outcome stays unknown.
#[derive(Debug)]
#[must_use = "an operation that was sent has an end"]
pub struct Invocation {
    id: u64,
    process: u64,
    pub invoke_ns: u64,
}

impl Recorder {
    /// Starts a journal next to `path`; `close` converts it into the history at `path`. All
    /// timestamps must come from one `clock`: in tools, `tandem_os::clock::now`.
    ///
    /// # Errors
    /// The journal cannot be created.
    pub fn create(path: &Path, clock: fn() -> Time) -> io::Result<Recorder> {
        let journal = journal_of(path);
        let state = Journal {
            file: File::create(&journal)?,
            busy: BTreeSet::new(),
            retired: BTreeSet::new(),
        };
        let (path, id) = (path.to_owned(), AtomicU64::new(0));
        Ok(Recorder { path, journal, clock, id, state: Mutex::new(state) })
    }

    /// Records an operation; it may be sent after this returns.
    ///
    /// # Errors
    /// The operation was not recorded, and must not be sent.
    ///
    /// # Panics
    /// If the client has an operation in flight or one with an unknown outcome: the history would
    /// be invalid.
    pub fn begin(&self, process: u64, key: &str, request: &Request) -> io::Result<Invocation> {
        self.begin_with_ttl(process, key, request, None)
    }

    /// Like `begin`, for an operation that stores a value with a TTL.
    ///
    /// # Errors
    /// As for `begin`.
    ///
    /// # Panics
    /// As for `begin`.
    pub fn begin_with_ttl(
        &self,
        process: u64,
        key: &str,
        request: &Request,
        lifetime_ms: Option<u64>,
    ) -> io::Result<Invocation> {
        let id = self.id.fetch_add(1, Ordering::Relaxed);
        let mut state = self.lock();
        assert!(!state.retired.contains(&process), "process {process} was retired");
        assert!(state.busy.insert(process), "process {process} has an operation in flight");
        let invoke_ns = (self.clock)().0;
        state.write(line::write_begin(id, process, key, request, lifetime_ms, invoke_ns))?;
        Ok(Invocation { id, process, invoke_ns })
    }

    /// Records an outcome, and returns its timestamp. Call this as soon as the response arrives.
    ///
    /// # Errors
    /// The outcome was not recorded, and counts as unknown.
    pub fn end(&self, invocation: Invocation, outcome: &Outcome) -> io::Result<Time> {
        let now = (self.clock)();
        let mut state = self.lock();
        state.busy.remove(&invocation.process);
        if *outcome == Outcome::Unknown {
            state.retired.insert(invocation.process);
        }
        state.write(line::write_end(invocation.id, outcome, now.0))?;
        Ok(now)
    }

    /// Writes the history to its path, sorted by invocation time, and removes the journal.
    /// Operations without a completion have an unknown outcome.
    ///
    /// # Errors
    /// The history cannot be written. The journal still exists, and can be read as a history.
    pub fn close(self) -> Result<History, ReadError> {
        let mut history = History::load(&self.journal)?;
        for (index, operation) in history.operations.iter_mut().enumerate() {
            operation.line = index + 1;
        }
        history.save(&self.path)?;
        std::fs::remove_file(&self.journal)?;
        Ok(history)
    }

    fn lock(&self) -> MutexGuard<'_, Journal> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Journal {
    /// Passes one complete line to the operating system.
    fn write(&mut self, mut line: String) -> io::Result<()> {
        line.push('\n');
        self.file.write_all(line.as_bytes())
    }
}

/// The path of the journal for the history at `path`.
#[must_use]
pub fn journal_of(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".journal");
    path.with_file_name(name)
}

#[cfg(test)]
mod tests {
    //! Goal: a crash of the tester at any byte hides no operation that was sent.
    //! Method: record a few operations, cut the journal at every byte, and read the rest.

    use std::sync::atomic::AtomicU64;

    use super::*;
    use crate::operation::{Answer, Completion, Operation, Reply, Text};

    /// Advances by one at each reading.
    fn clock() -> Time {
        static TICKS: AtomicU64 = AtomicU64::new(0);
        Time(TICKS.fetch_add(1, Ordering::Relaxed))
    }

    fn directory(name: &str) -> PathBuf {
        let name = format!("tandem-history-{}-{name}", std::process::id());
        let directory = std::env::temp_dir().join(name);
        std::fs::create_dir_all(&directory).expect("a temporary directory");
        directory
    }

    fn put(value: &str) -> Request {
        Request::Put { value: Text::from(value) }
    }

    fn stored() -> Outcome {
        Outcome::Ok(Answer { reply: Reply::Stored, revision: None, position: None })
    }

    #[test]
    fn a_closed_history_has_one_object_per_operation() {
        let directory = directory("closed");
        let path = directory.join("history.jsonl");
        let recorder = Recorder::create(&path, clock).expect("the directory is writable");
        let first = recorder.begin(1, "k", &put("a")).expect("recorded");
        let second = recorder.begin(2, "k", &put("b")).expect("recorded");
        let _open = recorder.begin(3, "k", &put("c")).expect("recorded");
        recorder.end(second, &Outcome::Unknown).expect("recorded");
        recorder.end(first, &stored()).expect("recorded");
        let closed = recorder.close().expect("a history");
        assert_eq!(closed, History::load(&path).expect("the same history"));
        let endings: Vec<bool> = closed.operations.iter().map(Operation::is_ambiguous).collect();
        assert_eq!(endings, [false, true, true]);
        assert!(!journal_of(&path).exists());
        std::fs::remove_dir_all(directory).expect("the directory is writable");
    }

    #[test]
    fn a_truncated_journal_has_every_operation_that_was_sent() {
        let directory = directory("cut");
        let path = directory.join("history.jsonl");
        let recorder = Recorder::create(&path, clock).expect("the directory is writable");
        for value in ["a", "b", "c"] {
            let invocation = recorder.begin(1, "k", &put(value)).expect("recorded");
            recorder.end(invocation, &stored()).expect("recorded");
        }
        let journal = std::fs::read(journal_of(&path)).expect("the journal exists");
        for cut in 0..=journal.len() {
            let left = &journal[..cut];
            let lines = left.iter().filter(|&&byte| byte == b'\n').count();
            // A last line without its line break counts as complete.
            let complete = lines + usize::from(left.ends_with(b"}"));
            let history = match History::read(left, |_| ()) {
                Ok(history) => history,
                // The first line is incomplete: nothing was sent, and the file is not a history.
                Err(_) if lines == 0 => continue,
                Err(error) => panic!("cut at {cut}: {error}"),
            };
            assert!(history.operations.len() >= lines.div_ceil(2), "cut at {cut}");
            let done = history.operations.iter().filter(|it| it.completion != Completion::Unknown);
            assert!(done.count() <= complete / 2, "cut at {cut}");
        }
        std::fs::remove_dir_all(directory).expect("the directory is writable");
    }

    #[test]
    #[should_panic(expected = "was retired")]
    fn a_client_is_retired_by_an_unknown_outcome() {
        let directory = directory("retired");
        let recorder =
            Recorder::create(&directory.join("h"), clock).expect("the directory is writable");
        let invocation = recorder.begin(1, "k", &Request::Get).expect("recorded");
        recorder.end(invocation, &Outcome::Unknown).expect("recorded");
        std::fs::remove_dir_all(directory).expect("the directory is writable");
        let _ = recorder.begin(1, "k", &Request::Get);
    }
}
