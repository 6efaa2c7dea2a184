//! A worker's script executors (rule 68).
//!
//! Each executor is a child process that runs one script at a time, so a crash affects one script.
//! Executors start when they are first needed, and the one that has finished last gets the next
//! script, because its caches are warm. A task carries the messages of each run. An executor exits
//! when its socket is closed, so none outlives its server.

mod affinity;
mod process;
mod shares;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tandem_os::clock;
use tandem_protocol::message::{
    DeclineReason, FromExecutor, ScriptResult, ScriptStart, ToExecutor,
};
use tandem_protocol::time::{Span, Time};
use tandem_replication::effect::{ScriptRun, WorkerInput};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use self::affinity::Turn;
pub use self::affinity::unpin_worker;
use self::process::ExecutorProcess;
use self::shares::ExecutorShares;
use super::access::Authorizer;
use super::metrics::WorkerMetrics;
use super::thread::WorkerDriver;

/// An executor is killed if it has had one script for this long. The primary has given up earlier.
const RUN_TIMEOUT: Duration = Duration::from_secs(5);

/// A script holds its latches while it waits for an executor, so it does not wait for long.
const WAIT_TIMEOUT: Duration = Duration::from_millis(100);

/// Less than `RUN_TIMEOUT`, so that a start that hangs counts as a failure.
const START_TIMEOUT: Duration = Duration::from_secs(4);

/// After an executor has failed to start, no other one is started for this long.
const START_RETRY_DELAY: Span = Span::from_millis(1_000);

/// The most scripts that run or wait for an executor, and the total size of their programs.
const RUNS_MAX: usize = 4_096;
const PROGRAM_BYTES_MAX: usize = 64 << 20;

pub struct ScriptExecutors {
    pool: Option<Rc<ExecutorPool>>,
    /// The task of each run, and the size of its program.
    runs: BTreeMap<ScriptRun, (mpsc::UnboundedSender<ToExecutor>, usize)>,
    program_bytes: usize,
}

struct ExecutorPool {
    shares: ExecutorShares,
    metrics: Arc<WorkerMetrics>,
    idle: RefCell<Vec<ExecutorProcess>>,
    /// When the latest start failed, unless a later one has succeeded.
    start_failed_at: Cell<Option<Time>>,
}

/// The task of one run.
struct RunTask {
    driver: WorkerDriver,
    pool: Rc<ExecutorPool>,
    run: ScriptRun,
    authorizer: Authorizer,
    /// The messages of the primary, up to its `Cancel`.
    inbox: mpsc::UnboundedReceiver<ToExecutor>,
}

impl ScriptExecutors {
    /// With a `count` of zero, every script is declined.
    pub fn new(count: usize, metrics: Arc<WorkerMetrics>) -> ScriptExecutors {
        let pool = (count > 0).then(|| {
            let (idle, start_failed_at) = Default::default();
            Rc::new(ExecutorPool {
                shares: ExecutorShares::new(count),
                metrics,
                idle,
                start_failed_at,
            })
        });
        ScriptExecutors { pool, runs: BTreeMap::new(), program_bytes: 0 }
    }

    /// Returns false if the script cannot be queued.
    pub fn start(
        &mut self,
        driver: &WorkerDriver,
        run: ScriptRun,
        start: ScriptStart,
        authorizer: Authorizer,
    ) -> bool {
        let has_space = self.runs.len() < RUNS_MAX && self.program_bytes < PROGRAM_BYTES_MAX;
        let Some(pool) = self.pool.clone().filter(|_| has_space) else { return false };
        let (sender, inbox) = mpsc::unbounded_channel();
        self.program_bytes += start.program.len();
        self.runs.insert(run, (sender, start.program.len()));
        spawn_local(RunTask { driver: driver.clone(), pool, run, authorizer, inbox }.run(start));
        true
    }

