//! The etcd peer: three nodes over TLS, as child processes.
//!
//! The load uses etcd's gRPC API with hand-written messages: a session is an HTTP/2 connection, and
//! an operation is a call on it. Sessions are spread over the nodes, as etcd's own client spreads
//! its requests. etcd keeps all its guarantees: reads are linearizable, and a write is on the disks
//! of a majority before it is acknowledged.

use std::cell::RefCell;
use std::fs::File;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use h2::client::SendRequest;
use http::{HeaderMap, HeaderValue, Method, Request as HttpRequest, Uri};
use rustix::process::{Pid, Signal, kill_process};
use rustls::pki_types::ServerName;
use tandem_local::throughput::{OpTicket, Pipeline, Request};
use tandem_local::{on_this_thread, ports, wait};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::certificates::{self, CertificateFiles};
use super::children::Children;
use super::etcd_wire;

/// Debian's names of the binary and of its package.
const PROGRAM: &str = "etcd";
pub const PACKAGE: &str = "etcd-server";

const NODES: usize = 3;

/// The log message of a node that becomes leader.
const ELECTED: &str = "became leader at term";

/// The timeout for all nodes to start and elect a leader.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// HTTP/2 flow-control window of a stream, for both sides.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;

/// The three nodes.
pub struct Etcd {
    addresses: Vec<SocketAddr>,
    tls: TlsConnector,
    pub version: String,
    /// The PIDs of the nodes.
    pub processes: Vec<u32>,
    logs: Vec<PathBuf>,
}

impl Etcd {
    /// The version of the installed etcd; none if it is not installed.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn version() -> Result<Option<String>> {
        let output = match Command::new(PROGRAM).arg("--version").output() {
            Ok(output) => output,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).context(format!("starting {PROGRAM}")),
        };
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = text.lines().find_map(|it| it.strip_prefix("etcd Version: "));
        Ok(Some(version.unwrap_or("of unknown version").trim().to_owned()))
    }

    /// Starts the nodes in `directory`, with their own certificates, and waits for them.
    ///
    /// # Errors
    /// The nodes do not start.
    pub fn start(children: &Children, directory: &Path, version: String) -> Result<Etcd> {
        let files = certificates::make(&directory.join("certs"))?;
        let given = ports::free(2 * NODES)?;
        let nodes: Vec<EtcdNode> = (0..NODES)
            .map(|number| EtcdNode {
                name: format!("node-{number}"),
                client_port: given[number],
                peer_port: given[NODES + number],
                directory: directory.join(format!("node-{number}")),
            })
            .collect();
        let members: Vec<String> = nodes.iter().map(EtcdNode::member).collect();
        let members = members.join(",");
        let mut processes = Vec::new();
        for node in &nodes {
            processes.push(children.start(&mut node.command(&files, &members)?)?);
        }
        let addresses =
            given[..NODES].iter().map(|&port| (Ipv4Addr::LOCALHOST, port).into()).collect();
        let tls = certificates::client_config(&files, &[b"h2"])?.into();
        let logs = nodes.iter().map(EtcdNode::log).collect();
        let etcd = Etcd { addresses, tls, version, processes: processes.clone(), logs };
        wait::until("etcd's nodes", STARTUP_TIMEOUT, || {
            for (number, node) in processes.iter().zip(&nodes) {
                if let Err(error) = children.check(*number) {
                    return Err(format!("{error:#}; see {}", node.log().display()));
                }
            }
            on_this_thread(etcd.probe()).map_err(|error| format!("{error:#}"))
        })?;
        Ok(etcd)
    }

    /// How many leaders were elected since the start, according to the nodes' logs.
    ///
    /// # Errors
    /// A log cannot be read.
    pub fn terms(&self) -> Result<usize> {
        let mut count = 0;
        for log in &self.logs {
            let text = std::fs::read(log).with_context(|| format!("reading {}", log.display()))?;
            count += String::from_utf8_lossy(&text).matches(ELECTED).count();
        }
        Ok(count)
    }

    /// Whether every node accepts a write.
    async fn probe(&self) -> Result<()> {
        for number in 0..NODES {
            let requests = self.dial(number).await?;
            call(requests, uri(etcd_wire::PUT)?, etcd_wire::put(b"probe", b"here")).await?;
        }
        Ok(())
    }

    /// Connects session `number` to its node.
    async fn dial(&self, number: usize) -> Result<SendRequest<Bytes>> {
        let address = self.addresses[number % self.addresses.len()];
        let stream = TcpStream::connect(address).await.context("dialling etcd")?;
        stream.set_nodelay(true).context("setting a socket")?;
        let name = ServerName::try_from(certificates::NAME).context("a name")?;
        let stream = self.tls.connect(name, stream).await.context("TLS with etcd")?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(STREAM_WINDOW);
        builder.initial_connection_window_size(CONNECTION_WINDOW);
        let (requests, connection) = builder.handshake(stream).await.context("HTTP/2 with etcd")?;
        // Calls in flight notice the end of the connection.
        tokio::task::spawn_local(async move { drop(connection.await) });
        Ok(requests)
    }

    /// Connections whose reads expect values of `value_bytes`.
    ///
    /// # Errors
    /// etcd refuses a connection.
    pub async fn connect(&self, count: usize, value_bytes: usize) -> Result<Vec<EtcdPipeline>> {
        let mut pipelines = Vec::with_capacity(count);
        for number in 0..count {
            pipelines.push(EtcdPipeline {
                requests: self.dial(number).await?,
                range: uri(etcd_wire::RANGE)?,
                put: uri(etcd_wire::PUT)?,
                value_bytes,
                completions: Rc::default(),
            });
        }
        Ok(pipelines)
    }
}

