//! Sends the reply to a blocking pop, or else pushes its elements back (rule 55).
//!
//! Invariant: elements go back only if the socket has refused a part of the reply, so no element is
//! delivered twice. The end of the input proves nothing, because a half-closed client still reads.

use std::time::Duration;

use bytes::Bytes;
use tandem_client::Only;
use tandem_os::clock;
use tandem_protocol::message::Condition;
use tandem_protocol::text;
use tandem_protocol::time::Span;

use super::RespConnection;
use super::blocking::{ATTEMPT_TIMEOUT, PIPELINED_BYTES_MAX};
use crate::commands::errors::error_reply;
use crate::resp::failure::Failure;
use crate::resp::reply::RespReply;

/// The pause after a push that was refused, as by a quota.
const PUSH_INTERVAL: Duration = Duration::from_secs(1);

/// A push changes more pages than the pop did, so it is split into parts of at most this size.
const PART_ELEMENTS_MAX: usize = 256;
const PART_BYTES_MAX: usize = 256 << 10;

/// Reverts a pop.
pub(super) struct PushBack {
    /// A command whose first argument is the key.
    pub command: Vec<Bytes>,
    /// The key's TTL before the pop. The key gets it again if the push creates the key.
    pub ttl_ms: Option<i64>,
}

impl PushBack {
    /// Pushes that each fit in a batch, and together have the effect of this one.
    fn parts(&self) -> Vec<PushBack> {
        // `ZADD key NX score member ...`, or `LPUSH key element ...`.
        let (start, width) = if self.command[0] == "zadd" { (3, 2) } else { (2, 1) };
        let (prefix, mut rest) = self.command.split_at(start);
        let mut parts = Vec::new();
        while !rest.is_empty() {
            let mut bytes = 0;
            let fitting = rest.chunks(width).take(PART_ELEMENTS_MAX).take_while(|element| {
                bytes += element.iter().map(Bytes::len).sum::<usize>();
                bytes <= PART_BYTES_MAX
            });
            let part;
            (part, rest) = rest.split_at(fitting.count().max(1) * width);
            parts.push(PushBack { command: [prefix, part].concat(), ttl_ms: self.ttl_ms });
        }
        parts
    }
}

impl RespConnection {
    pub(super) async fn reply_or_push_back(&mut self, reply: RespReply, push_back: PushBack) {
        self.input.read_ahead(&self.server);
        if self.input.has_ended() {
            self.now = clock::now();
            if self.note_reply(&reply, self.now) {
                self.output.push(&reply, self.version);
            }
            self.output.write_all_with_probe().await;
        } else {
            self.reply(reply).await;
            self.output.try_write();
            Box::pin(self.write_while_reading()).await;
        }
        self.now = clock::now();
        if self.output.is_broken() {
            self.is_closing = true;
            self.session = self.session.with_timeout(ATTEMPT_TIMEOUT);
            for part in push_back.parts() {
                Box::pin(self.push_back(&part)).await;
            }
        }
    }

    /// Writes all replies. A client may send its whole pipeline before it reads any.
    async fn write_while_reading(&mut self) {
        while !self.output.buffer.is_empty() {
            let may_read = self.update_reservation()
                && !self.input.has_ended()
                && self.input.buffered_bytes() <= PIPELINED_BYTES_MAX;
            tokio::select! {
                biased;
                () = self.output.write_some() => {}
                () = self.input.read(&self.server), if may_read => {}
            }
        }
    }

    async fn push_back(&self, push_back: &PushBack) {
        let deadline = clock::now() + Span::from(ATTEMPT_TIMEOUT);
        while let RespReply::Error(error) = self.attempt_push_back(push_back).await {
            let is_transient = match error {
                Failure::NoEffect(_) => true,
                Failure::OutOfSpace(_) => !self.server.is_draining(),
                _ => false,
            };
            if !is_transient || clock::now() >= deadline {
                tracing::error!(
                    client = self.id,
                    key = %text::escaped(&push_back.command[1]),
                    "cannot put back what a blocking command popped for a disconnected Redis \
                     client: {error}"
                );
                return;
            }
            tokio::time::sleep(PUSH_INTERVAL).await;
        }
    }

    async fn attempt_push_back(&self, PushBack { command, ttl_ms }: &PushBack) -> RespReply {
        let (push, name) = (self.parse_attempt(command), &command[1]);
        if let Some(ttl_ms) = ttl_ms {
            let expire = ["pexpire".into(), name.clone(), ttl_ms.to_string().into()];
            let create = [push.clone(), self.parse_attempt(&expire)];
            let absent = Condition::new(self.database.key(name), Only::Absent);
            match self.execute_steps(&create, vec![absent]).await {
                Ok(Some(_)) => return RespReply::OK,
                Ok(None) => {}
                Err(error) => return error_reply(&error),
            }
        }
        self.run_compound(push).await.unwrap_or_else(|error| error)
    }
}

#[cfg(test)]
mod tests {
    //! Goal: a large push is split between elements, and keeps their order.
    //! Method: many small members, and a few large elements.

    use super::*;

    #[test]
    fn a_large_push_is_split() {
        let members = (0..600).flat_map(|it| ["1".into(), Bytes::from(it.to_string())]);
        let elements = (0..3).map(|it| Bytes::from(vec![it; PART_BYTES_MAX + 1]));
        let pushes: [(Vec<Bytes>, Vec<Bytes>); 2] = [
            (vec!["zadd".into(), "key".into(), "nx".into()], members.collect()),
            (vec!["lpush".into(), "key".into()], elements.collect()),
        ];
        for (prefix, rest) in pushes {
            let parts = PushBack { command: [&prefix[..], &rest].concat(), ttl_ms: None }.parts();
            let rests = parts.iter().filter_map(|it| it.command.strip_prefix(&prefix[..]));
            assert_eq!((parts.len(), Vec::from_iter(rests).concat()), (3, rest));
        }
    }
}
