//! One executor: a child process that runs this binary, and the socket to it.
//!
//! The child inherits no file, no environment variable and no working directory.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use rustix::buffer::spare_capacity;
use rustix::io::read;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::de::DeserializeOwned;
use tandem_protocol::message::ToExecutor;
use tandem_protocol::wire::executor::{self, EXECUTOR_ARGUMENT, MESSAGE_BYTES_MAX, Started};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;

use super::affinity::{ExecutorThread, Turn, are_turns_over, yield_if_due};

/// After an upgrade, this is still the binary that the server runs.
const OWN_BINARY: &str = "/proc/self/exe";

/// Most messages fit in one read of this size.
const READ_BYTES: usize = 16 << 10;

/// Dropping this kills the process.
pub struct ExecutorProcess {
    socket: UnixStream,
    /// What has arrived of the next message.
    input: Vec<u8>,
    /// `reap_children` reaps the process, after which another one may get its PID.
    pidfd: OwnedFd,
    /// `None` until the process has started.
    thread: Option<ExecutorThread>,
}

impl ExecutorProcess {
    /// Starts a process, and waits until it has entered its sandbox.
    pub async fn start() -> io::Result<ExecutorProcess> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let socket = UnixStream::from_std(ours)?;
        let mut command = Command::new(OWN_BINARY);
        command.arg0("tandem").arg(EXECUTOR_ARGUMENT).env_clear().current_dir("/");
        // A signal to the server's process group must not end a script that is still running.
        command.process_group(0);
        command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).stderr(Stdio::null());
        // Loading the binary may wait for the disk.
        let spawn = move || -> io::Result<OwnedFd> {
            Ok(pidfd_open(Pid::from_child(&command.spawn()?), PidfdFlags::empty())?)
        };
        let pidfd = spawn_blocking(spawn).await??;
        let mut process = ExecutorProcess { socket, input: Vec::new(), pidfd, thread: None };
        let thread = process.receive::<Started>(&mut None).await?.map_err(io::Error::other)?;
        process.thread = Pid::from_raw(thread.max(0)).map(ExecutorThread::new);
        Ok(process)
    }

    /// Sends a message. If this is still the executor's turn, it has usually answered afterwards.
    pub async fn send(&mut self, message: &ToExecutor, turn: &mut Option<Turn>) -> io::Result<()> {
        yield_if_due(turn).await;
        if let (None, Some(thread)) = (&turn, &mut self.thread) {
            *turn = thread.start_turn(&self.pidfd);
        }
        let frame = executor::encode(message);
        // `write_all` reports an error.
        let sent = self.socket.try_write(&frame).unwrap_or(0);
        if sent < frame.len() {
            self.release(turn);
            self.socket.write_all(&frame[sent..]).await?;
        }
        Ok(())
    }

    /// Blocks briefly during a turn, and ends the turn before it waits for longer.
    pub async fn receive<T: DeserializeOwned>(&mut self, turn: &mut Option<Turn>) -> io::Result<T> {
        let invalid = || io::Error::new(io::ErrorKind::InvalidData, "it sent an invalid message");
        loop {
            let prefix = self.input.first_chunk();
            let end = executor::LENGTH_BYTES + prefix.map_or(0, |it| executor::length(*it));
            if end > executor::LENGTH_BYTES + MESSAGE_BYTES_MAX {
                return Err(invalid());
            }
            if let Some(body) = self.input.get(executor::LENGTH_BYTES..end) {
                let message = executor::decode(body).ok_or_else(invalid);
                self.input.drain(..end);
                self.input.shrink_to(READ_BYTES);
                return message;
            }
            self.input.reserve(end.max(READ_BYTES) - self.input.len());
            // A message that arrives in pieces must not prolong the turn.
            let may_block = self.input.is_empty() || !are_turns_over();
            if turn.as_ref().is_some_and(|turn| may_block && turn.has_answer(&self.socket))
                && read(&self.socket, spare_capacity(&mut self.input)).is_ok_and(|count| count > 0)
            {
                continue;
            }
            self.release(turn);
            if self.socket.read_buf(&mut self.input).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    fn release(&mut self, turn: &mut Option<Turn>) {
        if let (Some(turn), Some(thread)) = (turn.take(), &mut self.thread) {
            thread.release(&self.pidfd, turn);
        }
    }
}

impl Drop for ExecutorProcess {
    fn drop(&mut self) {
        // The process may have exited.
        let _ = pidfd_send_signal(&self.pidfd, Signal::KILL);
    }
}
