//! The Redis sidecar of a test cluster, and a minimal Redis client.

use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use redis_protocol::resp2::{decode::decode, types::OwnedFrame};

use super::{TestCluster, wait};

/// The timeout of socket operations and waits.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// A sidecar process that is killed on drop.
pub struct Sidecar {
    pub process: Child,
    pub socket: PathBuf,
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        // If the process has exited already, the test has failed.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Sidecar {
    pub fn start(cluster: &TestCluster, options: &[&str]) -> Sidecar {
        Sidecar::start_named(cluster, "redis", options)
    }

    /// The sidecars of one cluster need different names.
    pub fn start_named(cluster: &TestCluster, name: &str, options: &[&str]) -> Sidecar {
        let mut command = cluster.client("app");
        Sidecar::spawn(command.args(options), cluster.directory().join(format!("{name}.sock")))
    }

    /// Runs `command`, which has the options of a client, as a sidecar on `socket`. Unless the
    /// options say otherwise, it has two threads, so that consecutive connections use both.
    pub fn spawn(command: &mut Command, socket: PathBuf) -> Sidecar {
        if !command.get_args().any(|it| it == "--resp-threads") {
            command.args(["--resp-threads", "2"]);
        }
        command.arg("--resp").arg(format!("unix:{}", socket.display()));
        let log = File::create(socket.with_extension("log")).expect("the directory is writable");
        let process = command.stderr(log).spawn().expect("the binary starts");
        let sidecar = Sidecar { process, socket };
        wait::until("the sidecar", TIMEOUT, || {
            UnixStream::connect(&sidecar.socket).map(drop).map_err(|error| error.to_string())
        });
        sidecar
    }

    pub fn until_logged(&self, text: &str) {
        wait::until("a line in the sidecar's log", TIMEOUT, || {
            let log = std::fs::read_to_string(self.socket.with_extension("log")).expect("the log");
            if log.contains(text) { Ok(()) } else { Err(log) }
        });
    }

    pub fn connect(&self) -> Redis {
        let stream = UnixStream::connect(&self.socket).expect("it listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("the stream is open");
        stream.set_write_timeout(Some(TIMEOUT)).expect("the stream is open");
        Redis { stream, received: Vec::new() }
    }
}

/// A client's connection.
pub struct Redis {
    pub stream: UnixStream,
    received: Vec<u8>,
}

impl Redis {
    pub fn send(&mut self, arguments: &[&str]) {
        let mut request = format!("*{}\r\n", arguments.len());
        request.extend(arguments.iter().map(|it| format!("${}\r\n{it}\r\n", it.len())));
        self.stream.write_all(request.as_bytes()).expect("the sidecar reads");
    }

    pub fn receive(&mut self) -> OwnedFrame {
        loop {
            if let Some((frame, length)) = decode(&self.received).expect("it is well formed") {
                self.received.drain(..length);
                return frame;
            }
            self.read_more();
        }
    }

    /// Sends a command, and returns the bytes of its RESP2 or RESP3 reply.
    pub fn ask_raw(&mut self, arguments: &[&str]) -> Vec<u8> {
        self.send(arguments);
        let (mut end, mut pending) = (0, 1);
        while pending > 0 {
            let Some(length) = self.received[end..].iter().position(|&it| it == b'\n') else {
                self.read_more();
                continue;
            };
            let (kind, header) = (self.received[end], &self.received[end + 1..end + length]);
            let count = String::from_utf8_lossy(header).trim().parse::<usize>();
            end += length + 1;
            pending -= 1;
            match (kind, count) {
                (b'*' | b'~', Ok(count)) => pending += count,
                (b'%', Ok(count)) => pending += 2 * count,
                (b'$' | b'=', Ok(count)) => end += count + 2,
                _ => {}
            }
            while self.received.len() < end {
                self.read_more();
            }
        }
        self.received.drain(..end).collect()
    }

    fn read_more(&mut self) {
        let mut more = [0; 4_096];
        let count = self.stream.read(&mut more).expect("the sidecar replies");
        assert!(count > 0, "the sidecar has closed the connection");
        self.received.extend_from_slice(&more[..count]);
    }

    pub fn ask(&mut self, arguments: &[&str]) -> OwnedFrame {
        self.send(arguments);
        self.receive()
    }

    /// Sends inline commands in one write, and returns their replies.
    pub fn pipeline(&mut self, commands: &[&str]) -> Vec<OwnedFrame> {
        let lines = commands.join("\r\n") + "\r\n";
        self.stream.write_all(lines.as_bytes()).expect("the sidecar reads");
        commands.iter().map(|_| self.receive()).collect()
    }

    /// Repeats an idempotent command until it succeeds.
    pub fn until_ok(&mut self, command: &str) {
        wait::until("a successful command", TIMEOUT, || match self.pipeline(&[command]) {
            replies if replies == [ok()] => Ok(()),
            replies => Err(format!("{replies:?}")),
        });
    }
}

pub fn ok() -> OwnedFrame {
    OwnedFrame::SimpleString("OK".into())
}
