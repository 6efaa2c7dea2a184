//! The Redis peer: a master and a replica over TLS, as child processes.
//!
//! Reads are plain `GET`s from the master. `WAIT 1` follows each batch of `SET`s, and the batch
//! completes when the replica has acknowledged it. With `appendfsync always` the replica does that
//! after its sync.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{Command, Stdio};
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::{Buf, BytesMut};
use rustls::pki_types::ServerName;
use tandem_local::throughput::{OpTicket, Pipeline, Request};
use tandem_local::{on_this_thread, ports, wait};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::certificates::{self, CertificateFiles};
use super::children::Children;
use super::resp::{self, Reply};

/// Debian's name of the binary and of its package.
const PROGRAM: &str = "redis-server";

/// The timeout for the master and the replica to start and synchronize.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a batch may wait for the replica; the run fails if this is exceeded.
const WAIT_MS: &[u8] = b"5000";

/// Bytes read at once.
const READ_BYTES: usize = 64 << 10;

/// A running master with its replica.
pub struct Redis {
    address: SocketAddr,
    tls: TlsConnector,
    pub version: String,
    /// The PIDs of the master and the replica.
    pub processes: [u32; 2],
}

impl Redis {
    /// The version of the installed Redis.
    ///
    /// # Errors
    /// There is none.
    pub fn version() -> Result<String> {
        let output = match Command::new(PROGRAM).arg("--version").output() {
            Ok(output) => output,
            Err(error) if error.kind() == ErrorKind::NotFound => bail!(
                "{PROGRAM} is not installed, and it is the peer that Tandem is compared with: \
                 apt install {PROGRAM}"
            ),
            Err(error) => return Err(error).context(format!("starting {PROGRAM}")),
        };
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = text.split_whitespace().find_map(|it| it.strip_prefix("v="));
        Ok(version.unwrap_or("of unknown version").to_owned())
    }

    /// Starts both in `directory`, with their own certificates, and waits for them. If `durable`,
    /// they sync before every reply.
    ///
    /// # Errors
    /// Redis is missing, or does not start.
    pub fn start(children: &Children, directory: &Path, durable: bool) -> Result<Redis> {
        let version = Redis::version()?;
        let files = certificates::make(&directory.join("certs"))?;
        let given = ports::free(2)?;
        let master = RedisInstance {
            port: given[0],
            replica_of: None,
            directory: directory.join("master"),
            durable,
        };
        let replica = RedisInstance {
            port: given[1],
            replica_of: Some(given[0]),
            directory: directory.join("replica"),
            durable,
        };
        let processes = [
            children.start(&mut master.command(&files)?)?,
            children.start(&mut replica.command(&files)?)?,
        ];
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, given[0]));
        let tls = certificates::connector(&files, &[])?;
        let redis = Redis { address, tls, version, processes };
        wait::until("Redis and its replica", STARTUP_TIMEOUT, || {
            for (number, instance) in processes.iter().zip([&master, &replica]) {
                if let Err(error) = children.check(*number) {
                    return Err(format!("{error:#}; see {}", instance.log().display()));
                }
            }
            on_this_thread(redis.probe()).map_err(|error| format!("{error:#}"))
        })?;
        Ok(redis)
    }

    /// Whether a write reaches the replica.
    async fn probe(&self) -> Result<()> {
        let mut stream = self.dial().await?;
        let mut out = BytesMut::new();
        resp::command(&mut out, &[b"SET", b"probe", b"here"]);
        resp::command(&mut out, &[b"WAIT", b"1", b"500"]);
        stream.write_all_buf(&mut out).await?;
        let (mut bytes, mut replies) = (BytesMut::new(), Vec::new());
        while replies.len() < 2 {
            if let Some((reply, length)) = resp::parse(&bytes)? {
                bytes.advance(length);
                replies.push(reply);
            } else {
                ensure!(stream.read_buf(&mut bytes).await? > 0, "it closed the connection");
            }
        }
        ensure!(replies[1] == Reply::Integer(1), "the replica is not connected: {replies:?}");
        Ok(())
    }

    async fn dial(&self) -> Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(self.address).await.context("dialling Redis")?;
        stream.set_nodelay(true).context("setting a socket")?;
        let name = ServerName::try_from(certificates::NAME).context("a name")?;
        self.tls.connect(name, stream).await.context("TLS with Redis")
    }

    /// Connections whose reads expect values of `value_bytes`.
    ///
    /// # Errors
    /// Redis refuses a connection.
    pub async fn connect(
        &self,
        count: usize,
        value_bytes: usize,
    ) -> Result<Vec<RedisPipeline<TlsStream<TcpStream>>>> {
        let mut pipelines = Vec::with_capacity(count);
        for _ in 0..count {
            pipelines.push(RedisPipeline::new(self.dial().await?, value_bytes, true));
        }
        Ok(pipelines)
    }
}

/// Connects to a Tandem sidecar. Its `SET`s need no `WAIT`, because all replicas have the value
/// when it replies.
///
/// # Errors
/// The sidecar refuses a connection.
pub async fn connect_sidecar(
    port: u16,
    count: usize,
    value_bytes: usize,
) -> Result<Vec<RedisPipeline<TcpStream>>> {
    let mut pipelines = Vec::with_capacity(count);
    for _ in 0..count {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await;
        let stream = stream.context("dialling the sidecar")?;
        stream.set_nodelay(true).context("setting a socket")?;
        pipelines.push(RedisPipeline::new(stream, value_bytes, false));
    }
    Ok(pipelines)
}

/// The master or the replica.
struct RedisInstance {
    port: u16,
    replica_of: Option<u16>,
    directory: PathBuf,
    durable: bool,
}

