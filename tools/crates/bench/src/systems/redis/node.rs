//! One server process of the Redis peer: its command line, and the commands that set it up.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BytesMut};
use rustls::pki_types::ServerName;
use tandem_local::{on_this_thread, ports, wait};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::programs;
use crate::systems::certificates::{self, CertificateFiles};
use crate::systems::children::Children;
use crate::systems::resp::{self, Reply};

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
        let tls = self.certificates.as_ref().map(|it| certificates::connector(it, &[]));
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
    tls: Option<TlsConnector>,
    log: PathBuf,
    children: Children,
}

impl Node {
    pub async fn dial_tls(&self) -> Result<TlsStream<TcpStream>> {
        let tls = self.tls.as_ref().context("the node has no TLS port")?;
        let name = ServerName::try_from(certificates::NAME)?;
        tls.connect(name, super::dial(self.port).await?).await.context("the TLS handshake")
    }

    /// Runs `commands` on a new connection, and returns the last reply as text. Spaces separate
    /// the arguments of a command. Any error reply fails the call.
    pub fn call(&self, commands: &[&str]) -> Result<String> {
        self.children.check(self.pid)?;
        on_this_thread(async {
            match self.tls {
                Some(_) => exchange(self.dial_tls().await?, commands).await,
                None => exchange(super::dial(self.port).await?, commands).await,
            }
        })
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

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    commands: &[&str],
) -> Result<String> {
    let mut out = BytesMut::new();
    for command in commands {
        resp::command(&mut out, &command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    stream.write_all_buf(&mut out).await?;
    stream.flush().await?;
    let (mut received, mut last) = (BytesMut::new(), String::new());
    for command in commands {
        let (reply, length) = loop {
            if let Some(parsed) = resp::parse(&received)? {
                break parsed;
            }
            ensure!(stream.read_buf(&mut received).await? > 0, "the server closed the connection");
        };
        last = match reply {
            Reply::Error(error) => bail!("{command} failed: {error}"),
            Reply::Simple(text) => text,
            Reply::Integer(number) => number.to_string(),
            Reply::Nil => String::new(),
            Reply::Bulk { bytes } => {
                let end = length - "\r\n".len();
                String::from_utf8_lossy(&received[end - bytes..end]).into_owned()
            }
        };
        received.advance(length);
    }
    Ok(last)
}

#[cfg(test)]
mod tests {
    //! Goal: a call returns its last reply, and fails on any error reply.
    //! Method: an in-memory stream that already contains the replies.

    use super::*;

    fn call(commands: &[&str], replies: &str) -> Result<String> {
        on_this_thread(async {
            let (client, mut server) = tokio::io::duplex(1 << 10);
            server.write_all(replies.as_bytes()).await?;
            exchange(client, commands).await
        })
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
