//! Head-of-line blocking on one replication link: a stream per key set, compared with two shared
//! streams.
//!
//! ```text
//!   sender --lanes--> lossy relay --> receiver, which records each message's delay
//! ```

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::Args;
use tandem_config::{ClusterConfig, KEY_SETS};
use tandem_local::stats::hundredth;
use tandem_local::throughput::SplitMix;
use tandem_local::{Cluster, ClusterSpec, on_this_thread};
use tandem_net::{
    CloseReason, ConnectionHandler, EndpointOptions, FrameHandler, QuicConnection, StreamLane,
};
use tandem_os::clock;
use tandem_protocol::identity::Identity;
use tandem_protocol::message::{Hello, HelloAck, LinkPurpose, PeerMessage};
use tandem_protocol::time::Span;
use tandem_protocol::types::{
    ClusterId, CopyRunId, Epoch, Incarnation, KeySet, Member, Op, Record, Revision, ServerId,
};
use tandem_protocol::wire::{self, AcceptingNode, Frame, HelloRefusal};
use tokio::net::UdpSocket;
use tokio::task::spawn_local;

use crate::harness::readers::p99_us;
use crate::harness::{BenchContext, metrics};
use crate::systems::certificates::endpoint;

const SENDER: Member = Member { server: ServerId(1), incarnation: Incarnation(1) };
const RECEIVER: Member = Member { server: ServerId(2), incarnation: Incarnation(2) };

/// Small messages per millisecond, round-robin over the key sets.
const MESSAGES: usize = 4;

/// The backlog of a blocked key set: more than its stream's flow-control window.
const BLOCKED_BYTES: usize = 8 << 20;

/// A message counts as late after this time.
const LATE: Span = Span::from_millis(1);

/// Compares the latency of small messages between two servers with one stream per key set and with
/// two shared streams: under 1 % packet loss, and while one key set is blocked by flow control.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Duration of each of the four runs.
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    length: Duration,
}

impl Options {
    /// The time limit of the benchmark.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(60) + 8 * self.length
    }
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum LinkFault {
    Loss,
    Blocked,
}

/// Prints one line for each run.
///
/// # Errors
/// The link cannot be established, or closes.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    // Only its certificates are used.
    let cluster =
        Cluster::create(&bench.paths.binary, &bench.paths.folder, &ClusterSpec::in_memory())?;
    for (name, fault) in [("1 % loss", LinkFault::Loss), ("blocked key set", LinkFault::Blocked)] {
        for streams in [KEY_SETS, 2] {
            let delays = on_this_thread(measure(cluster.config(), options, fault, streams))?;
            let late = delays.iter().filter(|&&it| it > LATE).count();
            let late = hundredth(100.0 * late as f64 / delays.len() as f64);
            let p99 = p99_us(delays.into_iter()).round();
            bench.print(&metrics! {
                "trouble": name, "streams": streams, "p99_us": p99, "late_percent": late,
            });
        }
    }
    Ok(())
}

/// The delays of all small messages.
async fn measure(
    config: &ClusterConfig,
    options: &Options,
    fault: LinkFault,
    streams: u16,
) -> Result<Vec<Span>> {
    let bind = |member: Member| {
        endpoint(config, &config.server_identity(member.server), EndpointOptions::default())
    };
    let sender = bind(SENDER)?;
    let receiver = bind(RECEIVER)?;
    let mut address = receiver.address()?;
    if fault == LinkFault::Loss {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let ends = [sender.address()?, std::mem::replace(&mut address, socket.local_addr()?)];
        spawn_local(relay(socket, ends));
    }
    let delays = Delays::default();
    let acceptor = Rc::new(delays.clone());
    spawn_local(async move { receiver.serve(acceptor).await });
    let hello = Hello {
        purpose: LinkPurpose::Replication,
        from: Some(SENDER),
        ..wire::client_hello(Some(RECEIVER))
    };
    let link = sender.dial(address, &config.server_identity(RECEIVER.server), hello).await?;
    let running = spawn_local(link.clone().run(Delays::default()));
    let send = |set: KeySet, message: &PeerMessage| {
        let lane = StreamLane::Set(KeySet(set.0 % streams));
        link.send(lane, |out, limits| wire::encode_peer(out, limits, message))
    };
    let (large, mut sets, mut sent) = (large(), (1..KEY_SETS).map(KeySet).cycle(), 0);
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    for _ in 0..options.length.as_millis() {
        ticks.tick().await;
        while fault == LinkFault::Blocked && link.queued_bytes() < BLOCKED_BYTES {
            send(KeySet(0), &large)?;
        }
        for set in sets.by_ref().take(MESSAGES) {
            send(
                set,
                &PeerMessage::Ack { set, epoch: Epoch(1), accepted: Op(1), sent: clock::now() },
            )?;
            sent += 1;
        }
    }
    while delays.0.borrow().len() < sent {
        ensure!(!running.is_finished(), "the connection closed");
        ticks.tick().await;
    }
    Ok(delays.0.take())
}

/// A large message of key set 0.
fn large() -> PeerMessage {
    let value = Bytes::from(vec![0; 64 << 10]);
    let records = vec![Record { key: "k".into(), value, revision: Revision::default() }];
    let (set, run, read_at) = (KeySet(0), CopyRunId(1), Op(1));
    PeerMessage::LegacyCopyChunk { set, run, after: None, through: None, read_at, records }
}

/// Passes packets between two addresses, and drops one in a hundred.
async fn relay(socket: UdpSocket, ends: [SocketAddr; 2]) -> Result<()> {
    let mut random = SplitMix(1);
    let mut packet = vec![0; 1 << 16];
    loop {
        let (length, from) = socket.recv_from(&mut packet).await?;
        if random.below(100) > 0 {
            socket.send_to(&packet[..length], ends[usize::from(from == ends[0])]).await?;
        }
    }
}

/// The receiver, which records the delay of each message.
#[derive(Clone, Default)]
struct Delays(Rc<RefCell<Vec<Span>>>);

impl ConnectionHandler for Delays {
    fn authorize(&self, _: &Identity, hello: &Hello) -> Result<HelloAck, HelloRefusal> {
        AcceptingNode { cluster: ClusterId::default(), member: Some(RECEIVER) }.admit(hello)
    }

    fn on_connection(&self, connection: QuicConnection) {
        spawn_local(connection.run(self.clone()));
    }
}

impl FrameHandler for Delays {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        if let PeerMessage::Ack { sent, .. } =
            wire::decode_peer(frame).map_err(CloseReason::Wire)?
        {
            self.0.borrow_mut().push(clock::now().since(sent));
        }
        Ok(())
    }

    fn on_datagram(&mut self, _: Frame<'_>) -> Result<(), CloseReason> {
        Ok(())
    }

    fn on_batch_end(&mut self) {}
}
