//! The archiver: a `tandem admin archive` process on a client node.
//!
//! In a run with kills it is also killed or terminated at random and restarted shortly afterwards,
//! so that it has to resume its archive.

use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::LazyLock;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tandem_local::wait;
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_sim::rng::Rng;

use crate::cluster::ChaosCluster;
use crate::failures::FailureLog;
use crate::nodes::Node;
use crate::threads::{self, Thread};

/// The timeout for the archive to reach a point in time, and for the process to exit.
const CATCH_UP: Duration = Duration::from_secs(90);

/// The interval between two verifications of the archive.
const POLL: Duration = Duration::from_millis(500);

/// How long the process runs until it is interrupted, and how long it then stays down.
const UPTIME: Range<Span> = Span::from_millis(5_000)..Span::from_millis(25_000);
const DOWNTIME_MAX: Span = Span::from_millis(2_000);

/// Unix time minus the monotonic clock. It is read once, so that conversions are reversible.
static WALL_OFFSET: LazyLock<Span> = LazyLock::new(|| Span::from_millis(clock::wall_ahead_ms()));

/// Formats a time of the history as RFC 3339.
pub fn timestamp(time: Time) -> String {
    let unix = Duration::from(Span(time.0) + *WALL_OFFSET);
    humantime::format_rfc3339_millis(UNIX_EPOCH + unix).to_string()
}

#[derive(Clone)]
pub struct ArchiverOptions {
    pub node: Node,
    pub directory: PathBuf,
    pub log: PathBuf,
    pub full_every_s: u16,
    /// The seed of the interruptions; none for a process that is never interrupted.
    pub restart_seed: Option<u64>,
}

/// A finished archive.
pub struct Archive {
    pub directory: PathBuf,
    /// The restorable time range of each segment.
    pub spans: Vec<Range<Time>>,
    /// How often the process was interrupted.
    pub restarts: u64,
}

/// A running archiver. Its supervisor thread exits when this is dropped.
pub struct Archiver {
    commands: ArchiveCommands,
    stop: Sender<()>,
    supervisor: Thread<(Child, u64)>,
}

#[derive(Clone)]
struct ArchiveCommands {
    cluster: ChaosCluster,
    options: ArchiverOptions,
}

impl Archiver {
    /// Starts the process, and waits until the current time is restorable.
    ///
    /// # Errors
    /// The process cannot start, or its first backup does not finish.
    pub fn start(
        cluster: &ChaosCluster,
        options: ArchiverOptions,
        failure_log: FailureLog,
    ) -> Result<Archiver> {
        let commands = ArchiveCommands { cluster: cluster.clone(), options };
        let mut child = commands.spawn()?;
        commands.wait_until_restorable(&mut child, clock::now())?;
        let (stop, stopped) = mpsc::channel();
        let supervisor = threads::spawn("archiver", {
            let commands = commands.clone();
            move || {
                let supervised = commands.supervise(child, &stopped);
                supervised.inspect_err(|error| failure_log.record(format!("{error:#}")))
            }
        })?;
        Ok(Archiver { commands, stop, supervisor })
    }

    /// Waits until `end` is restorable, stops the process, and verifies the archive.
    ///
    /// # Errors
    /// The process failed or did not catch up, or the archive is corrupt.
    pub fn finish(self, end: Time) -> Result<Archive> {
        let Archiver { commands, stop, supervisor } = self;
        drop(stop);
        let (mut child, restarts) = threads::join(supervisor)?;
        commands.wait_until_restorable(&mut child, end)?;
        commands.ensure_running(&mut child)?;
        let status = signal(&mut child, Signal::TERM)?;
        ensure!(status.success(), "the archiver failed at SIGTERM: {status}");
        Ok(Archive { spans: commands.verify()?, directory: commands.options.directory, restarts })
    }
}

