//! The accept loop, which assigns connections to the threads in turn, and what a thread does with a
//! connection: the TLS handshake, the connection limit, and the lifetime of the connection.

use std::io;
use std::os::fd::AsRawFd as _;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UnixStream};
use tokio::task::spawn_local;

use super::listener::ListeningSocket;
use crate::connection::RespConnection;
use crate::resp::reply::{RespReply, RespVersion};
use crate::state::RespServer;
use crate::state::clients::ClientSocketAddresses;
use crate::state::shared::{ClientStreamHalves, RespTlsHandshake, SharedSidecar};
use crate::state::tcp::{ClientTcpStream, TcpOptions};
use crate::state::tracked_stream::TrackedStream;

/// The delay after a failed `accept`.
pub(super) const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection that is not registered with the runtime of any thread.
enum AcceptedStream {
    Tcp(std::net::TcpStream),
    Unix(std::os::unix::net::UnixStream),
}

impl SharedSidecar {
    /// Accepts connections forever.
    pub async fn accept(&self, socket: ListeningSocket) {
        if let ListeningSocket::Tcp(socket) = &socket {
            self.port.store(socket.local_addr().map_or(0, |it| it.port()), Relaxed);
        }
        for thread in (0..self.threads.count()).cycle() {
            match accept_one(&socket).await {
                Ok((stream, addresses)) => {
                    let adopt = |server: &Rc<RespServer>| {
                        if let Err(error) = server.adopt(stream, addresses) {
                            tracing::warn!("cannot accept a Redis connection: {error}");
                        }
                    };
                    self.threads.post(thread, adopt).await;
                }
                Err(error) => {
                    tracing::warn!("cannot accept a Redis connection: {error}");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}

async fn accept_one(
    socket: &ListeningSocket,
) -> io::Result<(AcceptedStream, ClientSocketAddresses)> {
    match socket {
        ListeningSocket::Tcp(socket) => {
            let (stream, peer) = socket.accept().await?;
            // Replies are already coalesced, so Nagle's algorithm would only add latency.
            let _ = stream.set_nodelay(true);
            let addresses = ClientSocketAddresses {
                peer: peer.to_string(),
                local: stream.local_addr().map(|it| it.to_string()).unwrap_or_default(),
                descriptor: stream.as_raw_fd(),
                is_unix: false,
            };
            Ok((AcceptedStream::Tcp(stream.into_std()?), addresses))
        }
        ListeningSocket::Unix(file) => {
            let (stream, _) = file.listener.accept().await?;
            let peer = format!("{}:0", file.path.display());
            let (local, descriptor) = (peer.clone(), stream.as_raw_fd());
            let addresses = ClientSocketAddresses { peer, local, descriptor, is_unix: true };
            Ok((AcceptedStream::Unix(stream.into_std()?), addresses))
        }
    }
}

impl RespServer {
    /// Starts to serve a connection on this thread.
    fn adopt(
        self: &Rc<RespServer>,
        stream: AcceptedStream,
        addresses: ClientSocketAddresses,
    ) -> io::Result<()> {
        match stream {
            AcceptedStream::Tcp(stream) => {
                let stream = ClientTcpStream::new(TcpStream::from_std(stream)?);
                let tcp = stream.options();
                tcp.set_keepalive(self.user.keepalive_seconds.load(Relaxed));
                match &self.shared.tls {
                    Some(tls) => {
                        spawn_local(self.clone().serve_tls(stream, addresses, tls.clone()))
                    }
                    None => spawn_local(self.clone().serve(stream.into_halves(), addresses, tcp)),
                }
            }
            AcceptedStream::Unix(stream) => {
                let (reader, writer) = UnixStream::from_std(stream)?.into_split();
                let halves: ClientStreamHalves = (Box::new(reader), Box::new(writer));
                spawn_local(self.clone().serve(halves, addresses, TcpOptions::default()))
            }
        };
        Ok(())
    }

    /// Handshakes have a limit of their own, so that a client above the connection limit can be
    /// told the reason.
    async fn serve_tls(
        self: Rc<RespServer>,
        stream: ClientTcpStream,
        addresses: ClientSocketAddresses,
        handshake: RespTlsHandshake,
    ) {
        let Ok(permit) = self.shared.handshake_permits.try_acquire() else {
            self.stats.borrow_mut().counters.rejected_connections += 1;
            return;
        };
        let tcp = stream.options();
        let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(stream)).await;
        drop(permit);
        match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(halves) => self.serve(halves, addresses, tcp).await,
            Err(error) => {
                self.stats.borrow_mut().counters.failed_handshakes += 1;
                tracing::debug!(
                    peer = addresses.peer,
                    "a Redis client's TLS handshake failed: {error}"
                );
            }
        }
    }

    /// Serves a client on this thread until its connection ends.
    pub async fn serve(
        self: Rc<RespServer>,
        halves: ClientStreamHalves,
        addresses: ClientSocketAddresses,
        tcp: TcpOptions,
    ) {
        let (reader, mut writer) = halves;
        let Ok(permit) = self.shared.connection_permits.clone().try_acquire_owned() else {
            self.stats.borrow_mut().counters.rejected_connections += 1;
            let mut out = BytesMut::new();
            RespReply::error("ERR max number of clients reached")
                .write(RespVersion::Resp2, &mut out);
            let _ = writer.write_all(&out).await;
            return;
        };
        self.stats.borrow_mut().counters.connections += 1;
        self.drain.clients.update(|it| it + 1);
        let id = self.shared.last_client_id.fetch_add(1, Relaxed) + 1;
        let record = self.registry.register(id, addresses, tcp);
        let reader = TrackedStream { stream: reader, client: record.clone() };
        let writer = TrackedStream { stream: writer, client: record.clone() };
        record.stats.replace(self.stats.clone());
        let halves: ClientStreamHalves = (Box::new(reader), Box::new(writer));
        let mut connection = RespConnection::new(self.clone(), record, halves, permit);
        if let Err(error) = connection.serve().await {
            tracing::debug!(client = id, "a Redis connection failed: {error}");
        }
        connection.close();
        self.drain.clients.update(|it| it - 1);
        self.drain.connection_closed.notify_one();
    }
}
