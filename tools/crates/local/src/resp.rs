//! A blocking Redis client for the tools and the tests.
//!
//! Replies are decoded by `redis-protocol`, which is independent of the sidecar's implementation.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{BufMut, BytesMut};
use redis_protocol::resp2::decode::decode;

pub use redis_protocol::resp2::types::OwnedFrame;

/// Far more than the sidecar's timeout for every command of a pipeline, plus a stall.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Appends a command, as an array of bulk strings. It allocates nothing, so that the load generator
/// is not the bottleneck of a benchmark.
pub fn encode(to: &mut BytesMut, words: &[impl AsRef<[u8]>]) {
    encode_header(to, b'*', words.len());
    for word in words {
        encode_header(to, b'$', word.as_ref().len());
        to.put_slice(word.as_ref());
        to.put_slice(b"\r\n");
    }
}

fn encode_header(to: &mut BytesMut, kind: u8, length: usize) {
    to.put_u8(kind);
    for place in (0..=length.max(1).ilog10()).rev() {
        to.put_u8(b'0' + (length / 10_usize.pow(place) % 10) as u8);
    }
    to.put_slice(b"\r\n");
}

/// The first error in a reply, at any depth.
pub fn error_in(reply: &OwnedFrame) -> Option<&str> {
    match reply {
        OwnedFrame::Error(message) => Some(message),
        OwnedFrame::Array(elements) => elements.iter().find_map(error_in),
        _ => None,
    }
}

/// A connection to a sidecar or to a Redis server. Its methods fail if the connection is closed,
/// or if a reply is malformed or does not arrive. An error reply is a reply like any other.
pub struct RespConnection<S> {
    pub stream: S,
    received: BytesMut,
}

impl RespConnection<TcpStream> {
    /// Disables Nagle's algorithm, and waits up to `TIMEOUT` for each reply.
    pub fn tcp(stream: TcpStream) -> Result<RespConnection<TcpStream>> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(RespConnection::new(stream))
    }
}

impl<S: Read + Write> RespConnection<S> {
    pub fn new(stream: S) -> RespConnection<S> {
        RespConnection { stream, received: BytesMut::new() }
    }

    /// Sends `commands` in one write.
    pub fn send<W: AsRef<[u8]>>(&mut self, commands: &[impl AsRef<[W]>]) -> Result<()> {
        let mut bytes = BytesMut::new();
        commands.iter().for_each(|words| encode(&mut bytes, words.as_ref()));
        self.stream.write_all(&bytes).context("sending a command")
    }

    /// Sends `commands`, and reads their replies.
    pub fn pipeline<W: AsRef<[u8]>>(
        &mut self,
        commands: &[impl AsRef<[W]>],
    ) -> Result<Vec<OwnedFrame>> {
        self.send(commands)?;
        self.receive(commands.len())
    }

    /// Reads the next `count` RESP2 replies.
    pub fn receive(&mut self, count: usize) -> Result<Vec<OwnedFrame>> {
        let mut replies = Vec::with_capacity(count);
        for _ in 0..count {
            let bytes = self.receive_raw()?;
            ensure!(bytes.ends_with(b"\r\n"), "a reply is unterminated");
            let decoded = decode(&bytes).context("decoding a reply")?;
            let whole = decoded.filter(|(_, length)| *length == bytes.len());
            replies.push(whole.context("a reply has the wrong length")?.0);
        }
        Ok(replies)
    }

    /// Reads the bytes of the next RESP2 or RESP3 reply. This takes linear time, whereas the
    /// decoder would start again at the beginning of a large reply after every read.
    pub fn receive_raw(&mut self) -> Result<BytesMut> {
        let mut end = 0;
        let mut frames_left = 1;
        while frames_left > 0 {
            let rest = self.received.get(end..).unwrap_or_default();
            let Some(length) = rest.iter().position(|&byte| byte == b'\n') else {
                self.read_more()?;
                continue;
            };
            let line = String::from_utf8_lossy(&rest[..length]);
            let count = line.get(1..).and_then(|count| count.trim().parse::<usize>().ok());
            end += length + 1;
            frames_left -= 1;
            match (rest[0], count) {
                (b'*' | b'~' | b'>', Some(count)) => frames_left += count,
                (b'%', Some(count)) => frames_left += 2 * count,
                (b'$' | b'=', Some(count)) => end += count + "\r\n".len(),
                _ => {}
            }
        }
        while self.received.len() < end {
            self.read_more()?;
        }
        Ok(self.received.split_to(end))
    }

    fn read_more(&mut self) -> Result<()> {
        let mut buffer = [0; 16 << 10];
        let length = match self.stream.read(&mut buffer) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(()),
            read => read.context("waiting for a reply")?,
        };
        ensure!(length > 0, "the server closed the connection");
        self.received.extend_from_slice(&buffer[..length]);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    //! Goal: commands are valid RESP, and only complete and well-formed replies are returned.
    //! Method: literal requests, and literal replies that are truncated at every byte.

    use std::collections::VecDeque;

    use super::*;

    fn receive(replies: &str, count: usize) -> Result<Vec<OwnedFrame>> {
        RespConnection::new(VecDeque::from_iter(replies.bytes())).receive(count)
    }

    #[test]
    fn commands_are_arrays_of_bulk_strings() {
        let mut bytes = BytesMut::new();
        encode(&mut bytes, &["SET", "", "0123456789"]);
        assert_eq!(&bytes[..], b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$10\r\n0123456789\r\n");
    }

    #[test]
    fn replies_are_decoded_once_they_are_complete() {
        let text = "*2\r\n$3\r\n-\r\n\r\n*1\r\n:-12\r\n$-1\r\n+OK\r\n*1\r\n-ERR no\r\n$0\r\n\r\n";
        let replies = receive(text, 5).expect("five replies");
        let errors: Vec<_> = replies.iter().map(error_in).collect();
        assert_eq!(errors, [None, None, None, Some("ERR no"), None]);
        assert_eq!(replies[1..3], [OwnedFrame::Null, OwnedFrame::SimpleString("OK".into())]);
        for end in 0..text.len() {
            receive(&text[..end], 5).expect_err("a reply is incomplete");
        }
    }

    #[test]
    fn malformed_replies_are_rejected() {
        for text in [":x\r\n", "$99999999999\r\n", "+a\rb", "$1\r\nabc\r\n", "?\r\n", "\n"] {
            receive(text, 1).expect_err(text);
        }
    }
}