    pub fn forward(&mut self, run: ScriptRun, message: ToExecutor) {
        if message == ToExecutor::Cancel {
            self.program_bytes -= self.runs.remove(&run).map_or(0, |(_, bytes)| bytes);
        } else if let Some((task, _)) = self.runs.get(&run) {
            // The task has ended if its executor was killed.
            let _ = task.send(message);
        }
    }
}

impl ExecutorPool {
    /// Returns an executor that has received the program, or `None` if none can start.
    async fn begin(&self, start: ScriptStart, turn: &mut Option<Turn>) -> Option<ExecutorProcess> {
        let message = ToExecutor::Run(start);
        loop {
            let Some(mut process) = self.idle.borrow_mut().pop() else { break };
            // Otherwise it has exited while it was idle, which is not this script's fault.
            if process.send(&message, turn).await.is_ok() {
                return Some(process);
            }
        }
        if self.start_failed_at.get().is_some_and(|at| clock::now() < at + START_RETRY_DELAY) {
            return None;
        }
        let start = async {
            let mut process = ExecutorProcess::start().await?;
            process.send(&message, turn).await.map(|()| process)
        };
        let started = timeout(START_TIMEOUT, start).await.unwrap_or_else(|late| Err(late.into()));
        let earlier_failure = self.start_failed_at.replace(started.is_err().then(clock::now));
        if let (Err(error), None) = (&started, earlier_failure) {
            tracing::warn!(
                "cannot start a script executor, so scripts run in the sidecars, which is slower: \
                 {error}"
            );
        }
        started.ok()
    }
}

impl RunTask {
    async fn run(mut self, start: ScriptStart) {
        let pool = self.pool.clone();
        let _permit = tokio::select! {
            biased;
            _ = self.inbox.recv() => return,
            permit = pool.shares.acquire(self.run.keyspace) => permit,
            () = sleep(WAIT_TIMEOUT) => {
                let declined = ScriptResult::Declined(DeclineReason::Unavailable);
                return self.report(FromExecutor::Ended(declined));
            }
        };
        match timeout(RUN_TIMEOUT, self.execute(start)).await {
            Ok(end) => self.report(end),
            Err(_) => tracing::warn!("killed a script executor that did not respond"),
        }
    }

    /// Returns the message that ends the run.
    async fn execute(&mut self, mut start: ScriptStart) -> FromExecutor {
        let declined = |reason| FromExecutor::Ended(ScriptResult::Declined(reason));
        start.copies.retain(|copy| self.authorizer.may_read(&copy.key));
        let mut turn = None;
        let Some(mut process) = self.pool.begin(start, &mut turn).await else {
            return declined(DeclineReason::Unavailable);
        };
        match self.converse(&mut process, &mut turn).await {
            Ok(end) => {
                self.pool.idle.borrow_mut().push(process);
                end
            }
            Err(error) => {
                tracing::warn!("a script executor has failed: {error}");
                declined(DeclineReason::Crashed)
            }
        }
    }

    /// Carries steps and results until the executor has ended the run. No turn outlasts a wait.
    async fn converse(
        &mut self,
        process: &mut ExecutorProcess,
        turn: &mut Option<Turn>,
    ) -> io::Result<FromExecutor> {
        loop {
            let message = process.receive(turn).await?;
            self.pool.metrics.on_executor_message(&message);
            let FromExecutor::Steps(steps) = &message else { return Ok(message) };
            if self.authorizer.admit_steps(steps.iter().map(|it| &it.step)) {
                self.report(message);
            } else {
                self.report(FromExecutor::Ended(ScriptResult::Declined(DeclineReason::Refused)));
            }
            let mut answer = match self.inbox.try_recv() {
                Ok(answer) => answer,
                Err(_) => {
                    *turn = None;
                    self.inbox.recv().await.unwrap_or(ToExecutor::Cancel)
                }
            };
            if let ToExecutor::Results(results) = &mut answer {
                results.copies.retain(|copy| self.authorizer.may_read(&copy.key));
            }
            process.send(&answer, turn).await?;
        }
    }

    fn report(&self, message: FromExecutor) {
        self.driver.submit(WorkerInput::FromExecutor { run: self.run, message });
    }
}
