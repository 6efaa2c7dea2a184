//! The TCP socket of a client, and its keepalive.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::net::sockopt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::shared::ClientStreamHalves;

/// A connection fails after this many unanswered keepalive probes, as in Redis.
const KEEPALIVE_PROBES: u32 = 3;

/// A socket whose options stay accessible while TLS owns it, because they depend on its login.
#[derive(Clone)]
pub struct ClientTcpStream(Rc<RefCell<TcpStream>>);

/// Does not keep the socket open. The default belongs to no socket.
#[derive(Default)]
pub struct TcpOptions(Weak<RefCell<TcpStream>>);

impl ClientTcpStream {
    pub(crate) fn new(stream: TcpStream) -> ClientTcpStream {
        ClientTcpStream(Rc::new(stream.into()))
    }

    pub(crate) fn options(&self) -> TcpOptions {
        TcpOptions(Rc::downgrade(&self.0))
    }

    pub(crate) fn into_halves(self) -> ClientStreamHalves {
        (Box::new(self.clone()), Box::new(self))
    }
}

impl TcpOptions {
    /// Makes the connection to a dead host fail after twice `idle_seconds` of silence, or never if
    /// that is 0.
    pub fn set_keepalive(&self, idle_seconds: u32) {
        let Some(stream) = self.0.upgrade() else { return };
        if let Err(error) = set_keepalive(&stream.borrow(), idle_seconds) {
            tracing::warn!("cannot set the TCP keepalive of a Redis client: {error}");
        }
    }
}

pub(crate) fn set_keepalive(stream: &TcpStream, idle_seconds: u32) -> io::Result<()> {
    if idle_seconds > 0 {
        let seconds = |count: u32| Duration::from_secs(count.into());
        sockopt::set_tcp_keepidle(stream, seconds(idle_seconds))?;
        sockopt::set_tcp_keepintvl(stream, seconds(idle_seconds.div_ceil(KEEPALIVE_PROBES)))?;
        sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    }
    Ok(sockopt::set_socket_keepalive(stream, idle_seconds > 0)?)
}

impl AsyncRead for ClientTcpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_read(context, buffer)
    }
}

impl AsyncWrite for ClientTcpStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: the kernel probes an idle client, unless `tcp-keepalive` is 0.
    //! Method: the options of a socket on the loopback interface.

    use super::*;
    use crate::state::parameters::DEFAULT_KEEPALIVE_SECONDS;

    #[tokio::test]
    async fn a_socket_has_the_latest_keepalive() -> io::Result<()> {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let client = ClientTcpStream::new(TcpStream::connect(listener.local_addr()?).await?);
        for (seconds, expected) in [(DEFAULT_KEEPALIVE_SECONDS, Some(30)), (0, None)] {
            client.options().set_keepalive(seconds);
            let stream = &*client.0.borrow();
            let probing = sockopt::tcp_keepintvl(stream)? * sockopt::tcp_keepcnt(stream)?;
            let detection = (sockopt::tcp_keepidle(stream)? + probing).as_secs();
            assert_eq!(sockopt::socket_keepalive(stream)?.then_some(detection), expected);
        }
        Ok(())
    }
}
