//! The Redis sidecar of a test cluster, and a Redis client that panics on failure.

use std::io::Write;
use std::ops::{Deref, DerefMut};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Command;

use tandem_local::resp::{OwnedFrame, RespConnection};

use super::{TestCluster, wait};

pub use tandem_local::resp::TIMEOUT;

/// A sidecar process that is killed on drop.
pub struct Sidecar(tandem_local::Sidecar);

impl Deref for Sidecar {
    type Target = tandem_local::Sidecar;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Sidecar {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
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
        Sidecar(tandem_local::Sidecar::start(command, socket).expect("the sidecar starts"))
    }

    pub fn until_logged(&self, text: &str) {
        wait::until("a line in the sidecar's log", TIMEOUT, || {
            let log = std::fs::read_to_string(self.socket.with_extension("log")).expect("the log");
            if log.contains(text) { Ok(()) } else { Err(log) }
        });
    }

    pub fn connect(&self) -> Redis {
        Redis(self.0.connect().expect("the sidecar listens"))
    }
}

/// A client's connection.
pub struct Redis(RespConnection<UnixStream>);

impl Redis {
    pub fn stream(&mut self) -> &mut UnixStream {
        &mut self.0.stream
    }

    pub fn send(&mut self, arguments: &[&str]) {
        self.0.send(&[arguments]).expect("the sidecar reads");
    }

    /// Fails if the connection is closed.
    pub fn try_ask(&mut self, arguments: &[&str]) -> anyhow::Result<OwnedFrame> {
        Ok(self.0.pipeline(&[arguments])?.remove(0))
    }

    pub fn receive(&mut self) -> OwnedFrame {
        self.0.receive(1).expect("the sidecar replies").remove(0)
    }

    /// Sends a command, and returns the bytes of its RESP2 or RESP3 reply.
    pub fn ask_raw(&mut self, arguments: &[&str]) -> Vec<u8> {
        self.send(arguments);
        self.receive_raw()
    }

    pub fn receive_raw(&mut self) -> Vec<u8> {
        self.0.receive_raw().expect("the sidecar replies").to_vec()
    }

    pub fn ask(&mut self, arguments: &[&str]) -> OwnedFrame {
        self.send(arguments);
        self.receive()
    }

    /// Sends a command, and returns its raw reply as text.
    pub fn ask_text(&mut self, arguments: &[&str]) -> String {
        String::from_utf8_lossy(&self.ask_raw(arguments)).into_owned()
    }

    /// Sends a command whose arguments are separated by single spaces.
    pub fn ask_line(&mut self, line: &str) -> OwnedFrame {
        self.ask(&Vec::from_iter(line.split(' ')))
    }

    /// Sends inline commands in one write, and returns their replies.
    pub fn pipeline(&mut self, commands: &[&str]) -> Vec<OwnedFrame> {
        let lines = commands.join("\r\n") + "\r\n";
        self.stream().write_all(lines.as_bytes()).expect("the sidecar reads");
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
