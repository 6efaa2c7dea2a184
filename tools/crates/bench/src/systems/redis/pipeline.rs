//! The load generator's connection to one Redis server.
//!
//! Reads are plain `GET`s. `WAIT 1` follows each batch of `SET`s, and the batch completes when the
//! replica has acknowledged it. With `appendfsync always` the replica does that after its sync.
//! Any other reply than the expected one fails the run.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::{Buf, BytesMut};
use redis_protocol::resp2::decode::decode_range;
use redis_protocol::resp2::types::RangeFrame;
use tandem_local::resp;
use tandem_local::throughput::{OpTicket, Pipeline, Request};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How long a batch may wait for the replica; the run fails if this is exceeded.
const WAIT_MS: &str = "5000";

/// Bytes read at once.
const READ_BYTES: usize = 64 << 10;

/// The command that the next reply belongs to.
enum PendingCommand {
    Get(OpTicket),
    Set(OpTicket),
    /// The replica's acknowledgement of all `SET`s before it.
    Replica,
}

/// One connection with commands in flight.
pub struct RedisPipeline<S> {
    stream: S,
    out: BytesMut,
    received: BytesMut,
    buffer: Vec<u8>,
    value_bytes: usize,
    pending: VecDeque<PendingCommand>,
    /// Whether `WAIT` follows each batch of `SET`s.
    waits: bool,
    /// The primary has answered, and the replica has not acknowledged.
    unconfirmed: Vec<OpTicket>,
    /// `SET`s were sent that no `WAIT` follows yet.
    must_wait: bool,
    must_flush: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Pipeline for RedisPipeline<S> {
    fn submit(&mut self, request: Request, ticket: OpTicket) {
        match request {
            Request::Get { key } => {
                resp::encode(&mut self.out, &[&b"GET"[..], &key]);
                self.pending.push_back(PendingCommand::Get(ticket));
            }
            Request::Put { key, value } => {
                resp::encode(&mut self.out, &[&b"SET"[..], &key, &value]);
                self.pending.push_back(PendingCommand::Set(ticket));
                self.must_wait = self.waits;
            }
        }
    }

    fn poll(&mut self, context: &mut Context<'_>, done: &mut Vec<OpTicket>) -> Poll<Result<()>> {
        if std::mem::take(&mut self.must_wait) {
            resp::encode(&mut self.out, &["WAIT", "1", WAIT_MS]);
            self.pending.push_back(PendingCommand::Replica);
        }
        // Replies are read even while a write is pending.
        let _ = self.write(context)?;
        let before = done.len();
        while self.read(context)?.is_ready() {
            self.take_replies(done)?;
        }
        if done.len() > before { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> RedisPipeline<S> {
    /// Reads expect values of `value_bytes`. With `waits`, `WAIT 1` follows each batch of `SET`s.
    pub fn new(stream: S, value_bytes: usize, waits: bool) -> RedisPipeline<S> {
        RedisPipeline {
            stream,
            out: BytesMut::new(),
            received: BytesMut::new(),
            buffer: vec![0; READ_BYTES],
            value_bytes,
            pending: VecDeque::new(),
            waits,
            unconfirmed: Vec::new(),
            must_wait: false,
            must_flush: false,
        }
    }

    /// Whether no command is in flight.
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    fn write(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        while !self.out.is_empty() {
            let stream = Pin::new(&mut self.stream);
            let count = std::task::ready!(stream.poll_write(context, &self.out))?;
            self.out.advance(count);
            self.must_flush = true;
        }
        if self.must_flush {
            std::task::ready!(Pin::new(&mut self.stream).poll_flush(context))?;
            self.must_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    fn read(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        let mut buffer = ReadBuf::new(&mut self.buffer);
        std::task::ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
        if buffer.filled().is_empty() {
            return Poll::Ready(Err(anyhow!("the server closed the connection")));
        }
        self.received.extend_from_slice(buffer.filled());
        Poll::Ready(Ok(()))
    }

    fn take_replies(&mut self, done: &mut Vec<OpTicket>) -> Result<()> {
        // A `RangeFrame` refers to the buffer, so no value is copied.
        while let Some((reply, length)) = decode_range(&self.received)? {
            let pending = self.pending.pop_front();
            let text = || self.received[..length].escape_ascii();
            match (pending.context("the server sent an unsolicited reply")?, reply) {
                (PendingCommand::Get(ticket), RangeFrame::BulkString((start, end)))
                    if end - start == self.value_bytes =>
                {
                    done.push(ticket);
                }
                (PendingCommand::Set(ticket), _) if self.received[..length] == *b"+OK\r\n" => {
                    let done = if self.waits { &mut self.unconfirmed } else { &mut *done };
                    done.push(ticket);
                }
                (PendingCommand::Replica, RangeFrame::Integer(1..)) => {
                    done.append(&mut self.unconfirmed)
                }
                (PendingCommand::Replica, _) => bail!("the replica did not confirm: {}", text()),
                _ => bail!("a wrong reply: {}", text()),
            }
            self.received.advance(length);
        }
        Ok(())
    }
}
