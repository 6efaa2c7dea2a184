//! One server process of the Redis peer: its command line, and the commands that set it up.

use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use tandem_local::resp::{OwnedFrame, RespConnection};
use tandem_local::{ports, wait};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::programs;
use crate::systems::certificates::{self, CertificateFiles};
use crate::systems::children::Children;

/// The timeout of each step of a start, such as the synchronization of a replica.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts nodes with the same settings.
pub struct Launcher<'a> {
    children: &'a Children,
    program: PathBuf,
    directory: &'a Path,
    durable: bool,
    certificates: Option<CertificateFiles>,
}

impl<'a> Launcher<'a> {
    /// Nodes in subdirectories of `directory`. If `durable`, they sync before every reply.
    pub fn new(children: &'a Children, directory: &'a Path, durable: bool) -> Result<Launcher<'a>> {
        let program = programs::server()?;
        Ok(Launcher { children, program, directory, durable, certificates: None })
    }

    /// Requires mutual TLS on all connections, including replication and the cluster bus.
    pub fn with_tls(self) -> Result<Launcher<'a>> {
        let certificates = Some(certificates::make(&self.directory.join("certs"))?);
        Ok(Launcher { certificates, ..self })
    }

    /// Starts a node with additional `arguments`, and waits until it replies.
    pub fn start(&self, name: &str, arguments: &[&str]) -> Result<Node> {
        let directory = self.directory.join(name);
        std::fs::create_dir_all(&directory)
            .with_context(|| format!("creating {}", directory.display()))?;
        let (port, log) = (ports::free(1)?[0], directory.join("server.log"));
        let mut command = self.command(port);
        command.arg("--dir").arg(&directory).arg("--logfile").arg(&log).args(arguments);
        let tls = self.certificates.as_ref().map(|it| certificates::client_config(it, &[]));
        let tls = tls.transpose()?;
        let pid = self.children.start(&mut command)?;
        let node = Node { port, pid, tls, log, children: self.children.clone() };
        node.until(&["PING"], "PONG")?;
        Ok(node)
    }

    fn command(&self, port: u16) -> Command {
        let mut command = Command::new(&self.program);
        command.args(["--bind", "127.0.0.1", "--save", "", "--daemonize", "no"]);
        command.args(["--repl-diskless-sync-delay", "0"]);
        if let Some(files) = &self.certificates {
            command.args(["--port", "0", "--tls-port", &port.to_string()]);
            command.arg("--tls-cert-file").arg(&files.certificate);
            command.arg("--tls-key-file").arg(&files.key);
            command.arg("--tls-ca-cert-file").arg(&files.authority);
            command.args(["--tls-auth-clients", "yes", "--tls-replication", "yes"]);
            command.args(["--tls-cluster", "yes"]);
        } else {
            command.args(["--port", &port.to_string()]);
        }
        if self.durable {
            command.args(["--appendonly", "yes", "--appendfsync", "always"]);
        } else {
            command.args(["--appendonly", "no"]);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command
    }
}

/// A running server on 127.0.0.1.
pub struct Node {
    pub port: u16,
    pub pid: u32,
    tls: Option<Arc<ClientConfig>>,
    log: PathBuf,
    children: Children,
}

impl Node {
    pub async fn dial_tls(&self) -> Result<TlsStream<TcpStream>> {
        let tls = TlsConnector::from(self.tls.clone().context("the node has no TLS port")?);
        let name = ServerName::try_from(certificates::NAME)?;
        tls.connect(name, super::dial(self.port).await?).await.context("the TLS handshake")
    }

    /// Runs `commands` on a new connection, and returns the last reply as text. Spaces separate
    /// the arguments of a command. Any error reply fails the call.
    pub fn call(&self, commands: &[&str]) -> Result<String> {
        self.children.check(self.pid)?;
        let stream = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))?;
        let Some(tls) = self.tls.clone() else { return exchange(stream, commands) };
        let session = ClientConnection::new(tls, ServerName::try_from(certificates::NAME)?)?;
        exchange(StreamOwned::new(session, stream), commands)
    }

    /// Repeats `commands` until the last reply is `expected`.
    pub fn until(&self, commands: &[&str], expected: &str) -> Result<()> {
        let what = format!("the reply {expected} to {commands:?} (see {})", self.log.display());
        wait::until(&what, STARTUP_TIMEOUT, || match self.call(commands) {
            Ok(reply) if reply == expected => Ok(()),
            Ok(reply) => Err(reply),
            Err(error) => Err(format!("{error:#}")),
        })
    }

    /// Waits until a write of `key` reaches this node's replica.
    pub fn until_replicated(&self, key: &str) -> Result<()> {
        self.until(&[&format!("SET {key} here"), "WAIT 1 500"], "1")
    }
}

fn exchange(stream: impl Read + Write, commands: &[&str]) -> Result<String> {
    let words: Vec<Vec<&str>> = commands.iter().map(|line| line.split(' ').collect()).collect();
    let mut last = String::new();
    for (command, reply) in commands.iter().zip(RespConnection::new(stream).pipeline(&words)?) {
        last = match reply {
            OwnedFrame::SimpleString(text) | OwnedFrame::BulkString(text) => text.try_into()?,
            OwnedFrame::Integer(number) => number.to_string(),
            OwnedFrame::Null => String::new(),
            OwnedFrame::Error(error) => bail!("{command} failed: {error}"),
            OwnedFrame::Array(_) => bail!("{command} returned an array"),
        };
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    //! Goal: a call returns its last reply, and fails on any error reply.
    //! Method: an in-memory stream that already contains the replies.

    use super::*;

    fn call(commands: &[&str], replies: &str) -> Result<String> {
        exchange(std::collections::VecDeque::from_iter(replies.bytes()), commands)
    }

    #[test]
    fn a_call_returns_its_last_reply_or_the_first_error() {
        let write = ["SET a b", "WAIT 1 500"];
        assert_eq!(call(&write, "+OK\r\n:1\r\n").expect("two replies"), "1");
        assert_eq!(call(&["CLUSTER MYID"], "$4\r\n2bde\r\n").expect("a reply"), "2bde");
        let error = call(&write, "-CLUSTERDOWN down\r\n:1\r\n").expect_err("the write failed");
        assert_eq!(error.to_string(), "SET a b failed: CLUSTERDOWN down");
    }
}
