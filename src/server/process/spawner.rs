//! Spawns servers for the metaserver, adopts running ones, and detects their exit.
//!
//! A spawned server has its own process group, no standard input and its own log file. It outlives
//! the metaserver, whose next process adopts it. An exit makes the process's pidfd readable, for
//! children and adopted processes alike. For an invisible process, such as one in another
//! container, the exit is detected when its state directory lock is released.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::fs::{self, File};
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::task::{Context, Poll, ready};

use rustix::process::{WaitOptions, wait};
use tandem_os::persist::{self, FileReadPermission};
use tandem_protocol::types::{Member, ServerId};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;

use super::state_dir::{LOG, LOG_BEFORE, PROCESS, SPAWNED, StateDir, StateDirError};
use super::{DeathUnproven, UniqueProcessId, notify, proof};

/// A log that exceeds this size is rotated when its server next starts. One old log is kept.
pub(super) const LOG_BYTES_MAX: u64 = 16 << 20;

/// Variables that configure this particular process. A spawned server must not inherit them.
const PROCESS_OVERRIDES: [&str; 4] =
    ["TANDEM_ID", "TANDEM_ADVERTISE", "TANDEM_STATE", "TANDEM_METRICS_LISTEN"];

/// How to start one server.
#[derive(Clone, Debug)]
pub struct ServerLaunchSpec {
    /// The server's state directory.
    pub state: PathBuf,
    pub executable: PathBuf,
    pub arguments: Vec<OsString>,
}

impl ServerLaunchSpec {
    /// The command that runs `server` with this process's binary.
    pub fn server(config: &Path, server: ServerId, state: PathBuf) -> io::Result<ServerLaunchSpec> {
        let program = current_executable()?;
        let id = server.0.to_string();
        let flags = ["--role", "server", "--config"].map(OsString::from);
        let mut arguments = Vec::from(flags);
        arguments.extend([config.into(), "--id".into(), id.into()]);
        Ok(ServerLaunchSpec { state, executable: program, arguments })
    }
}

/// The exit of a server's process.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ServerExitEvent {
    pub server: ServerId,
    pub process: u32,
    /// The exit status, which is unknown for adopted processes.
    pub status: Option<ExitStatus>,
}

/// Why a server could not be started or adopted.
#[derive(Debug)]
pub enum SpawnError {
    /// The server is not listed in the configuration.
    Unlisted { server: ServerId },
    /// An unknown process holds the server's state directory lock.
    Held { server: ServerId, state: PathBuf },
    /// The server's state directory cannot be used.
    State { server: ServerId, error: StateDirError },
    /// The process could not be spawned.
    Start { server: ServerId, executable: PathBuf, error: io::Error },
}

impl fmt::Display for SpawnError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SpawnError::Unlisted { server } => write!(
                f,
                "cannot start server {}: it is not listed in the configuration; add the server and \
                 restart the metaserver",
                server.0
            ),
            SpawnError::Held { server, state } => write!(
                f,
                "cannot start server {}: its state directory {} is locked by a process that the \
                 metaserver did not start; stop that process",
                server.0,
                state.display()
            ),
            SpawnError::State { server, error } => {
                write!(f, "cannot start server {}: {error}", server.0)
            }
            SpawnError::Start { server, executable: program, error } => write!(
                f,
                "cannot start server {}: cannot execute {} ({error}); check that the binary exists \
                 and is executable, and check the process limit",
                server.0,
                program.display()
            ),
        }
    }
}

impl std::error::Error for SpawnError {}

/// The path of this process's binary, or `argv[0]` without /proc. It is cached, because after an
/// upgrade /proc names the deleted file of the old version.
pub(super) fn current_executable() -> io::Result<PathBuf> {
    static EXECUTABLE: OnceLock<PathBuf> = OnceLock::new();
    if let Some(known) = EXECUTABLE.get() {
        return Ok(known.clone());
    }
    let found = std::env::current_exe().or_else(|error| {
        let called = std::env::args_os().next().map(PathBuf::from).ok_or(error)?;
        // A bare name is looked up in PATH again.
        if called.components().count() > 1 { std::path::absolute(called) } else { Ok(called) }
    })?;
    Ok(EXECUTABLE.get_or_init(|| found).clone())
}

/// A process that is watched until its exit is reported.
struct WatchedProcess {
    process: u32,
    end: ExitDetector,
}

/// How a process's exit is detected.
enum ExitDetector {
    /// A child: its pidfd, its handle, and its exit status if it has already been reaped.
    Child(AsyncFd<OwnedFd>, Child, Option<ExitStatus>),
    /// The pidfd of an adopted process, which another process reaps.
    Other(AsyncFd<OwnedFd>),
    /// For an invisible process: fires once its state directory lock is free.
    Lock(oneshot::Receiver<()>),
}