/// Signals a node. The PID cannot have been reused, because the node is an unreaped child.
pub fn signal(process: u32, signal: Signal) -> Result<()> {
    let number = i32::try_from(process).ok().and_then(Pid::from_raw);
    let number = number.context("a process number is positive")?;
    kill_process(number, signal).context("signalling a node of etcd")
}

/// One etcd process.
struct EtcdNode {
    name: String,
    client_port: u16,
    peer_port: u16,
    directory: PathBuf,
}

impl EtcdNode {
    fn log(&self) -> PathBuf {
        self.directory.join("etcd.log")
    }

    fn peer_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.peer_port)
    }

    fn member(&self) -> String {
        format!("{}={}", self.name, self.peer_url())
    }

    /// The command line: every connection has certificates on both sides. All other settings are
    /// etcd's defaults, with data on disk and synced.
    fn command(&self, files: &CertificateFiles, members: &str) -> Result<Command> {
        std::fs::create_dir_all(&self.directory)
            .with_context(|| format!("creating {}", self.directory.display()))?;
        let log = File::create(self.log()).context("creating etcd's log")?;
        let client_url = format!("https://127.0.0.1:{}", self.client_port);
        let mut command = Command::new(PROGRAM);
        command.args(["--name", &self.name, "--data-dir"]).arg(self.directory.join("data"));
        command.args(["--listen-client-urls", &client_url]);
        command.args(["--advertise-client-urls", &client_url]);
        command.args(["--listen-peer-urls", &self.peer_url()]);
        command.args(["--initial-advertise-peer-urls", &self.peer_url()]);
        command.args(["--initial-cluster", members, "--initial-cluster-state", "new"]);
        command.args(["--logger", "zap", "--log-outputs", "stderr"]);
        for side in ["--", "--peer-"] {
            command.arg(format!("{side}cert-file")).arg(&files.certificate);
            command.arg(format!("{side}key-file")).arg(&files.key);
            command.arg(format!("{side}trusted-ca-file")).arg(&files.authority);
            command.arg(format!("{side}client-cert-auth"));
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        Ok(command)
    }
}

fn uri(path: &str) -> Result<Uri> {
    let name = certificates::NAME;
    Ok(Uri::builder().scheme("https").authority(name).path_and_query(path).build()?)
}

/// Makes one call, and returns the bytes of its response.
async fn call(requests: SendRequest<Bytes>, uri: Uri, message: Bytes) -> Result<BytesMut> {
    let mut request = HttpRequest::new(());
    *request.method_mut() = Method::POST;
    *request.uri_mut() = uri;
    let headers = request.headers_mut();
    headers.insert("content-type", HeaderValue::from_static("application/grpc"));
    headers.insert("te", HeaderValue::from_static("trailers"));
    let mut requests = requests.ready().await?;
    let (answer, mut stream) = requests.send_request(request, false)?;
    stream.send_data(message, true)?;
    let (head, mut body) = answer.await?.into_parts();
    let mut bytes = BytesMut::new();
    while let Some(chunk) = body.data().await {
        let chunk = chunk?;
        body.flow_control().release_capacity(chunk.len())?;
        bytes.extend_from_slice(&chunk);
    }
    // A call that fails immediately has its trailers in the headers.
    let trailers = body.trailers().await?.unwrap_or(head.headers);
    let header = |name| header(&trailers, name);
    ensure!(
        header("grpc-status") == "0",
        "etcd refused with status {}: {}",
        header("grpc-status"),
        header("grpc-message")
    );
    Ok(bytes)
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or("(none)")
}

/// Completed calls that the pipeline has not taken yet.
#[derive(Default)]
struct Completions {
    ended: Vec<Result<OpTicket>>,
    waker: Option<Waker>,
}

/// One connection with calls in flight.
pub struct EtcdPipeline {
    requests: SendRequest<Bytes>,
    range: Uri,
    put: Uri,
    value_bytes: usize,
    completions: Rc<RefCell<Completions>>,
}

impl Pipeline for EtcdPipeline {
    fn submit(&mut self, request: Request, ticket: OpTicket) {
        let (requests, completions) = (self.requests.clone(), self.completions.clone());
        let (uri, message, expected) = match request {
            Request::Get { key } => {
                (self.range.clone(), etcd_wire::range(&key), Some(self.value_bytes))
            }
            Request::Put { key, value } => (self.put.clone(), etcd_wire::put(&key, &value), None),
        };
        tokio::task::spawn_local(async move {
            let answer = call(requests, uri, message).await;
            let ended =
                answer.and_then(|answer| check_response(&answer, expected)).map(|()| ticket);
            let mut completions = completions.borrow_mut();
            completions.ended.push(ended);
            if let Some(waker) = completions.waker.take() {
                waker.wake();
            }
        });
    }

    fn poll(&mut self, context: &mut Context<'_>, done: &mut Vec<OpTicket>) -> Poll<Result<()>> {
        let mut completions = self.completions.borrow_mut();
        if completions.ended.is_empty() {
            completions.waker = Some(context.waker().clone());
            return Poll::Pending;
        }
        for ended in completions.ended.drain(..) {
            done.push(ended?);
        }
        Poll::Ready(Ok(()))
    }
}

/// Checks that a read returned a value of the `expected` length.
fn check_response(answer: &[u8], expected: Option<usize>) -> Result<()> {
    if expected.is_some() {
        let found = etcd_wire::value_bytes(answer)?;
        ensure!(found == expected, "a read of etcd found a value of {found:?} bytes");
    }
    Ok(())
}
