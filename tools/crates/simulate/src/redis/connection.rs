//! A Redis client's end of a connection.

use bytes::BytesMut;
use redis_protocol::resp2::decode::decode_bytes_mut;
use redis_protocol::resp2::encode::extend_encode;
use redis_protocol::resp2::types::BytesFrame as Frame;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

/// A text has one command on each line.
pub struct Connection {
    stream: DuplexStream,
    received: BytesMut,
}

impl Connection {
    pub fn new(stream: DuplexStream) -> Connection {
        Connection { stream, received: BytesMut::new() }
    }

    pub async fn ask(&mut self, text: &str) -> Option<Frame> {
        self.send(text).await;
        self.receive(text).await
    }

    /// Like `ask`, but also `None` for an error reply.
    pub async fn succeed(&mut self, text: &str) -> Option<Frame> {
        self.ask(text).await.filter(|reply| !matches!(reply, Frame::Error(_)))
    }

    /// Asks one command whose words may contain spaces and line breaks.
    pub async fn ask_words(&mut self, words: &[&str]) -> Option<Frame> {
        self.send_commands([words.to_vec()]).await;
        self.receive(words[0]).await
    }

    pub async fn send(&mut self, text: &str) {
        self.send_commands(text.lines().map(|line| line.split(' ').collect())).await;
    }

    async fn send_commands(&mut self, commands: impl IntoIterator<Item = Vec<&str>>) {
        let mut bytes = BytesMut::new();
        for words in commands {
            let words = words.into_iter().map(|word| Frame::BulkString(word.to_owned().into()));
            extend_encode(&mut bytes, &Frame::Array(words.collect()), false).expect("it is valid");
        }
        // `receive` reports a sidecar that has crashed.
        let _ = self.stream.write_all(&bytes).await;
    }

    /// Reads up to the end of `end`, for replies in RESP3. None if the connection was closed.
    pub async fn receive_through(&mut self, end: &str) -> Option<String> {
        loop {
            if let Some(at) = self.received.windows(end.len()).position(|it| it == end.as_bytes()) {
                return Some(
                    String::from_utf8_lossy(&self.received.split_to(at + end.len())).into(),
                );
            }
            (self.stream.read_buf(&mut self.received).await.ok()? > 0).then_some(())?;
        }
    }

    /// Reads the replies to `text`, and returns the last. None if the connection was closed.
    pub async fn receive(&mut self, text: &str) -> Option<Frame> {
        let mut missing = text.lines().count();
        loop {
            match decode_bytes_mut(&mut self.received).expect("the sidecar speaks RESP") {
                Some((reply, ..)) if missing == 1 => return Some(reply),
                Some(_) => missing -= 1,
                None if self.stream.read_buf(&mut self.received).await.ok()? == 0 => return None,
                None => {}
            }
        }
    }
}
