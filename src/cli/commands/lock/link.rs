//! The pipe through which the keeper sends its deadline to the supervisor.
//!
//! A message is the time by which the command must be dead, or `DISARMED`, and the command's
//! process id, or 0. Only the latest message counts. Messages are shorter than `PIPE_BUF`, so they
//! are written and read atomically.

use std::fs::File;
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::process::{Child, Command};

use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio, ioctl_fionread};
use rustix::process::{Pid, Signal, getpid, getppid, set_parent_process_death_signal};
use tandem_protocol::time::Time;

/// In the keeper's environment: the supervisor's process id and the pipe's descriptor.
pub(super) const VARIABLE: &str = "TANDEM_LOCK_SUPERVISOR";

/// The message that no command is running. Later deadlines are rounded down to differ from it.
const DISARMED: u64 = u64::MAX;

const MESSAGE_BYTES: usize = size_of::<u64>() + size_of::<i32>();

/// The keeper discards the oldest messages beyond this, because a supervisor that was stopped by
/// Ctrl-Z reads none. A pipe holds at least 4,096 bytes.
const BACKLOG_BYTES_MAX: u64 = 256;

/// The supervisor's end.
pub(super) struct PipeFromKeeper {
    pipe: PipeReader,
    /// Keeps the pipe from reporting its end, which would wake the supervisor in a loop.
    _writer: io::PipeWriter,
    deadline: Option<Time>,
    command: Option<Pid>,
}

impl PipeFromKeeper {
    /// Starts the keeper with the other end.
    pub(super) fn spawn(keeper: &mut Command) -> io::Result<(PipeFromKeeper, Child)> {
        let (pipe, writer) = io::pipe()?;
        ioctl_fionbio(&pipe, true)?;
        fcntl_setfd(&writer, FdFlags::empty())?;
        let child = keeper.env(VARIABLE, format!("{} {}", getpid(), writer.as_raw_fd())).spawn()?;
        Ok((PipeFromKeeper { pipe, _writer: writer, deadline: None, command: None }, child))
    }

    /// The keeper's latest deadline; none while no command is running.
    pub(super) fn deadline(&mut self) -> Option<Time> {
        self.receive();
        self.deadline
    }

    /// The command's process id, once it has started.
    pub(super) fn command(&mut self) -> Option<Pid> {
        self.receive();
        self.command
    }

    fn receive(&mut self) {
        let mut message = [0; MESSAGE_BYTES];
        while self.pipe.read_exact(&mut message).is_ok() {
            let [deadline @ .., a, b, c, d] = message;
            self.deadline =
                Some(u64::from_le_bytes(deadline)).filter(|&it| it != DISARMED).map(Time);
            self.command = Pid::from_raw(i32::from_le_bytes([a, b, c, d]));
        }
    }
}

impl AsFd for PipeFromKeeper {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pipe.as_fd()
    }
}

/// The keeper's end.
pub(super) struct PipeToSupervisor {
    pipe: File,
    supervisor: Pid,
    command: Option<Pid>,
}

impl PipeToSupervisor {
    /// Takes over the inherited end, and asks for SIGTERM when the supervisor dies.
    pub(super) fn open() -> io::Result<PipeToSupervisor> {
        let parse = |text: String| {
            let (supervisor, descriptor) = text.split_once(' ')?;
            Some((Pid::from_raw(supervisor.parse().ok()?)?, descriptor.parse::<RawFd>().ok()?))
        };
        set_parent_process_death_signal(Some(Signal::TERM))?;
        let (supervisor, descriptor) = std::env::var(VARIABLE)
            .ok()
            .and_then(parse)
            .filter(|&(supervisor, _)| getppid() == Some(supervisor))
            .ok_or_else(|| {
                io::Error::other(format!("{VARIABLE} does not identify a parent process"))
            })?;
        // Reopening gives an owned descriptor that the command does not inherit.
        let path = format!("/proc/self/fd/{descriptor}");
        let pipe = File::options().read(true).write(true).open(path)?;
        nix::unistd::close(descriptor)?;
        ioctl_fionbio(&pipe, true)?;
        Ok(PipeToSupervisor { pipe, supervisor, command: None })
    }

    pub(super) fn is_supervisor_alive(&self) -> bool {
        getppid() == Some(self.supervisor)
    }

    /// Names the command in all later messages.
    pub(super) fn set_command(&mut self, command: Pid) {
        self.command = Some(command);
    }

    /// Has the supervisor kill the keeper and the command at `deadline`; none cancels that.
    pub(super) fn set_deadline(&mut self, deadline: Option<Time>) -> io::Result<()> {
        let deadline = deadline.map_or(DISARMED, |it| it.0.min(DISARMED - 1)).to_le_bytes();
        let mut message = [&deadline[..], &Pid::as_raw(self.command).to_le_bytes()].concat();
        self.pipe.write_all(&message)?;
        if ioctl_fionread(&self.pipe)? > BACKLOG_BYTES_MAX {
            // This fails if the supervisor has just emptied the pipe.
            let _ = self.pipe.read_exact(&mut message);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a supervisor that was stopped for long finds the latest deadline.
    //! Method: more messages than a pipe holds are sent before any is read.

    use super::*;

    #[test]
    fn the_latest_deadline_survives_a_long_backlog() {
        let (pipe, writer) = io::pipe().expect("a pipe");
        let path = format!("/proc/self/fd/{}", writer.as_raw_fd());
        let end = File::options().read(true).write(true).open(path).expect("/proc is mounted");
        ioctl_fionbio(&pipe, true).and(ioctl_fionbio(&end, true)).expect("they are pipes");
        let mut keeper = PipeToSupervisor { pipe: end, supervisor: getpid(), command: None };
        let mut supervisor =
            PipeFromKeeper { pipe, _writer: writer, deadline: None, command: None };
        for time in 0..=20_000 {
            keeper.set_deadline(Some(Time(time))).expect("the pipe is not full");
        }
        assert_eq!(supervisor.deadline(), Some(Time(20_000)));
        assert_eq!(supervisor.deadline(), Some(Time(20_000)));
        keeper.set_deadline(None).expect("the pipe is not full");
        assert_eq!(supervisor.deadline(), None);
    }
}
