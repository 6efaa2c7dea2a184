//! The command that runs under a lock, with all processes that it starts.
//!
//! Without a terminal the command runs in a separate process group. At a terminal it stays in the
//! caller's group, so that the shell's job control and the other commands of a pipeline work as
//! they do without `lock`. In both cases the keeper moves to a new session, where Ctrl-Z and
//! signals to the caller's group do not reach it.

use std::fs::File;
use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, setsid, wait};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_server::print_stderr;
use tandem_server::process::descendants::{DescendantProcesses, UnixSessionId, own_session};
use tandem_server::process::relay::SignalForwarder;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

/// How often the processes are checked after a signal or the command's exit: neither `setsid` nor
/// the adoption of an orphan raises SIGCHLD.
const RECHECK: Duration = Duration::from_millis(200);

/// A shorter wait for those processes is not reported.
const QUIET_WAIT: Span = Span::from_millis(2_000);

pub(super) struct LockedProcessTree {
    descendants: DescendantProcesses,
    child_exits: unix::Signal,
    command: Pid,
    /// The session in which the command started.
    session: UnixSessionId,
    /// The command's exit status, once it has exited.
    status: Option<ExitStatus>,
    /// When to report that other processes have outlived the command.
    report_at: Option<Time>,
    is_signalled: bool,
    /// The latest signal.
    relay: Option<SignalForwarder>,
}

impl LockedProcessTree {
    pub(super) fn start(
        descendants: DescendantProcesses,
        command: &mut Command,
    ) -> io::Result<LockedProcessTree> {
        let child_exits = unix::signal(SignalKind::child())?;
        let has_terminal = File::open("/dev/tty").is_ok();
        if !has_terminal {
            setsid()?;
        }
        let session = own_session()?;
        let child = if has_terminal { command.spawn() } else { spawn_in_new_group(command) };
        let command = Pid::from_child(&child?);
        if has_terminal {
            // This fails only in a process group leader, which the keeper is not.
            let _ = setsid();
        }
        Ok(LockedProcessTree {
            descendants,
            child_exits,
            command,
            session,
            status: None,
            report_at: None,
            is_signalled: false,
            relay: None,
        })
    }

    pub(super) fn command(&self) -> Pid {
        self.command
    }

    /// Starts to deliver a signal to all processes; `finished` continues the delivery.
    pub(super) fn signal(&mut self, signal: Signal) -> io::Result<()> {
        self.is_signalled = true;
        self.relay = Some(SignalForwarder::start(&self.descendants, signal)?);
        Ok(())
    }

    pub(super) fn kill(&mut self) -> io::Result<()> {
        self.is_signalled = true;
        self.descendants.kill()
    }

    /// Waits until all processes have exited, and returns the command's status. Daemons, which have
    /// started a session of their own, may stay unless the job was signalled. The future may be
    /// dropped at any point.
    pub(super) async fn finished(&mut self) -> io::Result<ExitStatus> {
        loop {
            let has_children = self.reap()?;
            if let Some(relay) = &mut self.relay {
                relay.reach_orphans(&self.descendants)?;
            } else if self.status.is_none() {
                self.child_exits.recv().await;
                continue;
            }
            if let Some(status) = self.status
                && (!has_children
                    || !(self.is_signalled || self.descendants.any_in(self.session)?))
            {
                return Ok(status);
            }
            if self.report_at.take_if(|at| *at <= clock::now()).is_some() {
                print_stderr(
                    "tandem: the command has exited; the lock is held for the processes it started",
                );
            }
            let _ = timeout(RECHECK, self.child_exits.recv()).await;
        }
    }

    /// Reaps the children that have exited; false if no child is left.
    fn reap(&mut self) -> io::Result<bool> {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((child, status))) if child == self.command && self.status.is_none() => {
                    self.status = Some(ExitStatus::from_raw(status.as_raw()));
                    self.report_at = Some(clock::now() + QUIET_WAIT);
                }
                Ok(Some(_)) => {}
                Ok(None) => return Ok(true),
                Err(Errno::CHILD) => return Ok(false),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Starts `command` in a new process group that a short-lived placeholder leads. The command must
/// not lead it, because a leader cannot call `setsid`. The keeper must not be in it, because
/// scripts signal their whole group with `kill 0`.
fn spawn_in_new_group(command: &mut Command) -> io::Result<Child> {
    let mut placeholder = Command::new("/proc/self/exe");
    placeholder.arg("--version").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut leader = placeholder.process_group(0).spawn()?;
    // The group exists until its leader is reaped.
    let child = command.process_group(Pid::from_child(&leader).as_raw_pid()).spawn();
    // If this fails, the placeholder exits on its own and `LockedProcessTree::reap` reaps it.
    let _ = leader.kill().and_then(|()| leader.wait());
    child
}

/// The exit code that shells report for a status.
pub(super) fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0));
    u8::try_from(code).unwrap_or(u8::MAX)
}
