//! A connection's output buffer.
//!
//! Writing never blocks a connection below the limit of its buffer, because a client that is still
//! writing a pipeline does not read, and both sides would wait forever.

use std::io;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::execution::shared::offload::offload;
use crate::resp::reply::{RespReply, RespVersion};

/// How long a closed TCP socket has to answer a write with a reset.
const RESET_DELAY: Duration = Duration::from_millis(100);

/// The writing half of a connection.
pub struct ConnectionWriter {
    /// None once the connection is broken. As in Redis, the received commands still run.
    writer: Option<Box<dyn AsyncWrite + Unpin>>,
    pub buffer: BytesMut,
    /// The bytes at the start of `buffer` that the writer has accepted. TLS may hold them back
    /// until a flush.
    unflushed: usize,
}

impl ConnectionWriter {
    #[must_use]
    pub fn new(writer: Box<dyn AsyncWrite + Unpin>) -> ConnectionWriter {
        ConnectionWriter { writer: Some(writer), buffer: BytesMut::new(), unflushed: 0 }
    }

    pub fn push(&mut self, reply: &RespReply, version: RespVersion) {
        if self.writer.is_some() {
            reply.write(version, &mut self.buffer);
        }
    }

    /// Like `push`, but encodes and frees the reply on another thread.
    pub async fn push_large(&mut self, reply: RespReply, version: RespVersion) {
        if self.writer.is_some() {
            let mut buffer = std::mem::take(&mut self.buffer);
            let encode = move || {
                reply.write(version, &mut buffer);
                buffer
            };
            self.buffer = offload(encode).await;
        }
    }

    /// Waits until the socket accepts part of the buffer. Cancel safe.
    pub async fn write_some(&mut self) {
        let Some(writer) = &mut self.writer else { return };
        if self.unflushed == 0 {
            self.unflushed = writer.write(&self.buffer).await.unwrap_or(0);
        }
        if self.unflushed > 0 && writer.flush().await.is_ok() {
            self.buffer.advance(std::mem::take(&mut self.unflushed));
        } else {
            self.discard();
        }
    }

    /// Writes as much as the socket accepts without waiting.
    pub fn try_write(&mut self) {
        while !self.buffer.is_empty()
            && tokio::task::unconstrained(self.write_some()).now_or_never().is_some()
        {}
    }

    /// Waits until the socket has accepted the whole buffer, or the connection is broken.
    pub async fn write_all(&mut self) {
        while !self.buffer.is_empty() {
            self.write_some().await;
        }
    }

    /// Like `write_all`, but also detects a client that has closed its socket. TCP accepts the
    /// first write to such a client, as it does after a half-close, so the last byte follows later.
    pub async fn write_all_with_probe(&mut self) {
        let last = self.buffer.split_off(self.buffer.len().saturating_sub(1).max(self.unflushed));
        self.write_all().await;
        if !self.is_broken() {
            tokio::time::sleep(RESET_DELAY).await;
            self.buffer = last;
            self.write_all().await;
        }
    }

    /// Whether replies are dropped.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.writer.is_none()
    }

    /// Drops all unsent and future replies.
    pub fn discard(&mut self) {
        self.writer = None;
        self.buffer = BytesMut::new();
        self.unflushed = 0;
    }

    /// # Errors
    /// The connection broke.
    pub async fn shutdown(&mut self) -> io::Result<()> {
        match &mut self.writer {
            Some(writer) => writer.shutdown().await,
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a probe reports a broken connection only if the client lacks a part of the reply.
    //! Method: a pipe whose reader either stays, or closes after the first write, as TCP does.

    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn a_probe_detects_a_reset_after_the_first_write() {
        for (is_closed, expected) in [(true, "+OK\r"), (false, "+OK\r\n")] {
            let (writer, mut client) = tokio::io::duplex(64);
            let mut output = ConnectionWriter::new(Box::new(writer));
            output.push(&RespReply::OK, RespVersion::Resp2);
            let read = async move {
                let mut received = vec![0; expected.len()];
                client.read_exact(&mut received).await.expect("the pipe is open");
                received
            };
            let ((), received) = tokio::join!(output.write_all_with_probe(), read);
            assert_eq!((output.is_broken(), &received[..]), (is_closed, expected.as_bytes()));
        }
    }
}
