//! A client process of the transactional workloads: this executable, started with `--client`.
//!
//! One thread uses the library, one uses the sidecar on its node, and one uses leases. When
//! standard input is closed, each thread stops as soon as it has succeeded again.

mod generator;
mod leases;
pub mod library;
mod sidecar;

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow};
use tandem_client::{Client, ClientOptions, Session, block_on};
use tandem_config::ClusterConfig;
use tandem_local::CLIENT;
use tandem_os::clock;
use tandem_protocol::time::Span;
use tandem_sim::rng::Rng;

use super::journal::{Invocation, Journal, Method, Outcome, Record};
use super::operation::Operation;
use crate::Arguments;
use sidecar::SidecarClient;

/// The longest think time between two transactions of a thread, and between two leases.
const THINK_MAX: Span = Span::from_millis(100);
const LEASE_THINK_MAX: Span = Span::from_millis(600);

/// Timeouts and their weights. Short ones interrupt a transaction between its phases.
const TIMEOUTS: [(Duration, u64); 3] =
    [(Duration::from_millis(30), 1), (Duration::from_millis(700), 4), (Duration::from_secs(3), 4)];

/// The IDs of a process start at its number times this.
const IDS_PER_PROCESS: u64 = 10_000_000;

/// Issues IDs, and records transactions in the journal of a process.
pub struct Recorder {
    journal: Journal,
    next_id: AtomicU64,
}

impl Recorder {
    /// # Errors
    /// The journal cannot be created.
    pub fn create(directory: &Path, process: u64) -> Result<Recorder> {
        let next_id = AtomicU64::new(process * IDS_PER_PROCESS);
        Ok(Recorder { journal: Journal::create(directory, process)?, next_id })
    }

    /// A number that is unique in the run.
    pub fn new_id(&self) -> u64 {
        self.next_id.fetch_add(1, Ordering::Relaxed)
    }

    fn invoke(&self, method: Method, pipeline: Option<u64>, all: &[Operation]) -> Result<u64> {
        let (id, started, operations) = (self.new_id(), clock::now().0, all.to_vec());
        let invocation = Invocation { id, started, method, pipeline, operations };
        self.journal.write(&Record::Invoked(invocation))?;
        Ok(id)
    }

    /// Records the transaction that `send` runs; returns whether it committed.
    ///
    /// # Errors
    /// `send` failed, or the journal cannot be written.
    pub fn record(
        &self,
        method: Method,
        operations: &[Operation],
        send: impl FnOnce() -> Result<Outcome>,
    ) -> Result<bool> {
        let id = self.invoke(method, None, operations)?;
        let outcome = send()?;
        let is_committed = matches!(outcome, Outcome::Committed(_));
        self.journal.complete(id, outcome)?;
        Ok(is_committed)
    }
}

struct ClientProcess<'a> {
    arguments: &'a Arguments,
    client: Client,
    recorder: Recorder,
    is_stopping: AtomicBool,
}

/// Runs the client process with the number `process`.
///
/// # Errors
/// It cannot start, or cannot write its journal.
pub fn run(arguments: &Arguments, process: u64) -> Result<()> {
    let config = ClusterConfig::load(arguments.folder.join("cluster.toml"))?;
    let this = ClientProcess {
        arguments,
        client: Client::connect(ClientOptions::from_config(&config, CLIENT)?)?,
        recorder: Recorder::create(&super::journals(&arguments.folder), process)?,
        is_stopping: AtomicBool::new(false),
    };
    let mut seeds = Rng::new(arguments.seed.unwrap_or_default() ^ process.rotate_left(32));
    let [first, second, third] = [(); 3].map(|()| Rng::new(seeds.next_u64()));
    let (recorder, mut sidecar) = (&this.recorder, SidecarClient::default());
    std::thread::scope(|scope| {
        let threads = [
            scope.spawn(|| this.repeat(first, THINK_MAX, |rng| this.use_library(rng))),
            scope.spawn(|| this.repeat(second, THINK_MAX, |rng| sidecar.round(recorder, rng))),
            scope.spawn(|| {
                this.repeat(third, LEASE_THINK_MAX, |rng| {
                    block_on(leases::round(&this.client, recorder, rng))
                })
            }),
        ];
        let closed = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        this.is_stopping.store(true, Ordering::Relaxed);
        closed?;
        threads
            .into_iter()
            .try_for_each(|it| it.join().map_err(|_| anyhow!("a thread panicked"))?)
    })
}

impl ClientProcess<'_> {
    /// Repeats `round`, which returns whether it succeeded. Its errors are violations.
    fn repeat(
        &self,
        mut rng: Rng,
        think_max: Span,
        mut round: impl FnMut(&mut Rng) -> Result<bool>,
    ) -> Result<()> {
        loop {
            std::thread::sleep(rng.span(Span::ZERO, think_max).into());
            let is_stopping = self.is_stopping.load(Ordering::Relaxed);
            match round(&mut rng) {
                Ok(true) if is_stopping => return Ok(()),
                Ok(_) => {}
                Err(error) => {
                    self.recorder.journal.write(&Record::Failure(format!("{error:#}")))?
                }
            }
        }
    }

    fn use_library(&self, rng: &mut Rng) -> Result<bool> {
        let timeout = TIMEOUTS[rng.weighted(&TIMEOUTS.map(|(_, weight)| weight))].0;
        let session: Session = self.client.session().with_timeout(timeout);
        let operations = generator::transaction(&self.recorder, rng);
        if rng.below(2) == 0 {
            let send = || block_on(library::transact(&session, &operations));
            return self.recorder.record(Method::Transact, &operations, send);
        }
        self.recorder.record(Method::Batch, &operations, || {
            if self.arguments.tear_transactions {
                block_on(library::execute_torn(&session, &operations))
            } else {
                block_on(library::execute(&session, &operations))
            }
        })
    }
}
