//! A connection's output buffer.
//!
//! Writing never blocks a connection below the limit of its buffer, because a client that is still
//! writing a pipeline does not read, and both sides would wait forever.

use std::io;

use bytes::{Buf, BytesMut};
use futures_util::FutureExt;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::resp::reply::{RespReply, RespVersion};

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

    /// Drops all unsent and future replies.
    pub fn discard(&mut self) {
        self.writer = None;
        self.buffer = BytesMut::new();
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