impl RedisInstance {
    fn log(&self) -> PathBuf {
        self.directory.join("redis.log")
    }

    /// The command line: only TLS with certificates on both sides; in memory unless `durable`.
    fn command(&self, files: &CertificateFiles) -> Result<Command> {
        std::fs::create_dir_all(&self.directory)
            .with_context(|| format!("creating {}", self.directory.display()))?;
        let mut command = Command::new(PROGRAM);
        command.args(["--bind", "127.0.0.1", "--port", "0", "--tls-port"]);
        command.arg(self.port.to_string());
        command.arg("--tls-cert-file").arg(&files.certificate);
        command.arg("--tls-key-file").arg(&files.key);
        command.arg("--tls-ca-cert-file").arg(&files.authority);
        command.args(["--tls-auth-clients", "yes", "--tls-replication", "yes"]);
        command.args(["--save", "", "--daemonize", "no"]);
        if self.durable {
            command.args(["--appendonly", "yes", "--appendfsync", "always"]);
        } else {
            command.args(["--appendonly", "no"]);
        }
        command.args(["--repl-diskless-sync-delay", "0"]);
        command.arg("--dir").arg(&self.directory).arg("--logfile").arg(self.log());
        if let Some(master) = self.replica_of {
            command.arg("--replicaof").arg(format!("127.0.0.1 {master}"));
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(command)
    }
}

/// The command that the next reply belongs to.
enum PendingCommand {
    Get(OpTicket),
    Set(OpTicket),
    /// The replica's acknowledgement of all `SET`s before it.
    Replica,
}

/// One connection with commands in flight.
pub struct RedisPipeline<S> {
    stream: S,
    out: BytesMut,
    received: BytesMut,
    buffer: Vec<u8>,
    value_bytes: usize,
    pending: VecDeque<PendingCommand>,
    /// Whether `WAIT` follows each batch of `SET`s.
    waits: bool,
    /// The master has answered, and the replica has not acknowledged.
    unconfirmed: Vec<OpTicket>,
    /// `SET`s were sent that no `WAIT` follows yet.
    must_wait: bool,
    must_flush: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Pipeline for RedisPipeline<S> {
    fn submit(&mut self, request: Request, ticket: OpTicket) {
        match request {
            Request::Get { key } => {
                resp::command(&mut self.out, &[b"GET", &key]);
                self.pending.push_back(PendingCommand::Get(ticket));
            }
            Request::Put { key, value } => {
                resp::command(&mut self.out, &[b"SET", &key, &value]);
                self.pending.push_back(PendingCommand::Set(ticket));
                self.must_wait = self.waits;
            }
        }
    }

    fn poll(&mut self, context: &mut Context<'_>, done: &mut Vec<OpTicket>) -> Poll<Result<()>> {
        if std::mem::take(&mut self.must_wait) {
            resp::command(&mut self.out, &[b"WAIT", b"1", WAIT_MS]);
            self.pending.push_back(PendingCommand::Replica);
        }
        if let Poll::Ready(Err(error)) = self.write(context) {
            return Poll::Ready(Err(error));
        }
        let before = done.len();
        loop {
            match self.read(context) {
                Poll::Ready(Ok(())) => {}
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => break,
            }
            if let Err(error) = self.take_replies(done) {
                return Poll::Ready(Err(error));
            }
        }
        if done.len() > before { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> RedisPipeline<S> {
    fn new(stream: S, value_bytes: usize, waits: bool) -> RedisPipeline<S> {
        RedisPipeline {
            stream,
            out: BytesMut::new(),
            received: BytesMut::new(),
            buffer: vec![0; READ_BYTES],
            value_bytes,
            pending: VecDeque::new(),
            waits,
            unconfirmed: Vec::new(),
            must_wait: false,
            must_flush: false,
        }
    }

    fn write(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        while !self.out.is_empty() {
            let stream = Pin::new(&mut self.stream);
            let count = std::task::ready!(stream.poll_write(context, &self.out))?;
            self.out.advance(count);
            self.must_flush = true;
        }
        if self.must_flush {
            std::task::ready!(Pin::new(&mut self.stream).poll_flush(context))?;
            self.must_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    fn read(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        let mut buffer = ReadBuf::new(&mut self.buffer);
        std::task::ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
        if buffer.filled().is_empty() {
            return Poll::Ready(Err(anyhow!("Redis closed the connection")));
        }
        self.received.extend_from_slice(buffer.filled());
        Poll::Ready(Ok(()))
    }

    fn take_replies(&mut self, done: &mut Vec<OpTicket>) -> Result<()> {
        while let Some((reply, length)) = resp::parse(&self.received)? {
            self.received.advance(length);
            let pending = self.pending.pop_front();
            match (pending.context("Redis sent an unsolicited reply")?, reply) {
                (PendingCommand::Get(ticket), Reply::Bulk { bytes })
                    if bytes == self.value_bytes =>
                {
                    done.push(ticket);
                }
                (PendingCommand::Set(ticket), Reply::Simple(status)) if status == "OK" => {
                    let done = if self.waits { &mut self.unconfirmed } else { &mut *done };
                    done.push(ticket);
                }
                (PendingCommand::Replica, Reply::Integer(1..)) => {
                    done.append(&mut self.unconfirmed)
                }
                (PendingCommand::Replica, reply) => bail!("the replica did not confirm: {reply:?}"),
                (PendingCommand::Get(_) | PendingCommand::Set(_), reply) => {
                    bail!("a wrong reply: {reply:?}")
                }
            }
        }
        Ok(())
    }
}
