//! The accept loop: TLS handshakes, the connection limit, and the lifetime of a connection.

use std::io;
use std::os::fd::AsRawFd as _;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::spawn_local;

use super::RespServer;
use super::listener::{ClientStreamHalves, ListeningSocket, RespTlsHandshake};
use crate::connection::RespConnection;
use crate::introspection::clients::ClientSocketAddresses;
use crate::introspection::tracked_stream::TrackedStream;
use crate::resp::reply::{RespReply, RespVersion};

/// The delay after a failed `accept`.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

impl RespServer {
    /// Accepts connections forever. With `tls`, every TCP connection starts with that handshake.
    pub async fn accept(
        self: Rc<RespServer>,
        socket: ListeningSocket,
        tls: Option<RespTlsHandshake>,
    ) {
        self.refresh_format();
        if let ListeningSocket::Tcp(socket) = &socket {
            self.port.set(socket.local_addr().map_or(0, |it| it.port()));
        }
        loop {
            if let Err(error) = self.accept_one(&socket, tls.as_ref()).await {
                tracing::warn!("cannot accept a Redis connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }

    async fn accept_one(
        self: &Rc<RespServer>,
        socket: &ListeningSocket,
        tls: Option<&RespTlsHandshake>,
    ) -> io::Result<()> {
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
                if let Some(tls) = tls {
                    spawn_local(self.clone().serve_tls(stream, addresses, tls.clone()));
                } else {
                    let (reader, writer) = stream.into_split();
                    spawn_local(
                        self.clone().serve((Box::new(reader), Box::new(writer)), addresses),
                    );
                }
            }
            ListeningSocket::Unix(file) => {
                let (stream, _) = file.listener.accept().await?;
                let peer = format!("{}:0", file.path.display());
                let (local, descriptor) = (peer.clone(), stream.as_raw_fd());
                let addresses = ClientSocketAddresses { peer, local, descriptor, is_unix: true };
                let (reader, writer) = stream.into_split();
                spawn_local(self.clone().serve((Box::new(reader), Box::new(writer)), addresses));
            }
        }
        Ok(())
    }

    /// Handshakes have a limit of their own, so that a client above the connection limit can be
    /// told the reason.
    async fn serve_tls(
        self: Rc<RespServer>,
        stream: TcpStream,
        addresses: ClientSocketAddresses,
        handshake: RespTlsHandshake,
    ) {
        if self.handshakes.get() >= self.options.clients_max {
            self.stats.borrow_mut().counters.rejected_connections += 1;
            return;
        }
        self.handshakes.update(|it| it + 1);
        let result = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake(stream)).await;
        self.handshakes.update(|it| it - 1);
        match result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(halves) => self.serve(halves, addresses).await,
            Err(error) => {
                self.stats.borrow_mut().counters.failed_handshakes += 1;
                tracing::debug!(
                    peer = addresses.peer,
                    "a Redis client's TLS handshake failed: {error}"
                );
            }
        }
    }

    async fn serve(
        self: Rc<RespServer>,
        halves: ClientStreamHalves,
        addresses: ClientSocketAddresses,
    ) {
        let (reader, mut writer) = halves;
        if self.clients.get() >= self.options.clients_max {
            self.stats.borrow_mut().counters.rejected_connections += 1;
            let mut out = BytesMut::new();
            RespReply::error("ERR max number of clients reached")
                .write(RespVersion::Resp2, &mut out);
            let _ = writer.write_all(&out).await;
            return;
        }
        self.stats.borrow_mut().counters.connections += 1;
        self.clients.update(|it| it + 1);
        let record = self.registry.register(addresses);
        let reader = TrackedStream { stream: reader, client: record.clone(), server: self.clone() };
        let writer = TrackedStream { stream: writer, client: record.clone(), server: self.clone() };
        let session = self.sessions.borrow_mut().pop();
        let session =
            session.unwrap_or_else(|| self.client.session().with_timeout(self.options.timeout));
        let (reader, writer) = (Box::new(reader), Box::new(writer));
        let mut connection =
            RespConnection::new(self.clone(), record.clone(), session.clone(), reader, writer);
        if let Err(error) = connection.serve().await {
            tracing::debug!(client = connection.id, "a Redis connection failed: {error}");
        }
        drop(connection);
        self.registry.remove(&record);
        self.sessions.borrow_mut().push(session);
        self.clients.update(|it| it - 1);
        self.drain.connection_closed.notify_one();
    }
}