/// Starts, adopts and watches the listed servers, with at most one process each.
///
/// All methods must be called on a tokio runtime with IO, which may be single-threaded.
pub struct ServerSpawner {
    launches: BTreeMap<ServerId, ServerLaunchSpec>,
    watches: BTreeMap<ServerId, WatchedProcess>,
}

impl ServerSpawner {
    #[must_use]
    pub fn new(launches: BTreeMap<ServerId, ServerLaunchSpec>) -> ServerSpawner {
        ServerSpawner { launches, watches: BTreeMap::new() }
    }

    /// Adds a server that can be started, or changes how it is started from now on.
    pub fn list(&mut self, server: ServerId, launch: ServerLaunchSpec) {
        self.launches.insert(server, launch);
    }

    /// Starts watching `server` if it is running, and returns its PID. `None` if no process is
    /// visible and the state directory is unlocked. This is idempotent.
    pub fn adopt(&mut self, server: ServerId) -> Result<Option<u32>, SpawnError> {
        if let Some(watch) = self.watches.get(&server) {
            return Ok(Some(watch.process));
        }
        let launch = self.launches.get(&server).ok_or(SpawnError::Unlisted { server })?;
        let state = &launch.state;
        // An invisible process is not an error, because the lock decides.
        let seen =
            [PROCESS, SPAWNED].iter().find_map(|name| find(&state.join(name)).ok().flatten());
        let (process, end) = match seen {
            Some((process, handle)) => (process, ExitDetector::Other(handle)),
            None => {
                let refused = |error| SpawnError::State { server, error };
                if !state.is_dir() || StateDir::take(state).map_err(refused)?.is_some() {
                    return Ok(None);
                }
                let holder = UniqueProcessId::read(&state.join(PROCESS)).ok().flatten();
                let held = || SpawnError::Held { server, state: state.clone() };
                let process = holder.ok_or_else(held)?.process;
                (process, ExitDetector::Lock(proof::until_free(state).map_err(|_| held())?))
            }
        };
        self.watches.insert(server, WatchedProcess { process, end });
        Ok(Some(process))
    }

    /// Proves that `member`, which `process` registered, is dead. No other process can use its
    /// state directory until the result is dropped.
    ///
    /// # Errors
    /// The server may be alive.
    pub fn prove_dead(&self, member: Member, process: u32) -> Result<StateDir, DeathUnproven> {
        let launch = self.launches.get(&member.server);
        let launch = launch.expect("the server is listed in the configuration");
        proof::prove_dead(&launch.state, member, process)
    }

    /// Locks the state directory of `server`, or returns `None` if another process holds it.
    pub fn hold(&self, server: ServerId) -> Result<Option<StateDir>, SpawnError> {
        let launch = self.launches.get(&server).ok_or(SpawnError::Unlisted { server })?;
        StateDir::take(&launch.state).map_err(|error| SpawnError::State { server, error })
    }

    /// Adopts the running process of `server`, or else spawns one. Returns its PID.
    pub fn start(&mut self, server: ServerId) -> Result<u32, SpawnError> {
        if let Some(process) = self.adopt(server)? {
            return Ok(process);
        }
        let launch = self.launches.get(&server).ok_or(SpawnError::Unlisted { server })?;
        // The lock is released immediately, because the new process takes it.
        if self.hold(server)?.is_none() {
            return Err(SpawnError::Held { server, state: launch.state.clone() });
        }
        let watch = spawn(launch).map_err(|error| {
            let program = launch.executable.clone();
            SpawnError::Start { server, executable: program, error }
        })?;
        let process = watch.process;
        self.watches.insert(server, watch);
        Ok(process)
    }

    /// Reaps all exited children, including those that this process did not spawn. It may have
    /// inherited children through `exec`, or be PID 1 of a container, which adopts all orphans.
    pub fn reap(&mut self) {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            let status = ExitStatus::from_raw(status.as_raw());
            for watch in self.watches.values_mut() {
                if let ExitDetector::Child(_, child, ended) = &mut watch.end
                    && child.id() == pid.as_raw_nonzero().get().cast_unsigned()
                {
                    *ended = Some(status);
                }
            }
        }
    }

    /// Waits until any watched process exits, or forever if there is none. Each exit is reported
    /// once. The future is cancel safe.
    pub async fn exited(&mut self) -> ServerExitEvent {
        poll_fn(|context| self.poll_exited(context)).await
    }

    fn poll_exited(&mut self, context: &mut Context<'_>) -> Poll<ServerExitEvent> {
        let ended = self.watches.iter_mut().find_map(|(&server, watch)| {
            let Poll::Ready(status) = watch.poll_ended(context) else { return None };
            Some(ServerExitEvent { server, process: watch.process, status })
        });
        let Some(exited) = ended else { return Poll::Pending };
        self.watches.remove(&exited.server);
        Poll::Ready(exited)
    }
}

