//! Process management: ownership of state directories, in-place restarts, and spawned servers that
//! outlive the metaserver.
//!
//! Two PID files identify a server's process. The holder of the directory lock writes `process`,
//! and the metaserver that spawned the server writes `spawned`. No crash can therefore leave a
//! running server unknown: a server that is spawned but not yet recorded has not locked its
//! directory, and only one of two servers gets the lock.
//!
//! A process is identified by its PID, start time and boot ID, so a reused PID is never mistaken
//! for the old process. A process that is visible with these values is alive. An invisible process
//! may be alive too, and only the lock proves its death (`proof`).

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use rustix::process::{Pid, PidfdFlags, pidfd_open};
use tandem_os::persist::{self, FileReadPermission, SyncPolicy};

mod copies;
pub mod descendants;
pub mod inherited;
mod installed_binary;
pub mod memory;
pub mod moved_host;
pub mod notify;
pub mod open_files;
mod ownership;
pub mod proof;
pub mod relay;
pub mod restart_check;
pub mod spawner;
pub mod state_dir;

pub use installed_binary::RestartInputs;
pub use proof::DeathUnproven;
pub use spawner::{ServerExitEvent, ServerLaunchSpec, ServerSpawner, SpawnError};
pub use state_dir::{KnownCluster, StateDir, StateDirError, StoredIdentity, StoredLayout};

#[cfg(test)]
mod tests;

/// The environment variable that `restart_in_place` sets.
const RESTARTED: &str = "TANDEM_RESTARTED";

type ConfigCheck = Box<dyn Fn() -> Result<RestartInputs, String> + Send + Sync>;

/// See `set_config_check`.
static CONFIG_CHECK: OnceLock<ConfigCheck> = OnceLock::new();

/// The log file of a spawned server in its state directory.
#[must_use]
pub fn log_in(state: &Path) -> PathBuf {
    state.join(state_dir::LOG)
}

/// Caches the path of this process's binary for `restart_in_place`. After an upgrade, /proc would
/// name the deleted file.
pub fn record_executable() {
    // `restart_in_place` reports the error.
    let _ = spawner::current_executable();
}

/// Sets how `check_restart` validates the configuration that a restart would load. Later calls are
/// ignored.
pub fn set_config_check(check: impl Fn() -> Result<RestartInputs, String> + Send + Sync + 'static) {
    CONFIG_CHECK.get_or_init(|| Box::new(check));
}

/// Checks that `restart_in_place` would succeed, and returns the version that would run.
///
/// # Errors
/// The configuration is invalid, or the installed binary could not start. The message says why.
pub fn check_restart() -> Result<String, String> {
    let inputs = CONFIG_CHECK.get().map(|check| check()).transpose();
    let inputs = inputs.map_err(|error| format!("its configuration is invalid: {error}"))?;
    let program = spawner::current_executable()
        .map_err(|error| format!("the installed binary cannot be run: {error}"))?;
    installed_binary::check(&program, inputs.as_ref()).map_err(|error| format!("{error:#}"))
}

/// Re-executes the installed binary with the same arguments and PID. Returns only on failure.
#[must_use]
pub fn restart_in_place() -> io::Error {
    match spawner::current_executable() {
        Ok(program) => {
            Command::new(program).args(std::env::args_os().skip(1)).env(RESTARTED, "1").exec()
        }
        Err(error) => error,
    }
}

/// Whether this process was started by `restart_in_place`.
#[must_use]
pub fn was_restarted() -> bool {
    std::env::var_os(RESTARTED).is_some()
}

/// Identifies a process among all past and future ones of this machine.
#[derive(Clone, Debug, Eq, PartialEq)]
struct UniqueProcessId {
    process: u32,
    /// In clock ticks since the machine's boot.
    started: u64,
    /// The kernel's boot ID.
    boot: String,
}

