//! The workload: sessions that continuously read and write a few shared keys. The history records
//! every operation before it is sent.
//!
//! The operations are get, put, cas, incr and delete. Some values have the maximum size, and some
//! have a TTL. Sessions also scan and pipeline, and their timeouts are often too short to learn the
//! outcome. Each client also runs transactions.
//!
//! Every client node has one session per key set, so that a blocked key set delays no other. In
//! addition, pinned readers each query one server regardless of which server is primary, to detect
//! a deposed primary that still serves reads.

mod generator;
mod keys;
mod pinned;
mod request;
mod scan;
mod session;
mod staleness;
mod transactions;

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, anyhow};
use tandem_client::Client;
use tandem_history::{Outcome, Recorder, Text};
use tandem_os::clock;
use tandem_protocol::time::Time;
use tandem_protocol::types::KeySet;

use crate::Arguments;
use crate::audit::Write;
use crate::cluster::ChaosCluster;
use crate::failures::FailureLog;
use crate::nodes::Node;
use crate::threads::{self, Thread, lock};
use keys::Keys;
use request::KeyRequest;
use session::operate;

pub use generator::LONG_TTL_MS;
pub use keys::may_have_ttl;
pub use request::{VALUE_BYTES_MAX, value_bytes, value_name, with_value_limits};

/// How much longer the think times are with `--light`.
const LIGHT_THINK_FACTOR: u32 = 10;

/// One operation, for throughput and latency.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct OpSample {
    pub client: Node,
    pub set: KeySet,
    pub is_write: bool,
    pub sent: Time,
    pub answered: Time,
    pub status: OpStatus,
}

/// The outcome of an operation.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum OpStatus {
    Ok,
    Fail,
    Unknown,
}

/// Running sessions.
pub struct Load {
    shared: Arc<LoadState>,
    workers: Vec<Thread<Vec<OpSample>>>,
}

/// State that all sessions share.
pub struct LoadState {
    pub recorder: Recorder,
    pub keys: Keys,
    staleness: Mutex<staleness::CounterHistory>,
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
    /// Multiplies all think times.
    pub think_factor: u32,
    /// Receives the failures that the workload detects itself.
    pub failure_log: FailureLog,
}

impl LoadState {
    /// A new process number for the history.
    pub fn new_process(&self) -> u64 {
        self.process.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Records a write that the history does not contain.
    fn record(&self, write: Write) {
        lock(&self.other_writes).push(write);
    }

    pub fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }
}

impl Load {
    /// A load without sessions; `close` writes its history to `history`.
    ///
    /// # Errors
    /// The history cannot be written.
    pub fn new(
        history: &Path,
        arguments: &Arguments,
        seed: u64,
        failure_log: FailureLog,
    ) -> Result<Load> {
        let key_sets = arguments.key_sets;
        let recorder = Recorder::create(history, clock::now)
            .with_context(|| format!("writing {}", history.display()))?;
        let shared = LoadState {
            recorder,
            keys: Keys::new(key_sets, seed),
            staleness: Default::default(),
            other_writes: Mutex::default(),
            stop: AtomicBool::new(false),
            process: AtomicU64::new(0),
            done: AtomicU64::new(0),
            acknowledged: (0..key_sets).map(|_| AtomicU64::new(0)).collect(),
            seed,
            think_factor: if arguments.light { LIGHT_THINK_FACTOR } else { 1 },
            failure_log,
        };
        Ok(Load { shared: Arc::new(shared), workers: Vec::new() })
    }

    /// Adds `client` at `node`, with one session for each of `key_sets`.
    ///
    /// # Errors
    /// A thread cannot start.
    pub fn join(&mut self, node: Node, client: &Client, key_sets: u16) -> Result<()> {
        for set in (0..key_sets).map(KeySet) {
            let client = client.clone();
            let name = format!("{}-{set}", node.tag());
            self.spawn(&name, move |shared| session::run(node, &client, set, shared))?;
        }
        for run in [staleness::run, transactions::run] {
            let client = client.clone();
            self.spawn(&node.tag(), move |shared| {
                run(&client, shared);
                Ok(Vec::new())
            })?;
        }
        Ok(())
    }

    fn spawn(
        &mut self,
        name: &str,
        work: impl FnOnce(&LoadState) -> Result<Vec<OpSample>> + Send + 'static,
    ) -> Result<()> {
        let shared = self.shared.clone();
        self.workers.push(threads::spawn(name, move || work(&shared))?);
        Ok(())
    }

    /// Adds readers at `node`, one for each worker of each server.
    ///
    /// # Errors
    /// A thread cannot start.
    pub fn join_pinned(&mut self, node: Node, cluster: &ChaosCluster, key_sets: u16) -> Result<()> {
        for server in cluster.config.servers() {
            for target in pinned::PinnedTarget::all(&cluster.config, server)? {
                let name = format!("pinned-{}", server.id);
                let read = move |shared: &LoadState| pinned::run(&target, key_sets, shared);
                // A thread inherits the network namespace of the thread that spawns it.
                cluster.topology.on(node, || self.spawn(&name, read))??;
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

    /// The number of bounded-staleness reads, and how many of them returned a stale value.
    pub fn stale_reads(&self) -> (u64, u64) {
        let counts = lock(&self.shared.staleness);
        (counts.reads, counts.old)
    }

    /// Takes the writes that the history does not contain.
    pub fn take_other_writes(&self) -> Vec<Write> {
        std::mem::take(&mut lock(&self.shared.other_writes))
    }

    /// Every key that was ever in use.
    pub fn used(&self) -> Vec<Text> {
        self.shared.keys.used()
    }

    /// Stops all sessions after their current operation, and returns their samples.
    ///
    /// # Errors
    /// A session failed.
    pub fn stop(&mut self) -> Result<Vec<OpSample>> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut samples = Vec::new();
        for worker in self.workers.drain(..) {
            samples.extend(threads::join(worker)?);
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
        let outcome = operate(&self.shared, &session, process, &KeyRequest::get(key.clone()))?;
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
