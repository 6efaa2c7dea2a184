//! A raw echo over Tandem's QUIC connections, as the upper bound that the network sets.
//!
//! Both sides use Tandem's endpoint, with its sockets, transport settings and handshake. The
//! streams then carry fixed-length frames, which the other process sends back. A sink only counts
//! the bytes that it receives.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::process::Command;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use bytes::{Buf, Bytes, BytesMut};
use clap::Parser;
use quinn::{RecvStream, SendStream, VarInt};
use tandem_config::ClusterConfig;
use tandem_local::throughput::{OpTicket, Pipeline, Request};
use tandem_local::{CLIENT, on_this_thread};
use tandem_net::{ConnectionHandler, EndpointOptions, QuicConnection, QuicEndpoint};
use tandem_os::clock;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{Hello, HelloAck};
use tandem_protocol::time::Span;
use tandem_protocol::types::ClusterId;
use tandem_protocol::wire::{self, AcceptingNode, HelloRefusal};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;

use super::certificates::endpoint;
use super::children::Children;
use crate::harness::timing::seconds_since;

/// The first argument with which this program becomes the echo process.
pub const SUBCOMMAND: &str = "echo";

/// Chunks of a stream that are sent back in one write.
const CHUNKS_MAX: usize = 45;

/// Bytes read at once.
const READ_BYTES: usize = 64 << 10;

/// Size of the chunks in which bulk data is written.
const BULK_BYTES: usize = 64 << 10;

/// The other process, and how to reach it.
pub struct Echo {
    address: SocketAddr,
    config: ClusterConfig,
}

impl Echo {
    /// Starts the echo process with the certificates of a cluster, and the flags of `Options`.
    pub fn start(children: &Children, config: &ClusterConfig, flags: &[&str]) -> Result<Echo> {
        let program = std::env::current_exe().context("locating this executable")?;
        let mut command = Command::new(program);
        command.arg(SUBCOMMAND).arg(config.path()).args(flags);
        let output = children.start_piped(&mut command)?;
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line).context("reading from the echo server")?;
        let address =
            line.trim().parse().with_context(|| format!("the echo server printed {line:?}"))?;
        Ok(Echo { address, config: config.clone() })
    }

    /// Sends to a sink over one stream for `length`; returns the bytes per second that arrived.
    ///
    /// # Errors
    /// The sink does not respond.
    pub async fn bandwidth(&self, length: Duration) -> Result<f64> {
        let EchoPipeline { send, recv, .. } = &mut self.connect(1, 1).await?.remove(0);
        let chunk = Bytes::from(vec![b'b'; BULK_BYTES]);
        let begun = clock::now();
        while clock::now().since(begun) < Span::from(length) {
            send.write_chunk(chunk.clone()).await?;
        }
        send.finish()?;
        let count = recv.read_to_end(size_of::<u64>()).await?;
        let count = u64::from_be_bytes(count.as_slice().try_into().context("a count")?);
        Ok(count as f64 / seconds_since(begun))
    }

    /// Connections with frames of `frame_bytes`; the endpoint must outlive them.
    ///
    /// # Errors
    /// The other process does not answer.
    pub async fn connect(&self, count: usize, frame_bytes: usize) -> Result<Vec<EchoPipeline>> {
        let client = self.config.client_or_admin(CLIENT).context("every plan lists this client")?;
        let endpoint = Rc::new(endpoint(&self.config, &client, EndpointOptions::default())?);
        let expected = identity(&self.config);
        let mut pipelines = Vec::with_capacity(count);
        for _ in 0..count {
            let connection =
                endpoint.dial(self.address, &expected, wire::client_hello(None)).await?;
            let (send, recv) = connection.quic().open_bi().await?;
            pipelines.push(EchoPipeline {
                send,
                recv,
                out: BytesMut::new(),
                frame: Bytes::from(vec![b'e'; frame_bytes]),
                received: 0,
                tickets: VecDeque::new(),
                buffer: vec![0; READ_BYTES],
                _connection: connection,
                _endpoint: endpoint.clone(),
            });
        }
        Ok(pipelines)
    }
}

/// The echo process poses as the cluster's first server.
fn identity(config: &ClusterConfig) -> Identity {
    config.server_identity(config.servers()[0].id)
}

#[derive(Parser)]
struct Options {
    config: PathBuf,
    /// Count received bytes without echoing them.
    #[arg(long)]
    sink: bool,
}

