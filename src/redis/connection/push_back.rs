//! Sends the reply to a blocking pop, or else pushes its elements back (rule 55).
//!
//! Invariant: elements go back only if the socket has refused a part of the reply, so no element is
//! delivered twice. The end of the input proves nothing, because a half-closed client still reads.

use std::time::Duration;

use bytes::Bytes;
use tandem_client::Only;
use tandem_os::clock;
use tandem_protocol::message::Condition;
use tandem_protocol::time::Span;

use super::RespConnection;
use super::blocking::ATTEMPT_TIMEOUT;
use crate::execution::errors::error_reply;
use crate::resp::reply::RespReply;

/// The pause after a push that was refused, as by a quota.
const PUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Reverts a pop.
pub(super) struct PushBack {
    /// A command whose first argument is the key.
    pub command: Vec<Bytes>,
    /// The key's TTL before the pop. The key gets it again if the push creates the key.
    pub ttl_ms: Option<i64>,
}

impl RespConnection {
    pub(super) async fn reply_or_push_back(&mut self, reply: RespReply, push_back: PushBack) {
        self.input.read_ahead(&self.server);
        if self.input.has_ended() {
            if self.note_reply(&reply, clock::now()) {
                self.output.push(&reply, self.version);
            }
            self.output.write_all_with_probe().await;
        } else {
            self.reply(reply).await;
            self.output.try_write();
        }
        if self.output.is_broken() {
            self.is_closing = true;
            self.session = self.session.with_timeout(ATTEMPT_TIMEOUT);
            Box::pin(self.push_back(&push_back)).await;
        }
    }

    async fn push_back(&self, push_back: &PushBack) {
        let deadline = clock::now() + Span::from(ATTEMPT_TIMEOUT);
        while let RespReply::Error(error) = self.attempt_push_back(push_back).await {
            let is_transient = error.starts_with("OOM") || error.starts_with("TRYAGAIN");
            if !is_transient || clock::now() >= deadline {
                tracing::error!(
                    client = self.id,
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
