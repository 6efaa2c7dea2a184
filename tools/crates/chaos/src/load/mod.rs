//! The load: sessions that read and write a few shared keys all the time. The history records every
//! operation before it is sent.
//!
//! The operations are put, cas, incr and delete. Some values have the largest allowed size, some
//! expire. Sessions scan, have several operations in flight, and often have a timeout that is too
//! short to learn the outcome. Each client also runs transactions.
//!
//! Every client node has one session for each key set, so that a blocked key set delays no other
//! one. In addition, pinned readers each ask one server, whichever server is primary: they would
//! detect a deposed primary that still answers.

mod ages;
mod asked;
mod choose;
mod keys;
mod pinned;
mod scan;
mod session;
mod transactions;

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use anyhow::{Context, Result, anyhow};
use tandem_client::Client;
use tandem_history::{Outcome, Recorder, Text};
use tandem_os::clock;
use tandem_protocol::time::Time;
use tandem_protocol::types::KeySet;

use crate::audit::Write;
use crate::cluster::Stage;
use crate::nodes::Node;
use crate::verdict::Verdict;
use asked::Asked;
use keys::Keys;
use session::operate;

pub use asked::{named, value_bytes};
pub use choose::LONG_TTL_MS;
pub use keys::may_have_ttl;

/// One operation, for rates and waits.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Sample {
    pub client: Node,
    pub set: KeySet,
    pub is_write: bool,
    pub sent: Time,
    pub answered: Time,
    pub ending: Ending,
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum Ending {
    Ok,
    Fail,
    Unknown,
}

/// Running sessions.
pub struct Load {
    shared: Arc<Shared>,
    workers: Vec<JoinHandle<Result<Vec<Sample>>>>,
}

/// State that all sessions share.
pub struct Shared {
    pub recorder: Recorder,
    pub keys: Keys,
    ages: ages::Ages,
    /// The writes that the history does not contain.
    other_writes: Mutex<Vec<Write>>,
    pub stop: AtomicBool,
    /// The last process number of the history.
    process: AtomicU64,
    /// Number of operations done so far.
    done: AtomicU64,
    /// Number of acknowledged writes so far, by key set.
    acknowledged: Vec<AtomicU64>,
    pub seed: u64,
    /// Records wrong content of pages.
    pub verdict: Verdict,
}

impl Shared {
    /// A new process number for the history.
    pub fn new_process(&self) -> u64 {
        self.process.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Records a write that the history does not contain.
    fn record(&self, write: Write) {
        self.other_writes.lock().unwrap_or_else(PoisonError::into_inner).push(write);
    }

    pub fn goes_on(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }
}

impl Load {
    /// A load without sessions; `close` writes its history to `history`.
    ///
    /// # Errors
    /// The history cannot be written.
    pub fn new(history: &Path, key_sets: u16, seed: u64, verdict: Verdict) -> Result<Load> {
        let recorder = Recorder::create(history, clock::now)
            .with_context(|| format!("writing {}", history.display()))?;
        let shared = Shared {
            recorder,
            keys: Keys::new(key_sets, seed),
            ages: Default::default(),
            other_writes: Mutex::default(),
            stop: AtomicBool::new(false),
            process: AtomicU64::new(0),
            done: AtomicU64::new(0),
            acknowledged: (0..key_sets).map(|_| AtomicU64::new(0)).collect(),
            seed,
            verdict,
        };
        Ok(Load { shared: Arc::new(shared), workers: Vec::new() })
    }

    /// Adds `client` at `node`, with one session for each of `key_sets`.
    ///
    /// # Errors
    /// A thread cannot start.
    pub fn join(&mut self, node: Node, client: &Client, key_sets: u16) -> Result<()> {
        for set in (0..key_sets).map(KeySet) {
            let (client, shared) = (client.clone(), self.shared.clone());
            let name = format!("{}-{set}", node.tag());
            let worker = std::thread::Builder::new()
                .name(name)
                .spawn(move || session::run(node, &client, set, &shared))?;
            self.workers.push(worker);
        }
        for run in [ages::run, transactions::run] {
            let (client, shared) = (client.clone(), self.shared.clone());
            self.workers.push(std::thread::Builder::new().spawn(move || {
                run(&client, &shared);
                Ok(Vec::new())
            })?);
        }
        Ok(())
    }

    /// Adds readers at `node`, one for each worker of each server.
    ///
    /// # Errors
    /// A thread cannot start.
    pub fn join_pinned(&mut self, node: Node, stage: &Stage, key_sets: u16) -> Result<()> {
        for server in stage.config.servers() {
            for target in pinned::Target::all(&stage.config, server)? {
                let shared = self.shared.clone();
                let (topology, name) = (stage.topology, format!("pinned-{}", server.id));
                let worker = topology.on(node, || {
                    std::thread::Builder::new()
                        .name(name)
                        .spawn(move || pinned::run(node, &target, key_sets, &shared))
                })??;
                self.workers.push(worker);
            }
        }
        Ok(())
    }

    /// Number of operations done so far.
    pub fn done(&self) -> u64 {
        self.shared.done.load(Ordering::Relaxed)
    }

    /// Number of acknowledged writes so far, by key set.
    pub fn acknowledged(&self) -> Vec<u64> {
        self.shared.acknowledged.iter().map(|it| it.load(Ordering::Relaxed)).collect()
    }

    /// The reads that allowed an old value, and how many of them got one.
    pub fn aged_reads(&self) -> (u64, u64) {
        let counts = self.shared.ages.lock();
        (counts.reads, counts.old)
    }

    /// Takes the writes that the history does not contain.
    pub fn take_other_writes(&self) -> Vec<Write> {
        std::mem::take(&mut self.shared.other_writes.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Every key that was ever in use.
    pub fn used(&self) -> Vec<Text> {
        self.shared.keys.used()
    }

    /// Ends all sessions after their current operation; returns all their operations.
    ///
    /// # Errors
    /// A session failed.
    pub fn stop(&mut self) -> Result<Vec<Sample>> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut samples = Vec::new();
        for worker in self.workers.drain(..) {
            samples.extend(worker.join().map_err(|_| anyhow!("a session panicked"))??);
        }
        samples.sort_by_key(|it| it.sent);
        Ok(samples)
    }

    /// Reads `key` by `client` and records it in the history; returns whether it was answered.
    ///
    /// # Errors
    /// The history cannot be written.
    pub fn read(&self, client: &Client, process: u64, key: &Text) -> Result<bool> {
        let session = client.session();
        let outcome = operate(&self.shared, &session, process, &Asked::get(key.clone()))?;
        Ok(matches!(outcome, Outcome::Ok(_)))
    }

    /// Scans all of `set` by `client` and records it in the history; returns whether it was
    /// answered.
    ///
    /// # Errors
    /// The history cannot be written.
    pub fn scan(&self, client: &Client, set: KeySet) -> Result<bool> {
        scan::scan_all(&self.shared, &client.session(), set)
    }

    /// A new process number for the history.
    pub fn new_process(&self) -> u64 {
        self.shared.new_process()
    }

    /// Completes the history.
    ///
    /// # Errors
    /// The history cannot be written, or a session is still running.
    pub fn close(self) -> Result<tandem_history::History> {
        let shared =
            Arc::try_unwrap(self.shared).map_err(|_| anyhow!("a session was not stopped"))?;
        shared.recorder.close().context("completing the history")
    }
}
