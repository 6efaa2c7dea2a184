//! The process that the user starts as `tandem lock`: it forwards signals to the keeper, and kills
//! the command if the keeper dies or hangs.
//!
//! It has one thread and no connection, and prints nothing while a command runs, so that nothing
//! can block it.

use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use nix::sys::signal::{self, SigSet};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, wait};
use tandem_os::clock;
use tandem_protocol::time::{Span, Time};
use tandem_server::process::descendants::DescendantProcesses;
use tandem_server::process::relay::SignalForwarder;
use tandem_server::{Exit, print_stderr};

use super::job::exit_code;
use super::keeper::{self, ABRUPT_GRACE_MAX};
use super::link::{self, PipeFromKeeper};
use crate::signals::stop_signals_for_command;

/// `poll` does not count the time during which the machine is suspended, so it waits no longer.
const POLL_MAX: Span = Span::from_millis(100);

/// Runs this binary again with the same arguments, as the keeper, and returns its exit code. No
/// other thread may have been started. Returns none in the keeper itself.
#[must_use]
pub(super) fn supervise() -> Option<Exit> {
    if std::env::var_os(link::VARIABLE).is_some() {
        return None;
    }
    let supervised = LockKeeperSupervisor::start().and_then(LockKeeperSupervisor::run);
    Some(supervised.unwrap_or_else(|error| {
        print_stderr(format_args!("tandem: cannot supervise the command: {error}"));
        Exit::Usage
    }))
}

struct LockKeeperSupervisor {
    descendants: DescendantProcesses,
    signals: SignalFd,
    link: PipeFromKeeper,
    keeper: Pid,
    /// The keeper's exit status, once it has exited.
    status: Option<ExitStatus>,
}

impl LockKeeperSupervisor {
    fn start() -> io::Result<LockKeeperSupervisor> {
        let descendants = DescendantProcesses::track()?;
        let mut mask = SigSet::from(signal::SIGCHLD);
        for stop in stop_signals_for_command() {
            mask.add(signal::Signal::try_from(stop.as_raw())?);
        }
        mask.thread_block()?;
        let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        let mut command = Command::new("/proc/self/exe");
        command.arg0(keeper::NAME.to_string_lossy().as_ref()).args(std::env::args_os().skip(1));
        let (link, child) = PipeFromKeeper::spawn(&mut command)?;
        let keeper = Pid::from_child(&child);
        Ok(LockKeeperSupervisor { descendants, signals, link, keeper, status: None })
    }

    fn run(mut self) -> io::Result<Exit> {
        loop {
            // The clock is read first: a pause after it must not make a fresh deadline look old.
            let now = clock::now();
            match (self.status, self.link.deadline()) {
                (Some(status), None) => return Ok(exit_without_command(status)),
                (Some(status), Some(deadline)) => return self.replace_keeper(status, deadline),
                (None, Some(deadline)) if deadline <= now => {
                    self.descendants.kill()?;
                    print_stderr(
                        "tandem: the lock was not renewed in time; the command was killed",
                    );
                    let killed = ExitStatus::from_raw(Signal::KILL.as_raw());
                    return Ok(Exit::Command(exit_code(killed)));
                }
                (None, deadline) => self.step(deadline)?,
            }
        }
    }

    /// Stops the command of a keeper that has died.
    fn replace_keeper(mut self, status: ExitStatus, deadline: Time) -> io::Result<Exit> {
        let deadline = deadline.min(clock::now() + ABRUPT_GRACE_MAX);
        if clock::now() < deadline {
            let mut relay = SignalForwarder::start(&self.descendants, Signal::TERM)?;
            while clock::now() < deadline && !self.descendants.is_empty()? {
                self.step(Some(deadline))?;
                relay.reach_orphans(&self.descendants)?;
            }
        }
        self.descendants.kill()?;
        print_stderr(format_args!(
            "tandem: the process that renews the lock has died ({status}); the command was stopped"
        ));
        Ok(Exit::Unknown)
    }

    /// Waits for a signal, a message or the deadline. Then forwards signals and reaps children.
    fn step(&mut self, deadline: Option<Time>) -> io::Result<()> {
        let left = deadline.map(|it| Duration::from(it.since(clock::now()).min(POLL_MAX)));
        let timeout = left.and_then(|it| Timespec::try_from(it).ok());
        let mut sources =
            [PollFd::new(&self.signals, PollFlags::IN), PollFd::new(&self.link, PollFlags::IN)];
        match poll(&mut sources, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        while let Some(received) = self.signals.read_signal()? {
            let signal = i32::try_from(received.ssi_signo).ok().and_then(Signal::from_named_raw);
            let Some(signal) = signal.filter(|&it| it != Signal::CHILD) else { continue };
            // The terminal sends Ctrl-C and Ctrl-\ to the whole foreground process group, which
            // includes the keeper until the command starts, and then the command unless it has
            // left the group, as `timeout` does.
            let is_typed = received.ssi_code == nix::libc::SI_KERNEL && signal != Signal::HUP;
            if is_typed {
                self.descendants.signal_other_groups(signal, self.keeper, self.link.command())?;
            } else if self.status.is_none() {
                kill_process(self.keeper, signal)?;
            }
        }
        while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG) {
            if child == self.keeper {
                self.status = Some(ExitStatus::from_raw(status.as_raw()));
            }
        }
        Ok(())
    }
}

/// The exit for a keeper that has exited while no command was running.
fn exit_without_command(keeper: ExitStatus) -> Exit {
    match keeper.signal().map(Signal::from_named_raw) {
        None => Exit::Command(exit_code(keeper)),
        // The signal ended the wait before the keeper had installed its handlers.
        Some(Some(Signal::TERM | Signal::INT | Signal::HUP | Signal::QUIT)) => Exit::Unavailable,
        Some(_) => {
            print_stderr(format_args!(
                "tandem: the process that acquires and renews the lock has died ({keeper})"
            ));
            Exit::Unknown
        }
    }
}
