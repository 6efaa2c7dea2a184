//! Applications that use the cluster from processes of their own: Redis
//! clients behind two sidecars (`redis`), namespaces at the same sidecars (`namespaces`), commands
//! under `tandem lock` (`lock`), an administrator who changes the cluster settings (`settings`),
//! and clients that are killed in the middle of transactions (`transactions`).
//!
//! These processes have nodes of their own. The nemesis affects their links like those of any
//! client, and each application adds faults that hit only its own nodes. Those faults are not in
//! the timeline, so they excuse no failure of the cluster.

pub mod lists;
mod lock;
mod namespaces;
mod redis;
mod settings;
pub mod transactions;

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tandem_os::clock;
use tandem_protocol::database::is_functions_key;
use tandem_protocol::time::{Span, Time};
use tandem_sim::rng::Rng;

use crate::Arguments;
use crate::cluster::ChaosCluster;
use crate::failures::FailureLog;
use crate::nodes::{Edge, Node};
use crate::relay::NetworkFaults;
use crate::summary::seconds;
use crate::threads::{self, Thread};
pub use redis::{access_sections, sequence_position};

/// The prefix of all keys of the applications.
pub const PREFIX: &str = "~app/";

/// How long a workload may take to succeed again after the last fault.
const PROGRESS_TIMEOUT: Span = Span::from_millis(60_000);

/// The shorter limit for a run that has already failed, whose cluster may never serve again.
const PROGRESS_TIMEOUT_AFTER_FAILURE: Span = Span::from_millis(8_000);

const POLL: Duration = Duration::from_millis(20);

/// Whether an application writes `key` in the shared keyspace.
pub fn owns(key: &[u8]) -> bool {
    key.starts_with(PREFIX.as_bytes()) || transactions::is_leased(key) || is_functions_key(key)
}

/// The program of `--sidecar-client` does not log in.
pub fn has_users(arguments: &Arguments) -> bool {
    arguments.sidecar_client.is_none()
}

/// The TTL with which an application stores `key`.
pub fn ttl_ms(key: &str) -> Option<u64> {
    if transactions::is_leased(key.as_bytes()) {
        return Some(transactions::LEASE_TTL.as_millis());
    }
    (key == lock::key()).then_some(lock::TTL.as_millis())
}

/// The running applications.
pub struct Apps {
    context: AppContext,
    redis: redis::RedisApp,
    namespaces: namespaces::NamespacesApp,
    lock: Thread<lock::LockReport>,
    settings: Thread<settings::SettingsAppReport>,
    transactions: transactions::TransactionsApp,
}

/// The counts and the failures of the applications.
pub struct AppsReport {
    redis: redis::RedisReport,
    namespaces: namespaces::NamespacesReport,
    lock: lock::LockReport,
    settings: settings::SettingsAppReport,
    transactions: transactions::TransactionsReport,
}

/// The parts of a run that the applications use.
#[derive(Clone)]
struct AppContext {
    cluster: ChaosCluster,
    network: NetworkFaults,
    failure_log: FailureLog,
    directory: PathBuf,
    seed: u64,
    /// Whether the sidecars have restricted users, so that access control is always on.
    has_users: bool,
    /// The start of the times in the logs.
    origin: Time,
    /// When the nemesis healed its last fault.
    healed: Arc<OnceLock<Time>>,
    /// From then until the healing, the workloads send no requests.
    suspended_from: Arc<OnceLock<Time>>,
}

impl Apps {
    /// Starts the processes, their load and their faults.
    ///
    /// # Errors
    /// A process or a thread cannot start.
    pub fn start(
        cluster: &ChaosCluster,
        network: &NetworkFaults,
        failure_log: &FailureLog,
        seed: u64,
        arguments: &Arguments,
    ) -> Result<Apps> {
        let context = AppContext {
            cluster: cluster.clone(),
            network: network.clone(),
            failure_log: failure_log.clone(),
            directory: cluster.root(),
            seed,
            has_users: has_users(arguments),
            origin: clock::now(),
            healed: Arc::default(),
            suspended_from: Arc::default(),
        };
        Ok(Apps {
            transactions: transactions::TransactionsApp::start(&context, arguments)?,
            redis: redis::RedisApp::start(&context, arguments)?,
            namespaces: namespaces::NamespacesApp::start(&context, arguments)?,
            lock: lock::start(&context)?,
            settings: settings::start(&context, arguments.lose_state)?,
            context,
        })
    }

    /// Suspends the workloads from `time` until [`Apps::heal`].
    pub fn suspend_at(&self, time: Time) {
        self.context.suspended_from.get_or_init(|| time);
    }

    /// Heals the applications' faults. Each workload stops once it has succeeded again.
    pub fn heal(&self) {
        self.context.healed.get_or_init(clock::now);
    }

