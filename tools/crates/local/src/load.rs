//! A background load of writers and readers, with a ledger that checks every read.
//!
//! A writer cycles through its own keys. A write of unknown outcome may still take effect later, so
//! the writer replaces that key with a new key.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use tandem_client::{Client, Error, Session, block_on};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};

use crate::ledger::{Ledger, Violation};

/// Timeout of one operation.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Keys of one writer, spread over as many key sets.
const KEYS_PER_WRITER: usize = 16;

/// The requests of a load, counted by outcome.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct RequestTally {
    pub reads: u64,
    pub writes: u64,
    /// Failed with no effect.
    pub not_done: u64,
    pub unknown: u64,
    /// Cancelled in flight on purpose, by loads that test cancellation.
    pub dropped: u64,
}

impl RequestTally {
    /// The number of failed requests, with known and unknown outcomes.
    #[must_use]
    pub fn failed(&self) -> u64 {
        self.not_done + self.unknown
    }
}

/// The request with the highest latency.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SlowestRequest {
    pub latency: Span,
    pub key: String,
    /// The request and the time of its response, to find it in logs.
    pub description: String,
}

/// Running writers and readers. They stop on `finish` or on drop.
#[derive(Debug, Default)]
pub struct Load {
    shared: Arc<LoadState>,
    workers: Vec<JoinHandle<()>>,
}

/// State that all writers and readers share.
#[derive(Debug, Default)]
struct LoadState {
    ledger: Ledger,
    stop: AtomicBool,
    reads: AtomicU64,
    writes: AtomicU64,
    not_done: AtomicU64,
    unknown: AtomicU64,
    slowest: Mutex<SlowestRequest>,
    /// The first violation, which stops the load.
    violation: Mutex<Option<Violation>>,
    /// The first request that failed, as text.
    failure: Mutex<Option<String>>,
}

impl Load {
    /// A load without clients; `join` adds them.
    #[must_use]
    pub fn new() -> Load {
        Load::default()
    }

    /// Adds `pairs` of a writer and a reader that use `client`; `name` is in their keys.
    pub fn join(&mut self, client: &Client, name: &str, pairs: usize) {
        self.join_with_timeout(client, name, pairs, TIMEOUT);
    }

    /// Like `join`, with another timeout for each operation.
    pub fn join_with_timeout(
        &mut self,
        client: &Client,
        name: &str,
        pairs: usize,
        timeout: Duration,
    ) {
        // Sessions are not shared, so that a reader does not benefit from its writer's state.
        let open = || client.session().with_timeout(timeout);
        for pair in 0..pairs {
            let (session, shared) = (open(), self.shared.clone());
            let mut writer = Writer::new(&format!("{name}-{pair}"));
            self.workers.push(std::thread::spawn(move || {
                while shared.is_running() {
                    writer.turn(&session, &shared);
                }
            }));
            let (session, shared) = (open(), self.shared.clone());
            self.workers.push(std::thread::spawn(move || {
                for turn in pair.. {
                    if !shared.is_running() {
                        return;
                    }
                    read(&session, &shared, turn);
                }
            }));
        }
    }

    /// The ledger; other writers may use it for keys of their own.
    #[must_use]
    pub fn ledger(&self) -> &Ledger {
        &self.shared.ledger
    }

    #[must_use]
    pub fn tally(&self) -> RequestTally {
        let read = |it: &AtomicU64| it.load(Ordering::Relaxed);
        RequestTally {
            reads: read(&self.shared.reads),
            writes: read(&self.shared.writes),
            not_done: read(&self.shared.not_done),
            unknown: read(&self.shared.unknown),
            dropped: 0,
        }
    }

    /// How many writes were acknowledged so far.
    #[must_use]
    pub fn acknowledged(&self) -> u64 {
        self.tally().writes
    }

