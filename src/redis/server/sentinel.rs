//! The Sentinel port: its connections, and the checks that decide what they are answered.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::join3;
use tandem_os::clock;
use tandem_protocol::message::{ClusterAnswer, ClusterRequest};
use tandem_protocol::time::Span;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};

use super::accept::{ACCEPT_RETRY_DELAY, HANDSHAKE_TIMEOUT};
use crate::introspection::sentinel::{SentinelFacts, SentinelOptions, SentinelSession};
use crate::resp::parser::{ProtocolError, RequestLimits, RequestParser, RespRequest};
use crate::resp::reply::RespReply;
use crate::state::RespServer;
use crate::state::parameters::DEFAULT_KEEPALIVE_SECONDS;
use crate::state::shared::{ClientStreamHalves, SharedSidecar};
use crate::state::tcp::{ClientTcpStream, set_keepalive};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const VIEW_TIMEOUT: Duration = Duration::from_secs(1);

/// A sidecar gives up its clients after this long without any primary. A failover is shorter.
const DOWN_AFTER: Span = Span::from_millis(4_000);

/// Nobody has authenticated, so a connection gets little memory and time.
const LIMITS: RequestLimits = RequestLimits { arg_bytes_max: 1 << 10, command_bytes_max: 16 << 10 };
const READ_BYTES: u64 = 512;
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first byte of a TLS handshake.
const TLS_RECORD: u8 = 0x16;

struct SentinelPort {
    sidecar: Arc<SharedSidecar>,
    options: SentinelOptions,
    facts: RefCell<SentinelFacts>,
    /// While it is false, the port closes every connection. Some libraries ask another Sentinel
    /// only after a connection has failed.
    reaches_cluster: watch::Sender<bool>,
    /// The host that has failed last.
    lost_host: watch::Sender<String>,
    connections: Cell<usize>,
}

impl SharedSidecar {
    /// Serves the clients of Redis Sentinel forever, on the calling thread.
    pub async fn serve_sentinel(self: Arc<Self>, socket: TcpListener, options: SentinelOptions) {
        let (facts, reaches_cluster, lost_host, connections) = Default::default();
        let port = Rc::new(SentinelPort {
            sidecar: self,
            options,
            facts,
            reaches_cluster,
            lost_host,
            connections,
        });
        join3(port.clone().accept(socket), port.follow_readiness(), port.follow_hosts()).await;
    }
}