impl WatchedProcess {
    fn poll_ended(&mut self, context: &mut Context<'_>) -> Poll<Option<ExitStatus>> {
        loop {
            let (handle, child) = match &mut self.end {
                // The waiting thread always sends before it exits.
                ExitDetector::Lock(free) => return Pin::new(free).poll(context).map(|_| None),
                ExitDetector::Other(handle) => (handle, None),
                ExitDetector::Child(handle, child, ended) => (handle, Some((child, ended))),
            };
            let ready = ready!(handle.poll_read_ready(context));
            let mut guard = ready.expect("the runtime outlives its spawner");
            let Some((child, ended)) = child else { return Poll::Ready(None) };
            if ended.is_some() {
                return Poll::Ready(*ended);
            }
            // Reaping removes the dead child from the process table.
            match child.try_wait() {
                Ok(Some(status)) => return Poll::Ready(Some(status)),
                Ok(None) => guard.clear_ready(),
                // The child was reaped elsewhere, so it has exited.
                Err(_) => return Poll::Ready(None),
            }
        }
    }
}

/// The PID and pidfd of the process in a PID file, if that process is alive.
fn find(path: &Path) -> io::Result<Option<(u32, AsyncFd<OwnedFd>)>> {
    let Some(record) = UniqueProcessId::read(path)? else { return Ok(None) };
    let Some(handle) = record.handle()? else { return Ok(None) };
    Ok(Some((record.process, watched(handle)?)))
}

fn watched(handle: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    #[expect(
        deprecated,
        reason = "its successor is unsafe code; what that asks for, one descriptor that stays \
                  open, an owned one gives by its type"
    )]
    AsyncFd::with_interest(handle, Interest::READABLE)
}

fn spawn(launch: &ServerLaunchSpec) -> io::Result<WatchedProcess> {
    let mut command = Command::new(&launch.executable);
    command.args(&launch.arguments).stdin(Stdio::null()).process_group(0);
    for name in notify::ENVIRONMENT.into_iter().chain(PROCESS_OVERRIDES) {
        command.env_remove(name);
    }
    match open_log(&launch.state).and_then(|log| Ok((log.try_clone()?, log))) {
        Ok((out, log)) => command.stdout(out).stderr(log),
        Err(error) => {
            let state = launch.state.display();
            tracing::warn!(
                "cannot open the log file in {state}; starting the server without it: {error}"
            );
            command.stdout(Stdio::null()).stderr(Stdio::null())
        }
    };
    let mut child = command.spawn()?;
    match record(&child, &launch.state) {
        Ok(handle) => Ok(WatchedProcess {
            process: child.id(),
            end: ExitDetector::Child(handle, child, None),
        }),
        Err(error) => {
            // This child's exit would never be detected, so it must not run.
            child.kill()?;
            child.wait()?;
            Err(error)
        }
    }
}

/// Opens the log in the directory `state` for a new process, rotating it if necessary.
fn open_log(state: &Path) -> io::Result<File> {
    let path = state.join(LOG);
    match fs::metadata(&path) {
        Ok(log) if log.len() > LOG_BYTES_MAX => {
            // The rotated log would look like a user's file (see `ownership`) if no server has run
            // long enough to leave a marker.
            persist::write_spare(&state.join(SPAWNED), b"", FileReadPermission::All)?;
            fs::rename(&path, state.join(LOG_BEFORE))?;
        }
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    File::options().create(true).append(true).open(path)
}

/// Writes the PID file of a new child, and opens its pidfd. A child keeps its PID until it is
/// reaped, so the pidfd refers to the child even if it has already exited.
fn record(child: &Child, state: &Path) -> io::Result<AsyncFd<OwnedFd>> {
    // The PID file is only a hint until the child holds its lock, so the child runs even without
    // /proc or disk space.
    let written = UniqueProcessId::of(child.id())
        .and_then(|found| found.map_or(Ok(()), |record| record.write(&state.join(SPAWNED))));
    if let Err(error) = written {
        tracing::debug!(
            process = child.id(),
            "cannot record the process ID of a spawned server: {error}"
        );
    }
    let pid = rustix::process::Pid::from_child(child);
    watched(rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty())?)
}
