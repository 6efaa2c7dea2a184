//! Wraps each half of a connection, to count its bytes and to implement `CLIENT KILL`: a killed
//! connection reads the end of its input and cannot write, wherever it is waiting.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::clients::ClientRecord;

pub struct TrackedStream<S> {
    pub stream: S,
    pub client: Rc<ClientRecord>,
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.client.is_killed() {
            return Poll::Ready(Ok(()));
        }
        self.client.reader.register(context.waker());
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        let count = (buffer.filled().len() - before) as u64;
        self.client.received_bytes.update(|it| it + count);
        self.client.stats.borrow().borrow_mut().counters.input_bytes += count;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> TrackedStream<S> {
    fn unless_killed<T>(
        &mut self,
        context: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.client.is_killed() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let result = poll(Pin::new(&mut self.stream), context);
        if result.is_pending() {
            self.client.writer.register(context.waker());
        }
        result
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TrackedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let count =
            ready!(self.unless_killed(context, |it, context| it.poll_write(context, bytes)))?;
        self.client.sent_bytes.update(|it| it + count as u64);
        self.client.stats.borrow().borrow_mut().counters.output_bytes += count as u64;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.unless_killed(context, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.unless_killed(context, AsyncWrite::poll_shutdown)
    }
}