impl SentinelPort {
    async fn accept(self: Rc<Self>, socket: TcpListener) {
        loop {
            let stream = match socket.accept().await {
                Ok(_) if self.connections.get() >= self.sidecar.options.clients_max => continue,
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!("cannot accept a Sentinel connection: {error}");
                    sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            self.connections.update(|count| count + 1);
            let port = self.clone();
            spawn_local(async move {
                if let Err(error) = port.serve(stream).await {
                    tracing::debug!("a Sentinel connection failed: {error}");
                }
                port.connections.update(|count| count - 1);
            });
        }
    }

    /// Libraries differ in whether their TLS options apply to Sentinel, so both forms are accepted.
    async fn open(&self, stream: TcpStream) -> io::Result<ClientStreamHalves> {
        stream.set_nodelay(true)?;
        set_keepalive(&stream, DEFAULT_KEEPALIVE_SECONDS)?;
        let mut first = [0];
        stream.peek(&mut first).await?;
        let stream = ClientTcpStream::new(stream);
        if let (Some(handshake), [TLS_RECORD]) = (&self.sidecar.tls, first) {
            return timeout(HANDSHAKE_TIMEOUT, handshake(stream)).await?;
        }
        Ok(stream.into_halves())
    }

    async fn serve(&self, stream: TcpStream) -> io::Result<()> {
        let host = stream.local_addr()?.ip().to_canonical().to_string();
        let (mut reader, mut writer) = self.open(stream).await?;
        let SharedSidecar { run_id, port, .. } = &*self.sidecar;
        let mut session = SentinelSession::new(&self.options, *run_id, host, port.load(Relaxed));
        let mut parser = RequestParser::new(LIMITS, true);
        let mut lost_host = self.lost_host.subscribe();
        let mut reaches_cluster = self.reaches_cluster.subscribe();
        while !session.has_quit {
            let mut limited = (&mut reader).take(READ_BYTES);
            let mut output = BytesMut::new();
            tokio::select! {
                biased;
                _ = reaches_cluster.wait_for(|reaches| !reaches) => break,
                Ok(()) = lost_host.changed() => {
                    for message in session.on_host_lost(&lost_host.borrow(), &self.facts.borrow()) {
                        message.write(session.version, &mut output);
                    }
                },
                read = limited.read_buf(&mut parser.received) => match read? {
                    0 => return Ok(()),
                    _ => self.answer(&mut session, &mut parser, &mut output),
                },
            }
            timeout(WRITE_TIMEOUT, writer.write_all(&output)).await??;
            timeout(WRITE_TIMEOUT, writer.flush()).await??;
            tokio::task::yield_now().await;
        }
        // Ruby's library tries another Sentinel after an orderly close, but not after a TLS error.
        timeout(WRITE_TIMEOUT, writer.shutdown()).await??;
        timeout(WRITE_TIMEOUT, tokio::io::copy(&mut reader, &mut tokio::io::sink())).await??;
        Ok(())
    }

    fn answer(
        &self,
        session: &mut SentinelSession,
        parser: &mut RequestParser,
        out: &mut BytesMut,
    ) {
        while !session.has_quit {
            let replies = match parser.next() {
                Ok(None) => return,
                Ok(Some(RespRequest::Command(args))) => {
                    session.run(&args, &mut self.facts.borrow_mut())
                }
                Ok(Some(RespRequest::TooLong)) => vec![RespReply::error("ERR argument too long")],
                Err(ProtocolError(message)) => {
                    session.has_quit = true;
                    vec![RespReply::error(message)]
                }
            };
            replies.iter().for_each(|reply| reply.write(session.version, out));
        }
    }

    /// A sidecar that is cut off closes its connections, because a client asks the Sentinels only
    /// when it connects.
    async fn follow_readiness(&self) {
        let mut ready_at = None;
        loop {
            if self.sidecar.check_readiness().await.is_ok() {
                ready_at = Some(clock::now());
            }
            let reaches_cluster = ready_at.is_some_and(|at| clock::now().since(at) < DOWN_AFTER);
            if self.reaches_cluster.send_replace(reaches_cluster) && !reaches_cluster {
                tracing::warn!("no primary responds; sending the Redis clients to other sidecars");
                let close = |server: &RespServer| {
                    server.registry.all().iter().for_each(|client| server.registry.kill(client));
                };
                self.sidecar.call_everywhere(close).await;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// A host without power closes no connection, so its clients must be notified by the others.
    async fn follow_hosts(&self) {
        let mut known = BTreeSet::new();
        loop {
            if let Some((hosts, count)) = self.sidecar.threads.run(0, serving_hosts).await.flatten()
            {
                if let Some(lost) = known.difference(&hosts).next() {
                    self.lost_host.send_replace(lost.to_string());
                }
                self.facts.borrow_mut().hosts = count;
                known = hosts;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Also counts all hosts, because a Sentinel keeps counting its failed peers.
async fn serving_hosts(server: Rc<RespServer>) -> Option<(BTreeSet<IpAddr>, usize)> {
    match server.cluster.client.request(ClusterRequest::View, VIEW_TIMEOUT).await {
        Ok(ClusterAnswer::View(view)) if !view.sets.is_empty() => {
            let all = view.servers.iter().flat_map(|server| &server.workers).map(SocketAddr::ip);
            let serving = view.serving_workers().into_iter().map(|worker| worker.address.ip());
            Some((serving.collect(), BTreeSet::from_iter(all).len()))
        }
        _ => None,
    }
}