impl UniqueProcessId {
    /// Describes this process. If /proc is unreadable, only the PID is known, and the record never
    /// matches any process.
    fn own() -> UniqueProcessId {
        let process = std::process::id();
        let nameless = UniqueProcessId { process, started: 0, boot: "unknown".to_owned() };
        UniqueProcessId::of(process).ok().flatten().unwrap_or(nameless)
    }

    /// Describes the process that currently has this PID, or returns `None` if no live process is
    /// visible.
    ///
    /// # Errors
    /// /proc is missing, or belongs to another PID namespace.
    fn of(process: u32) -> io::Result<Option<UniqueProcessId>> {
        let shown = fs::read_link("/proc/self")?;
        if shown.as_os_str() != std::process::id().to_string().as_str() {
            return Err(io::Error::other("/proc belongs to another PID namespace"));
        }
        let stat = match fs::read_to_string(format!("/proc/{process}/stat")) {
            Ok(stat) => stat,
            Err(error) if is_gone(&error) => return Ok(None),
            Err(error) => return Err(error),
        };
        let Some((state, started)) = parse_stat(&stat) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "cannot parse /proc/PID/stat"));
        };
        if matches!(state, "Z" | "X" | "x") {
            return Ok(None);
        }
        Ok(Some(UniqueProcessId { process, started, boot: proof::boot()? }))
    }

    /// A pidfd for exactly this process, or `None` if it is dead.
    fn handle(&self) -> io::Result<Option<OwnedFd>> {
        let Some(pid) = i32::try_from(self.process).ok().and_then(Pid::from_raw) else {
            return Ok(None);
        };
        // The pidfd is opened first: if the PID still refers to this process afterwards, it also
        // did when the pidfd was opened.
        let handle = match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(handle) => handle,
            Err(rustix::io::Errno::SRCH) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let alive = UniqueProcessId::of(self.process)?.as_ref() == Some(self);
        Ok(alive.then_some(handle))
    }

    /// Reads a PID file, or returns `None` if it is missing or malformed. The file is only a hint:
    /// the directory lock excludes a second process.
    fn read(path: &Path) -> io::Result<Option<UniqueProcessId>> {
        match fs::read_to_string(path) {
            Ok(text) => Ok(UniqueProcessId::parse(&text)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(None),
            Err(error) if persist::is_unreadable(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn parse(text: &str) -> Option<UniqueProcessId> {
        let [process, started, boot] = fields(text, ["process", "started", "boot"])?;
        let (process, started) = (process.parse().ok()?, started.parse().ok()?);
        Some(UniqueProcessId { process, started, boot: boot.to_owned() })
    }

    fn text(&self) -> String {
        let UniqueProcessId { process, started, boot } = self;
        format!("process {process}\nstarted {started}\nboot {boot}\n")
    }

    /// Writes the record atomically. It need not survive a reboot.
    fn write(&self, path: &Path) -> io::Result<()> {
        persist::replace(path, &self.text(), FileReadPermission::All, SyncPolicy::Unsynced)
    }
}

/// Whether the process died before or while its file was read.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound
        || rustix::io::Errno::from_io_error(error) == Some(rustix::io::Errno::SRCH)
}

/// Parses the state and start time. The name in parentheses may contain spaces and parentheses.
fn parse_stat(stat: &str) -> Option<(&str, u64)> {
    let (_, rest) = stat.rsplit_once(')')?;
    let mut columns = rest.split_ascii_whitespace();
    let state = columns.next()?;
    // The start time is the 22nd field, the state the third.
    let started = columns.nth(18)?.parse().ok()?;
    Some((state, started))
}

/// The values of a file with lines `name value`. The file must have exactly these names, in this
/// order.
fn fields<'a, const N: usize>(text: &'a str, names: [&str; N]) -> Option<[&'a str; N]> {
    let mut lines = text.lines();
    let mut values = [""; N];
    for (value, name) in values.iter_mut().zip(names) {
        *value = lines.next()?.strip_prefix(name)?.strip_prefix(' ')?;
    }
    lines.next().is_none().then_some(values)
}
