//! A connection's input buffer and its parser.
//!
//! Many libraries write a whole pipeline before they read a reply, under a socket timeout. So a
//! connection reads ahead while its commands run.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use tokio::io::AsyncRead;

use crate::resp::parser::{ProtocolError, RequestParser, RespRequest};
use crate::state::RespServer;

/// The most bytes that a connection reads ahead of its parser.
const AHEAD_BYTES_MAX: usize = 64 << 20;

/// The reading half of a connection.
pub struct ConnectionReader {
    pub(super) server: Rc<RespServer>,
    reader: Box<dyn AsyncRead + Unpin>,
    parser: RequestParser,
    /// Data that was read ahead. Separate chunks keep the parser's buffer, which is copied, small.
    ahead: VecDeque<Bytes>,
    ahead_bytes: usize,
    received_bytes: u64,
    has_ended: bool,
}

impl ConnectionReader {
    pub fn new(
        server: Rc<RespServer>,
        reader: Box<dyn AsyncRead + Unpin>,
        needs_auth: bool,
    ) -> ConnectionReader {
        ConnectionReader {
            parser: RequestParser::new(server.limits(), needs_auth),
            server,
            reader,
            ahead: VecDeque::new(),
            ahead_bytes: 0,
            received_bytes: 0,
            has_ended: false,
        }
    }

    /// The next complete command. Stricter size limits apply until the client has authenticated.
    ///
    /// # Errors
    /// The client violates the protocol.
    pub fn next(&mut self, needs_auth: bool) -> Result<Option<RespRequest>, ProtocolError> {
        self.parser.needs_auth = needs_auth;
        // The cluster's limits can change during a connection.
        self.parser.limits = self.server.limits();
        loop {
            if let Some(received) = self.parser.next()? {
                return Ok(Some(received));
            }
            let Some(chunk) = self.ahead.pop_front() else { return Ok(None) };
            self.ahead_bytes -= chunk.len();
            self.parser.received.extend_from_slice(&chunk);
        }
    }

    /// Waits for more bytes. Cancel safe.
    pub async fn read(&mut self) {
        if !self.ahead.is_empty() {
            let mut chunk = BytesMut::new();
            let count = self.server.read(&mut self.reader, &mut chunk).await;
            return self.push_ahead(count.unwrap_or(0), chunk);
        }
        // Thousands of idle connections may wait here.
        if self.parser.received.is_empty() {
            self.parser.received = BytesMut::new();
        }
        let count = self.server.read(&mut self.reader, &mut self.parser.received).await;
        self.note_read(count.unwrap_or(0));
    }

    /// Waits for more bytes, and drops them. Cancel safe.
    pub async fn discard(&mut self) {
        let count = self.server.read(&mut self.reader, &mut BytesMut::new()).await;
        self.note_read(count.unwrap_or(0));
    }

    /// Reads the available data without waiting.
    pub fn read_ahead(&mut self) {
        let bytes_max = AHEAD_BYTES_MAX.min(self.ahead_bytes + self.free_bytes());
        while !self.has_ended && !self.parser.needs_auth && self.ahead_bytes < bytes_max {
            let mut chunk = BytesMut::new();
            let read = tokio::task::unconstrained(self.server.read(&mut self.reader, &mut chunk));
            let Some(count) = read.now_or_never() else { break };
            self.push_ahead(count.unwrap_or(0), chunk);
        }
    }

    /// Reads ahead, as far as the limits on buffers allow, until the input ends.
    pub async fn until_ended(&mut self) {
        let bytes_max = AHEAD_BYTES_MAX.min(self.buffered_bytes() + self.free_bytes());
        while !self.has_ended {
            if self.buffered_bytes() > bytes_max {
                return std::future::pending().await;
            }
            self.read().await;
        }
    }

    /// Whether the commands behind a waiting one exceed their limit.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.buffered_bytes() > AHEAD_BYTES_MAX
    }

    fn free_bytes(&self) -> usize {
        self.server.user.buffers.free_bytes()
    }

    fn push_ahead(&mut self, count: usize, chunk: BytesMut) {
        self.note_read(count);
        self.ahead_bytes += chunk.len();
        self.ahead.push_back(chunk.freeze());
    }

    fn note_read(&mut self, count: usize) {
        self.received_bytes += count as u64;
        self.has_ended = count == 0;
    }

    /// Whether the client has closed its side, or the connection broke.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.parser.buffered_bytes() + self.ahead_bytes
    }

    /// The offset of the end of all input so far.
    #[must_use]
    pub fn received_offset(&self) -> u64 {
        self.received_bytes
    }

    /// The offset of the end of the command that `next` returned last.
    #[must_use]
    pub fn parsed_offset(&self) -> u64 {
        self.received_bytes - self.buffered_bytes() as u64
    }
}