impl ArchiveCommands {
    fn spawn(&self) -> Result<Child> {
        let ArchiverOptions { node, directory, log, full_every_s, .. } = &self.options;
        let log = File::options().create(true).append(true).open(log);
        let log = log.context("opening the archiver's log")?;
        let mut command = self.cluster.admin_command();
        // The timeout outlasts any fault, because the process may start during one.
        command.args(["--timeout", "1m", "admin", "archive"]).arg(directory);
        command.args(["--full-every", &format!("{full_every_s}s")]);
        command.stdout(log.try_clone()?).stderr(log);
        self.cluster.topology.on(*node, || command.spawn())?.context("starting the archiver")
    }

    /// Interrupts the process until `stopped` is closed; returns it and the number of restarts.
    fn supervise(&self, mut child: Child, stopped: &Receiver<()>) -> Result<(Child, u64)> {
        let Some(seed) = self.options.restart_seed else { return Ok((child, 0)) };
        let (mut rng, mut restarts) = (Rng::new(seed.rotate_left(17)), 0);
        let elapses =
            |span: Span| stopped.recv_timeout(span.into()) == Err(RecvTimeoutError::Timeout);
        while elapses(rng.span(UPTIME.start, UPTIME.end)) {
            self.ensure_running(&mut child)?;
            signal(&mut child, if rng.below(2) == 0 { Signal::KILL } else { Signal::TERM })?;
            std::thread::sleep(rng.span(Span::ZERO, DOWNTIME_MAX).into());
            child = self.spawn()?;
            restarts += 1;
        }
        Ok((child, restarts))
    }

    fn ensure_running(&self, child: &mut Child) -> Result<()> {
        let Some(status) = child.try_wait()? else { return Ok(()) };
        Err(anyhow!("the archiver exited by itself ({status}): see {}", self.options.log.display()))
    }

    fn wait_until_restorable(&self, child: &mut Child, time: Time) -> Result<()> {
        wait::until("an up-to-date archive", CATCH_UP, || {
            std::thread::sleep(POLL);
            if let Err(exited) = self.ensure_running(child) {
                return Ok(Err(exited));
            }
            let spans = self.verify().map_err(|error| format!("{error:#}"))?;
            match spans.iter().map(|it| it.end).max() {
                Some(end) if end >= time => Ok(Ok(())),
                end => Err(format!("it ends at {:?}", end.map(timestamp))),
            }
        })?
    }

    fn verify(&self) -> Result<Vec<Range<Time>>> {
        verify(self.cluster.admin_command(), &self.options.directory)
    }
}

/// Runs `admin verify-backup`; returns the restorable time range of each segment.
///
/// # Errors
/// The archive is corrupt or incomplete.
pub fn verify(mut command: Command, directory: &Path) -> Result<Vec<Range<Time>>> {
    command.args(["-o", "json", "admin", "verify-backup"]).arg(directory);
    let output = command.output().context("starting verify-backup")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "verify-backup failed: {}", errors.trim());
    let mut spans = Vec::new();
    for line in serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>() {
        let line = line.context("reading the output of verify-backup")?;
        if let (Some(from), Some(to)) = (line["from"].as_str(), line["to"].as_str()) {
            spans.push(parse(from)?..parse(to)?);
        }
    }
    Ok(spans)
}

/// The inverse of `timestamp`.
pub fn parse(timestamp: &str) -> Result<Time> {
    let unix = Span::from(humantime::parse_rfc3339(timestamp)?.duration_since(UNIX_EPOCH)?);
    Ok(Time(unix.0.saturating_sub(WALL_OFFSET.0)))
}

/// Sends a signal, and waits until the process has exited.
fn signal(child: &mut Child, signal: Signal) -> Result<std::process::ExitStatus> {
    kill_process(Pid::from_child(child), signal).context("signalling the archiver")?;
    wait::until("the archiver's exit", CATCH_UP, || {
        child.try_wait().map_err(|error| error.to_string())?.ok_or_else(|| "it runs".to_owned())
    })
}
