//! Finds and signals a cluster's processes through /proc.
//!
//! A PID may be reused, so code that signals or waits opens a pidfd first, and then checks the
//! command line again.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tandem_protocol::types::ServerId;

/// The role of a process in its cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum Role {
    Meta,
    /// A standby metaserver; IDs start at 2.
    Standby(u16),
    Server(ServerId),
    Client,
}

/// A process that runs with a cluster's `cluster.toml`.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct Process {
    pub role: Role,
    pub pid: i32,
}

impl Process {
    /// All processes that were started with `--config` and the path `config`.
    ///
    /// # Errors
    /// The kernel's list of processes cannot be read.
    pub fn all(config: &Path) -> Result<Vec<Process>> {
        let entries = std::fs::read_dir("/proc").context("reading the processes in /proc")?;
        let mut found: Vec<Process> = entries
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
            .filter_map(|pid| Process::from_pid(pid, config))
            .collect();
        found.sort_unstable();
        Ok(found)
    }

    /// The process `pid`, if it is running and belongs to the cluster.
    fn from_pid(pid: i32, config: &Path) -> Option<Process> {
        let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let arguments: Vec<&str> =
            line.split(|&it| it == 0).filter_map(|it| std::str::from_utf8(it).ok()).collect();
        if value(&arguments, "--config").is_none_or(|it| Path::new(it) != config) {
            return None;
        }
        let role = match value(&arguments, "--role")? {
            "meta" => match value(&arguments, "--id") {
                Some(id) => Role::Standby(id.parse().ok()?),
                None => Role::Meta,
            },
            "server" => Role::Server(ServerId(value(&arguments, "--id")?.parse().ok()?)),
            "client" => Role::Client,
            _ => return None,
        };
        Some(Process { role, pid })
    }

    /// Sends SIGKILL and waits for the exit. Succeeds if the process has already exited.
    ///
    /// # Errors
    /// The process cannot be signalled, or is still running after `timeout`.
    pub fn kill(self, config: &Path, timeout: Duration) -> Result<()> {
        Process::signal_all(&[self], config, Signal::KILL, timeout)
    }

    /// Sends `signal` to all `processes`, then waits until all have exited.
    ///
    /// # Errors
    /// A process cannot be signalled, or is still running after `timeout`.
    pub(crate) fn signal_all(
        processes: &[Process],
        config: &Path,
        signal: Signal,
        timeout: Duration,
    ) -> Result<()> {
        let mut held = Vec::new();
        for process in processes {
            held.extend(process.open_pidfd(config)?.map(|pidfd| (*process, pidfd)));
        }
        held.iter().try_for_each(|(it, pidfd)| it.send(pidfd, signal))?;
        held.iter().try_for_each(|(it, pidfd)| it.wait(pidfd, timeout))
    }

    /// Sends SIGTERM and waits for the exit.
    ///
    /// # Errors
    /// The process cannot be signalled, or is still running after `timeout`.
    pub fn terminate(self, config: &Path, timeout: Duration) -> Result<()> {
        Process::signal_all(&[self], config, Signal::TERM, timeout)
    }

    /// Stops the process's threads (SIGSTOP) until `resume`.
    ///
    /// # Errors
    /// The process may not be signalled.
    pub fn pause(self, config: &Path) -> Result<()> {
        self.signal(config, Signal::STOP)
    }

    /// Continues the process after `pause`.
    ///
    /// # Errors
    /// The process may not be signalled.
    pub fn resume(self, config: &Path) -> Result<()> {
        self.signal(config, Signal::CONT)
    }

    /// Sends SIGHUP, which reloads the certificates.
    ///
    /// # Errors
    /// The process cannot be signalled.
    pub fn send_sighup(self, config: &Path) -> Result<()> {
        self.signal(config, Signal::HUP)
    }

    fn signal(self, config: &Path, signal: Signal) -> Result<()> {
        let Some(pidfd) = self.open_pidfd(config)? else { return Ok(()) };
        self.send(&pidfd, signal)
    }

    /// Sends a signal. Succeeds if the process has already exited.
    fn send(self, pidfd: &OwnedFd, signal: Signal) -> Result<()> {
        match pidfd_send_signal(pidfd, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => bail!("process {} cannot be signalled: {error}", self.pid),
        }
    }

    fn wait(self, pidfd: &OwnedFd, timeout: Duration) -> Result<()> {
        let timespec = Timespec::try_from(timeout).context("a wait of this length")?;
        let mut exit = [PollFd::new(pidfd, PollFlags::IN)];
        if poll(&mut exit, Some(&timespec)).context("waiting for a process to exit")? == 0 {
            bail!("process {} is still running after {timeout:?}", self.pid);
        }
        Ok(())
    }

    /// A pidfd for exactly this process; none if it has exited.
    fn open_pidfd(self, config: &Path) -> Result<Option<OwnedFd>> {
        let pid = Pid::from_raw(self.pid).context("a process number is positive")?;
        match pidfd_open(pid, PidfdFlags::empty()) {
            Ok(pidfd) => {
                Ok(Process::from_pid(self.pid, config).filter(|it| *it == self).map(|_| pidfd))
            }
            Err(Errno::SRCH) => Ok(None),
            Err(error) => bail!("process {} cannot be watched: {error}", self.pid),
        }
    }
}

/// The value after `name`, or after `name=`.
fn value<'a>(arguments: &[&'a str], name: &str) -> Option<&'a str> {
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        if *argument == name {
            return rest.next().copied();
        }
        if let Some(value) = argument.strip_prefix(name).and_then(|it| it.strip_prefix('=')) {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    //! Goal: a cluster's processes are found by their `--config`, and are reliably killed.
    //! Method: shells that block on their input stand in for the product.

    use std::process::{Child, Command, Stdio};

    use super::*;
    use crate::wait;

    const TIMEOUT: Duration = Duration::from_secs(10);

    /// A process with the product's arguments that reads its standard input to the end.
    fn stand_in(config: &str, role: &[&str]) -> Child {
        Command::new("sh")
            .args(["-c", "read line; exit 0", "tandem", "--config", config])
            .args(role)
            .stdin(Stdio::piped())
            .spawn()
            .expect("a shell")
    }

    #[test]
    fn processes_are_found_by_their_config_and_killed() {
        let config = format!("/nowhere/{}/cluster.toml", std::process::id());
        let path = Path::new(&config);
        let mut meta = stand_in(&config, &["--role", "meta"]);
        let mut server = stand_in(&config, &["--role=server", "--id=2"]);
        let mut unrelated = stand_in("/nowhere/else.toml", &["--role", "meta"]);
        // A new process briefly has no command line.
        let found = wait::until("both processes", TIMEOUT, || {
            let found = Process::all(path).map_err(|error| format!("{error:#}"))?;
            if found.len() < 2 { Err(format!("{found:?}")) } else { Ok(found) }
        });
        let found = found.expect("both were started");
        let roles: Vec<Role> = found.iter().map(|it| it.role).collect();
        assert_eq!(roles, [Role::Meta, Role::Server(ServerId(2))]);
        for process in found {
            process.kill(path, TIMEOUT).expect("killed");
            process.kill(path, TIMEOUT).expect("killing the dead is fine");
        }
        assert_eq!(Process::all(path).expect("a list"), []);
        assert!(!meta.wait().expect("a child").success());
        assert!(!server.wait().expect("a child").success());
        assert!(unrelated.try_wait().expect("a child").is_none(), "a stranger was killed");
        drop(unrelated.stdin.take());
        assert!(unrelated.wait().expect("a child").success());
    }
}