/// The echo process: prints its address, then echoes or counts until its standard input closes.
///
/// # Errors
/// The process cannot listen.
pub fn serve() -> Result<()> {
    let Options { config, sink } = Options::parse_from(std::env::args_os().skip(1));
    let config = ClusterConfig::load(config)?;
    let (over, input_ended) = oneshot::channel();
    std::thread::spawn(|| {
        // End of input, or an error, means that the parent has exited.
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        let _ = over.send(());
    });
    on_this_thread(async {
        let options = EndpointOptions { handshakes_max: 1_024, ..EndpointOptions::default() };
        let endpoint = endpoint(&config, &identity(&config), options)?;
        let mut output = std::io::stdout();
        writeln!(output, "{}", endpoint.address()?).context("printing the address")?;
        output.flush().context("printing the address")?;
        tokio::select! {
            () = endpoint.serve(Rc::new(AcceptAll { sink })) => Ok(()),
            _ = input_ended => Ok(()),
        }
    })
}

/// Accepts every peer that passes the TLS handshake.
struct AcceptAll {
    sink: bool,
}

impl ConnectionHandler for AcceptAll {
    fn authorize(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        AcceptingNode { cluster: ClusterId::default(), member: None }.admit(hello)
    }

    fn on_connection(&self, connection: QuicConnection) {
        // The first stream carried the `Hello`.
        connection.quic().set_max_concurrent_bi_streams(VarInt::from_u32(2));
        let sink = self.sink;
        tokio::task::spawn_local(async move {
            while let Ok((send, recv)) = connection.quic().accept_bi().await {
                // The task is not awaited: it exits when its connection closes.
                if sink {
                    tokio::task::spawn_local(count(send, recv));
                } else {
                    tokio::task::spawn_local(echo(send, recv));
                }
            }
        });
    }
}

async fn echo(mut send: SendStream, mut recv: RecvStream) -> Result<()> {
    let mut chunks: [Bytes; CHUNKS_MAX] = std::array::from_fn(|_| Bytes::new());
    loop {
        let count = recv.read_chunks(&mut chunks).await?.ok_or_else(|| anyhow!("its end"))?;
        let mut back = BytesMut::with_capacity(chunks[..count].iter().map(Bytes::len).sum());
        for chunk in &mut chunks[..count] {
            back.extend_from_slice(&std::mem::take(chunk));
        }
        send.write_chunk(back.freeze()).await?;
    }
}

/// Reads the stream to its end, and replies with its length.
async fn count(mut send: SendStream, mut recv: RecvStream) -> Result<()> {
    let mut chunks: [Bytes; CHUNKS_MAX] = std::array::from_fn(|_| Bytes::new());
    let mut sum = 0;
    while let Some(count) = recv.read_chunks(&mut chunks).await? {
        for chunk in &mut chunks[..count] {
            sum += std::mem::take(chunk).len() as u64;
        }
    }
    send.write_all(&sum.to_be_bytes()).await?;
    send.finish()?;
    // The peer has read the response when the stream stops.
    send.stopped().await?;
    Ok(())
}

/// One stream of one connection, with frames in flight.
pub struct EchoPipeline {
    send: SendStream,
    recv: RecvStream,
    out: BytesMut,
    frame: Bytes,
    /// Received bytes of an incomplete frame.
    received: usize,
    tickets: VecDeque<OpTicket>,
    buffer: Vec<u8>,
    _connection: QuicConnection,
    _endpoint: Rc<QuicEndpoint>,
}

impl Pipeline for EchoPipeline {
    fn submit(&mut self, _: Request, ticket: OpTicket) {
        self.out.extend_from_slice(&self.frame);
        self.tickets.push_back(ticket);
    }

    fn poll(&mut self, context: &mut Context<'_>, done: &mut Vec<OpTicket>) -> Poll<Result<()>> {
        while !self.out.is_empty() {
            let written = AsyncWrite::poll_write(Pin::new(&mut self.send), context, &self.out)?;
            let Poll::Ready(count) = written else { break };
            self.out.advance(count);
        }
        let before = done.len();
        loop {
            let mut buffer = ReadBuf::new(&mut self.buffer);
            if AsyncRead::poll_read(Pin::new(&mut self.recv), context, &mut buffer)?.is_pending() {
                break;
            }
            if buffer.filled().is_empty() {
                return Poll::Ready(Err(anyhow!("the echo closed its stream")));
            }
            self.received += buffer.filled().len();
            let frames = self.received / self.frame.len();
            self.received %= self.frame.len();
            done.extend(self.tickets.drain(..frames));
        }
        if done.len() > before { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}