    /// Waits until all workloads have stopped, and checks their results.
    ///
    /// # Errors
    /// A thread panicked, or a process cannot be controlled.
    pub fn finish(self) -> Result<AppsReport> {
        self.heal();
        Ok(AppsReport {
            // It needs the sidecars, which `redis` stops.
            namespaces: self.namespaces.finish()?,
            redis: self.redis.finish(&self.context)?,
            lock: threads::join(self.lock)?,
            settings: threads::join(self.settings)?,
            transactions: self.transactions.finish(&self.context)?,
        })
    }
}

impl AppsReport {
    /// Records every failure.
    pub fn record_failures(&self, failure_log: &FailureLog) {
        self.redis.record_failures(failure_log);
        self.lock.record_failures(failure_log);
        self.settings.record_failures(failure_log);
        self.transactions.record_failures(failure_log);
    }

    /// The report as lines of the summary.
    pub fn lines(&self) -> Vec<String> {
        [
            self.transactions.lines(),
            self.redis.lines(),
            vec![self.namespaces.line(), self.lock.line(), self.settings.line()],
        ]
        .concat()
    }

    /// The report as JSON.
    pub fn value(&self) -> Value {
        let (sidecars, lock) = (self.redis.value(), self.lock.value());
        json!({
            "sidecars": sidecars, "lock": lock, "settings": self.settings.value(),
            "transactions": self.transactions.value(), "namespaces": self.namespaces,
        })
    }
}

impl AppContext {
    fn healed(&self) -> Option<Time> {
        self.healed.get().copied()
    }

    fn is_suspended(&self) -> bool {
        self.healed().is_none()
            && self.suspended_from.get().is_some_and(|&time| clock::now() >= time)
    }

    fn wait_while_suspended(&self) {
        while self.is_suspended() {
            std::thread::sleep(POLL);
        }
    }

    /// Waits between two rounds of a workload: for `period`, and while it is suspended.
    fn pace(&self, period: Duration) {
        std::thread::sleep(period);
        self.wait_while_suspended();
    }

    /// Waits for `span`; returns false as soon as the cluster is healed.
    fn sleep_unless_healed(&self, span: Span) -> bool {
        let end = clock::now() + span;
        while self.healed().is_none() && clock::now() < end {
            std::thread::sleep(POLL);
        }
        self.healed().is_none()
    }

    /// Pauses `child` for `span`, or until the cluster is healed.
    fn pause(&self, child: &Child, span: Span) -> Result<()> {
        let process = Pid::from_child(child);
        kill_process(process, Signal::STOP).context("pausing a process")?;
        self.sleep_unless_healed(span);
        kill_process(process, Signal::CONT).context("resuming a process")
    }

    /// Whether a workload should stop without having succeeded again.
    fn is_past_deadline(&self) -> bool {
        let limit = if self.failure_log.has_failures() {
            PROGRESS_TIMEOUT_AFTER_FAILURE
        } else {
            PROGRESS_TIMEOUT
        };
        self.healed().is_some_and(|at| clock::now() > at + limit)
    }

    /// Random numbers that depend only on the seed and on `purpose`.
    fn rng(&self, purpose: &str) -> Rng {
        let mix = |state: u64, byte: u8| Rng::new(state ^ u64::from(byte)).next_u64();
        Rng::new(purpose.bytes().fold(self.seed, mix))
    }

    /// The edges from `node` to every process of the cluster.
    fn edges_from(&self, node: Node) -> Vec<Edge> {
        let servers = self.cluster.config.servers().iter().map(|it| Node::server(it.id));
        servers.chain([Node::Meta]).map(|to| Edge::new(node, to)).collect()
    }

    fn edges_to(&self, node: Node) -> Vec<Edge> {
        self.edges_from(node).into_iter().map(|it| Edge::new(it.to, it.from)).collect()
    }

    /// Starts `command` at `node`, with its output in that node's log.
    fn spawn(&self, node: Node, command: &mut Command) -> Result<Child> {
        let log = self.log(node)?;
        command.stdout(log.try_clone()?).stderr(log);
        let child = self.cluster.topology.on(node, || command.spawn())?;
        child.with_context(|| format!("starting {} for {node}", command.get_program().display()))
    }

    /// Adds a line to the log of `node`, so that faults appear between the process's own messages.
    fn record(&self, node: Node, event: &str) -> Result<()> {
        let line = format!("chaos at {:.3} s: {event}\n", seconds(clock::now().since(self.origin)));
        Ok(self.log(node)?.write_all(line.as_bytes())?)
    }

    fn log(&self, node: Node) -> Result<File> {
        let path = self.directory.join(format!("logs/{}.log", node.tag()));
        let log = File::options().create(true).append(true).open(&path);
        log.with_context(|| format!("opening {}", path.display()))
    }
}

/// Kills a process that must still be running.
fn kill_running(mut child: Child, name: &str) -> Result<()> {
    if let Some(status) = child.try_wait()? {
        bail!("{name} exited by itself ({status})");
    }
    child.kill()?;
    child.wait()?;
    Ok(())
}
