//! One executor: a child process that runs this binary, and the socket to it.
//!
//! The child inherits no file, no environment variable and no working directory.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use serde::de::DeserializeOwned;
use tandem_protocol::message::{FromExecutor, ToExecutor};
use tandem_protocol::wire::executor::{self, EXECUTOR_ARGUMENT, MESSAGE_BYTES_MAX, Started};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;

use super::affinity::ExecutorThread;

/// After an upgrade, this is still the binary that the server runs.
const OWN_BINARY: &str = "/proc/self/exe";

/// Dropping this kills the process.
pub struct ExecutorProcess {
    socket: BufReader<UnixStream>,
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
        let socket = BufReader::new(UnixStream::from_std(ours)?);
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
        let mut process = ExecutorProcess { socket, pidfd, thread: None };
        let thread = process.read::<Started>().await?.map_err(io::Error::other)?;
        process.thread = Pid::from_raw(thread.max(0)).map(ExecutorThread::new);
        Ok(process)
    }

    pub async fn send(&mut self, message: &ToExecutor) -> io::Result<()> {
        let (frame, mut sent) = (executor::encode(message), 0);
        if let Some(thread) = &mut self.thread {
            let socket = self.socket.get_ref();
            thread.take_turn(&self.pidfd, socket, || {
                // `write_all` reports an error.
                sent = socket.try_write(&frame).unwrap_or(0);
                sent == frame.len()
            });
        }
        self.socket.write_all(&frame[sent..]).await
    }

    pub async fn receive(&mut self) -> io::Result<FromExecutor> {
        self.read().await
    }

    async fn read<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let invalid = || io::Error::new(io::ErrorKind::InvalidData, "it sent an invalid message");
        let mut prefix = [0; executor::LENGTH_BYTES];
        self.socket.read_exact(&mut prefix).await?;
        let length = executor::length(prefix);
        if length > MESSAGE_BYTES_MAX {
            return Err(invalid());
        }
        let mut body = vec![0; length];
        self.socket.read_exact(&mut body).await?;
        executor::decode(&body).ok_or_else(invalid)
    }
}

impl Drop for ExecutorProcess {
    fn drop(&mut self) {
        // The process may have exited.
        let _ = pidfd_send_signal(&self.pidfd, Signal::KILL);
    }
}
