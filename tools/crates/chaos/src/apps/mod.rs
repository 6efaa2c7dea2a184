//! Applications that use the cluster through `tandem` processes instead of the library: Redis
//! clients behind two sidecars (`redis`), commands under `tandem lock` (`lock`), and an
//! administrator who changes the cluster settings (`settings`).
//!
//! These processes have nodes of their own. The nemesis affects their links like those of any
//! client, and each application adds faults that hit only its own nodes. Those faults are not in
//! the timeline, so they excuse no failure of the cluster.

mod lock;
mod redis;
mod settings;

use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_sim::rng::Rng;

use crate::cluster::Stage;
use crate::nodes::{Edge, Node};
use crate::relay::Board;
use crate::summary::seconds;
use crate::verdict::Verdict;

/// The prefix of all keys of the applications.
const PREFIX: &str = "~app/";

/// How long a workload may take to succeed again after the last fault.
const PROGRESS: Span = Span::from_millis(60_000);

/// The same in a run that has already failed, whose cluster may never serve again.
const PROGRESS_AFTER_FAILURE: Span = Span::from_millis(8_000);

/// Whether an application writes `key`.
pub fn owns(key: &[u8]) -> bool {
    key.starts_with(PREFIX.as_bytes())
}

/// The TTL with which an application stores `key`.
pub fn ttl_ms(key: &str) -> Option<u64> {
    (key == lock::key()).then_some(lock::TTL.as_millis())
}

/// The running applications.
pub struct Apps {
    site: Site,
    redis: redis::Running,
    lock: lock::Running,
    settings: settings::Running,
}

/// The counts and the failures of the applications.
pub struct Report {
    redis: redis::Report,
    lock: lock::Report,
    settings: settings::Report,
}

/// The parts of a run that the applications use.
#[derive(Clone)]
struct Site {
    stage: Stage,
    board: Board,
    verdict: Verdict,
    folder: PathBuf,
    seed: u64,
    /// The start of the times in the logs.
    origin: Time,
    /// When the last fault of the nemesis ended.
    healed: Arc<OnceLock<Time>>,
}

impl Apps {
    /// Starts the processes, their load and their faults.
    ///
    /// # Errors
    /// A process or a thread cannot start.
    pub fn start(
        stage: &Stage,
        board: &Board,
        verdict: &Verdict,
        seed: u64,
        state_is_lost: bool,
    ) -> Result<Apps> {
        let site = Site {
            stage: stage.clone(),
            board: board.clone(),
            verdict: verdict.clone(),
            folder: stage.directory(),
            seed,
            origin: clock::now(),
            healed: Arc::default(),
        };
        Ok(Apps {
            redis: redis::Running::start(&site)?,
            lock: lock::Running::start(&site)?,
            settings: settings::Running::start(&site, state_is_lost)?,
            site,
        })
    }

    /// Ends the applications' faults. Each workload stops once it has succeeded again.
    pub fn heal(&self) {
        self.site.healed.get_or_init(clock::now);
    }

    /// Waits until all workloads have stopped, and checks their results.
    ///
    /// # Errors
    /// A thread panicked, or a process cannot be controlled.
    pub fn finish(self) -> Result<Report> {
        self.heal();
        Ok(Report {
            redis: self.redis.finish(&self.site)?,
            lock: self.lock.finish()?,
            settings: self.settings.finish()?,
        })
    }
}

impl Report {
    /// Notes every failure.
    pub fn judge(&self, verdict: &Verdict) {
        self.redis.judge(verdict);
        self.lock.judge(verdict);
        self.settings.judge(verdict);
    }

    /// The report as lines of the summary.
    pub fn lines(&self) -> Vec<String> {
        [self.redis.lines(), vec![self.lock.line(), self.settings.line()]].concat()
    }

    /// The report as JSON.
    pub fn value(&self) -> Value {
        let (sidecars, lock) = (self.redis.value(), self.lock.value());
        json!({ "sidecars": sidecars, "lock": lock, "settings": self.settings.value() })
    }
}

impl Site {
    fn healed(&self) -> Option<Time> {
        self.healed.get().copied()
    }

    /// Whether a workload should stop without having succeeded again.
    fn gives_up(&self) -> bool {
        let limit = if self.verdict.is_broken() { PROGRESS_AFTER_FAILURE } else { PROGRESS };
        self.healed().is_some_and(|at| clock::now() > at + limit)
    }

    /// Random numbers that depend only on the seed and on `purpose`.
    fn rng(&self, purpose: &str) -> Rng {
        let mix = |state: u64, byte: u8| Rng::new(state ^ u64::from(byte)).next_u64();
        Rng::new(purpose.bytes().fold(self.seed, mix))
    }

    /// The edges from `node` to every process of the cluster.
    fn edges_from(&self, node: Node) -> Vec<Edge> {
        let servers = self.stage.config.servers().iter().map(|it| Node::server(it.id));
        servers.chain([Node::Meta]).map(|to| Edge::new(node, to)).collect()
    }

    fn edges_to(&self, node: Node) -> Vec<Edge> {
        self.edges_from(node).into_iter().map(|it| Edge::new(it.to, it.from)).collect()
    }

    /// Starts `command` at `node`, with its output in that node's log.
    fn spawn(&self, node: Node, command: &mut Command) -> Result<Child> {
        let log = self.log(node)?;
        command.stdout(log.try_clone()?).stderr(log);
        let child = self.stage.topology.on(node, || command.spawn())?;
        child.with_context(|| format!("starting {} for {node}", command.get_program().display()))
    }

    /// Adds a line to the log of `node`, so that faults appear between the process's own messages.
    fn record(&self, node: Node, event: &str) -> Result<()> {
        let line = format!("chaos at {:.3} s: {event}\n", seconds(clock::now().since(self.origin)));
        Ok(self.log(node)?.write_all(line.as_bytes())?)
    }

    fn log(&self, node: Node) -> Result<File> {
        let path = self.folder.join(format!("logs/{}.log", node.tag()));
        let log = File::options().create(true).append(true).open(&path);
        log.with_context(|| format!("opening {}", path.display()))
    }
}

/// Draws every card once, in a random order, before any card comes again.
struct Deck<T: 'static> {
    cards: &'static [T],
    left: Vec<T>,
}

impl<T: Copy> Deck<T> {
    fn new(cards: &'static [T]) -> Deck<T> {
        Deck { cards, left: Vec::new() }
    }

    fn draw(&mut self, rng: &mut Rng) -> T {
        if self.left.is_empty() {
            self.left = self.cards.to_vec();
        }
        self.left.swap_remove(rng.below(self.left.len() as u64) as usize)
    }
}