    /// The slowest request since the last call.
    #[must_use]
    pub fn take_slowest(&self) -> SlowestRequest {
        std::mem::take(&mut *self.shared.slowest.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Fails if the ledger has found a violation.
    ///
    /// # Errors
    /// The first lost write or stale read.
    pub fn check(&self) -> Result<()> {
        let violation = self.shared.violation.lock().unwrap_or_else(PoisonError::into_inner);
        match &*violation {
            Some(violation) => Err(violation.clone().into()),
            None => Ok(()),
        }
    }

    /// The first request that failed, as text.
    #[must_use]
    pub fn first_failure(&self) -> Option<String> {
        self.shared.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Stops the load, reads every key once more through `client`, and returns the counts.
    ///
    /// # Errors
    /// A write was lost or a read was stale at any time, or a key cannot be read.
    pub fn finish(mut self, client: &Client) -> Result<RequestTally> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for worker in self.workers.drain(..) {
            worker.join().map_err(|_| anyhow!("a writer or reader panicked"))?;
        }
        self.check()?;
        let session = client.session().with_timeout(TIMEOUT);
        for key in self.shared.ledger.keys() {
            match checked_read(&session, &self.shared.ledger, &key) {
                Ok(()) => {}
                Err(ReadFailure::Violation(violation)) => return Err(violation.into()),
                Err(ReadFailure::Failed(error)) => {
                    bail!("at the end '{key}' cannot be read: {error}")
                }
            }
        }
        Ok(self.tally())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl LoadState {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    fn record_latency(&self, begun: Time, verb: &str, key: &str) {
        let latency = clock::now().since(begun);
        let mut slowest = self.slowest.lock().unwrap_or_else(PoisonError::into_inner);
        if latency > slowest.latency {
            let description = format!("{verb} '{key}' answered at {}", clock::wall_clock());
            *slowest = SlowestRequest { latency, key: key.to_owned(), description };
        }
    }

    fn on_failed(&self, count: &AtomicU64, message: String) {
        count.fetch_add(1, Ordering::Relaxed);
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(message);
    }

    fn on_violation(&self, violation: Violation) {
        self.violation.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(violation);
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// A writer with its keys.
struct Writer {
    name: String,
    /// For each slot: the generation of its key, and the last number attempted.
    keys: [(u64, u64); KEYS_PER_WRITER],
    turn: usize,
}

impl Writer {
    fn new(name: &str) -> Writer {
        Writer { name: name.to_owned(), keys: [(0, 0); KEYS_PER_WRITER], turn: 0 }
    }

    /// Writes the next number to the next key.
    fn turn(&mut self, session: &Session, shared: &LoadState) {
        self.turn = (self.turn + 1) % KEYS_PER_WRITER;
        let (slot, (generation, number)) = (self.turn, &mut self.keys[self.turn]);
        *number += 1;
        let key = format!("{}-{slot}-{generation}", self.name);
        shared.ledger.on_attempt(&key, *number);
        let begun = clock::now();
        let written = block_on(session.put(key.clone(), number.to_string()));
        shared.record_latency(begun, "put", &key);
        match written {
            Ok(_) => {
                shared.ledger.on_acknowledged(&key, *number);
                shared.writes.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) if error.is_surely_not_done() => {
                shared.on_failed(&shared.not_done, error.to_string());
            }
            Err(error) => {
                shared.on_failed(&shared.unknown, error.to_string());
                *generation += 1;
            }
        }
    }
}

fn read(session: &Session, shared: &LoadState, turn: usize) {
    let Some(key) = shared.ledger.pick(turn) else { return };
    let begun = clock::now();
    let result = checked_read(session, &shared.ledger, &key);
    shared.record_latency(begun, "get", &key);
    match result {
        Ok(()) => {
            shared.reads.fetch_add(1, Ordering::Relaxed);
        }
        Err(ReadFailure::Violation(violation)) => shared.on_violation(violation),
        Err(ReadFailure::Failed(error)) => shared.on_failed(&shared.not_done, error.to_string()),
    }
}

/// Why a read failed.
enum ReadFailure {
    Violation(Violation),
    Failed(Error),
}

/// Reads `key` and checks the result against the ledger; an absent key counts as 0.
fn checked_read(
    session: &Session,
    ledger: &Ledger,
    key: &str,
) -> std::result::Result<(), ReadFailure> {
    let before = ledger.bounds(key);
    let read = block_on(session.get(key.to_owned())).map_err(ReadFailure::Failed)?;
    let found = match &read.item {
        None => 0,
        Some(item) => {
            let number = std::str::from_utf8(&item.value).ok().and_then(|it| it.parse().ok());
            number.ok_or_else(|| {
                let found = item.value.escape_ascii().to_string();
                ReadFailure::Violation(Violation::Invented { key: key.to_owned(), found })
            })?
        }
    };
    ledger.on_read(key, before, found).map_err(ReadFailure::Violation)
}
